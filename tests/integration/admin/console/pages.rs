//! Lists, the subscription page and the redrive form.

use reqwest::StatusCode;

use super::{Console, POLL, dead, path, texts};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    viewing_a_subscription_is_not_activity,
    the_redrive_form_moves_what_was_chosen,
);
for_one_backend!(lists_are_searched_sorted_and_paged, redriving_everything_is_not_limited_to_one_batch);

async fn lists_are_searched_sorted_and_paged(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (orders, refunds) = (api.create_topic("orders").await, api.create_topic("refunds").await);
    for number in 0..52 {
        api.create_subscription(&format!("sub-{number:02}"), &orders).await;
    }
    let last = api.create_subscription_with("zone-Ledger", &refunds, |s| s.labels.extend([("team".into(), "tax".into())])).await;
    api.publish(&refunds, texts("m", 3)).await;
    let ids = async |query: &str| -> Vec<String> {
        let html = console.page(&format!("/subscriptions?{query}")).await;
        let link = format!("<a href=\"/subscriptions/{}/", api.project);
        html.split(&link).skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect()
    };
    eventually("the largest backlog to come first", SOON, async || {
        tokio::time::sleep(POLL).await;
        ids("sort=-backlog").await[0] == "zone-Ledger"
    })
    .await;
    for query in ["q=LEDG", "q=refunds", "q=team%3Dtax+zone", &format!("q={last}")] {
        assert_eq!(ids(query).await, ["zone-Ledger"], "{query}");
    }
    assert_eq!(ids("sort=-name&offset=50").await, ["sub-02", "sub-01", "sub-00"]);
    assert_eq!(ids("sort=unknown&offset=99999").await, ["sub-50", "sub-51", "zone-Ledger"]);
    assert_eq!(ids(&format!("after={}", api.subscription("sub-50"))).await, ["sub-51", "zone-Ledger"]);
    assert!(ids("project=another").await.is_empty());
    api.delete_subscription(&last).await;
    assert!(ids("q=ledger").await.is_empty());
}

async fn viewing_a_subscription_is_not_activity(backend: Backend) {
    let console = Console::start(backend).await;
    let (_, subscription) = console.fixture.api().await.pair().await;
    let at = path(&subscription);
    eventually("the idle time to grow", SOON, async || {
        tokio::time::sleep(POLL).await;
        for page in ["edit", "messages", "tail"] {
            console.page(&format!("{at}/{page}")).await;
        }
        let html = console.page(&at).await;
        let before = html.split_once(" s</b><span>since last activity").map(|(before, _)| before);
        before.is_some_and(|before| before.rsplit('>').next().unwrap().parse::<u64>().unwrap() >= 2)
    })
    .await;
}

async fn the_redrive_form_moves_what_was_chosen(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, source) = api.pair().await;
    let healthy = api.create_subscription("healthy", &topic).await;
    let dead_topic = api.create_topic("dead").await;
    let review = api.create_subscription("review", &dead_topic).await;
    let ids = api.publish(&dead_topic, ["first", "second", "third", "fourth"].map(|text| dead(text, &source))).await;
    let (redrive, second) = (format!("{}/redrive", path(&review)), format!("selected.{}", ids[1]));
    for form in [
        vec![],
        vec![("scope", "selected")],
        vec![("scope", "filtered")],
        vec![("scope", "all"), (second.as_str(), "on")],
        vec![("scope", "all"), ("to", "topic")],
        vec![("scope", "all"), ("topic", "orders")],
    ] {
        assert_eq!(console.post(&redrive, &form).await.0, StatusCode::BAD_REQUEST, "{form:?}");
    }
    console.submit(&redrive, &[("scope", "selected"), (second.as_str(), "on")]).await;
    assert_eq!(console.peeked(&source).await, ["second"]);
    console.submit(&redrive, &[("scope", "filtered"), ("q", "third"), ("to", "source_topic")]).await;
    let text = console.submit(&redrive, &[("scope", "all"), ("q", "third")]).await;
    assert_eq!(text, "Moved 2 messages. 0 are left in the subscription.\n");
    assert_eq!(console.peeked(&source).await.len(), 4);
    assert_eq!(console.peeked(&healthy).await, ["third"]);
}

async fn redriving_everything_is_not_limited_to_one_batch(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (_, source) = api.pair().await;
    let dead_topic = api.create_topic("dead").await;
    let review = api.create_subscription("review", &dead_topic).await;
    for _ in 0..2 {
        api.publish(&dead_topic, vec![dead("letter", &source); 600]).await;
    }
    let text = console.submit(&format!("{}/redrive", path(&review)), &[("scope", "all")]).await;
    assert_eq!(text, "Moved 1200 messages. 0 are left in the subscription.\n");
}
