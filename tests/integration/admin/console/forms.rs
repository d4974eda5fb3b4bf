//! Rejected forms, the confirmation of a redrive, match counts and IAM policies.

use landline::api::proto::iam::{Binding, Policy, SetIamPolicyRequest};
use reqwest::StatusCode;

use super::{Console, dead, encoded, path, texts};
use crate::{fixture::Backend, for_every_backend, for_one_backend};

for_every_backend!(
    #[before_commit(Embedded)]
    a_browser_confirms_a_redrive_and_keeps_a_rejected_form
);
for_one_backend!(a_rejected_publish_keeps_the_form_and_gives_the_reason, a_search_counts_its_matches, policies_are_shown);

impl Console {
    /// Posts a form as a signed-in browser.
    async fn post_as_browser(&self, path: &str, form: &[(&str, &str)]) -> (StatusCode, String) {
        let (cookie, csrf) = self.sign_in().await;
        let body = encoded(&[form, &[("csrf", csrf.as_str())]].concat());
        let answer = self.http.post(format!("{}{path}", self.url)).header("cookie", cookie).body(body).send().await.unwrap();
        (answer.status(), answer.text().await.unwrap())
    }
}

#[track_caller]
fn assert_shows((status, html): (StatusCode, String), expected: StatusCode, parts: &[&str]) {
    assert_eq!(status, expected, "{html}");
    for part in parts {
        assert!(html.contains(part), "{part:?} is not in: {html}");
    }
}

async fn a_browser_confirms_a_redrive_and_keeps_a_rejected_form(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (_, source) = api.pair().await;
    let dead_topic = api.create_topic("dead").await;
    let review = api.create_subscription("review", &dead_topic).await;
    let ids = api.publish(&dead_topic, [dead("first", &source), dead("second", &api.subscription("deleted"))]).await;
    let (redrive, second) = (format!("{}/redrive", path(&review)), format!("selected.{}", ids[1]));
    let ticked = format!("Select message {}\" checked", ids[1]);

    let form = [("scope", "selected"), (second.as_str(), "on"), ("to", "topic"), ("topic", "ordres")];
    let kept =
        ["topics/ordres does not exist", "value=\"ordres\"", "value=\"topic\" checked", "value=\"selected\" checked", &ticked];
    assert_shows(console.post_as_browser(&redrive, &form).await, StatusCode::NOT_FOUND, &kept);
    let kept = ["subscriptions/deleted: Resource not found", &ticked];
    assert_shows(
        console.post_as_browser(&redrive, &[form[0], form[1], ("confirmed", "1")]).await,
        StatusCode::BAD_REQUEST,
        &kept,
    );
    assert_shows(console.post_as_browser(&redrive, &form[..2]).await, StatusCode::OK, &["Redrive 1 message<", &second]);

    let search = [("scope", "filtered"), ("q", "FIRST")];
    let question = ["1 of 2 messages matches.", "name=\"q\" value=\"FIRST\"", "name=\"confirmed\" value=\"1\""];
    assert_shows(console.post_as_browser(&redrive, &search).await, StatusCode::OK, &question);

    let form = [("scope", "all"), ("to", "topic"), ("topic", "orders"), ("confirmed", "2")];
    let question = ["Redrive 2 messages", "topics/orders", "name=\"cutoff_ms\"", "name=\"confirmed\" value=\"2\""];
    assert_shows(console.post_as_browser(&redrive, &form[..3]).await, StatusCode::OK, &question);
    assert_eq!(console.post_as_browser(&redrive, &[&form[..], &[("cutoff_ms", "1")]].concat()).await.0, StatusCode::SEE_OTHER);
    assert_eq!(console.peeked(&review).await.len(), 2);
    api.publish(&dead_topic, [dead("after the question", &source)]).await;
    assert_eq!(console.post_as_browser(&redrive, &form).await.0, StatusCode::SEE_OTHER);
    assert_eq!(console.peeked(&review).await.len(), 1);
}

async fn a_rejected_publish_keeps_the_form_and_gives_the_reason(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let base = format!("http://{}/v1/{}", console.fixture.nodes[0].address, api.parent());
    let definition = r#"{"type":"record","name":"Order","fields":[{"name":"quantity","type":"int"}]}"#;
    let schema = serde_json::json!({"type": "AVRO", "definition": definition});
    let settings =
        serde_json::json!({"schemaSettings": {"schema": format!("{}/schemas/order", api.parent()), "encoding": "JSON"}});
    for request in [
        console.http.post(format!("{base}/schemas?schemaId=order")).body(schema.to_string()),
        console.http.put(format!("{base}/topics/typed")).body(settings.to_string()),
    ] {
        request.send().await.unwrap().error_for_status().unwrap();
    }
    let publish = format!("{}/publish", path(&api.topic("typed")));
    let form = [("data", "{}"), ("attributes", "a=</textarea>"), ("ordering_key", "k1")];
    let (status, html) = console.post_as_browser(&publish, &form).await;
    assert_eq!(html.matches("</textarea>").count(), 2, "{html}");
    assert_shows((status, html), StatusCode::BAD_REQUEST, &["quantity", "\n{}</textarea>", "\na=&", "value=\"k1\""]);
    assert_shows(console.post(&publish, &form).await, StatusCode::BAD_REQUEST, &["quantity"]);
    assert!(!console.fixture.nodes[0].log_tail().contains("quantity"));
}

async fn a_search_counts_its_matches(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish(&topic, [texts("apple", 45), texts("pear", 5)].concat()).await;
    for (query, count) in [
        ("q=apple", "45 of 50 messages match."),
        ("q=apple&from=30", "45 of 50 messages match."),
        ("q=pear0001", "1 of 50 messages matches."),
        ("q=plum", "0 of 50 messages match."),
    ] {
        let html = console.page(&format!("{}/messages?{query}", path(&subscription))).await;
        assert!(html.contains(&format!(">{count}<")), "{query}: {html}");
    }
    assert!(console.page("/topics?q=ord").await.contains("1 to 1 of 1 match<"));
}

async fn policies_are_shown(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    console.submit(&format!("{}/snapshot", path(&subscription)), &[("snapshot", "before")]).await;
    for resource in [topic, subscription, api.snapshot("before")] {
        let page = format!("{}/policy", path(&resource));
        assert!(console.page(&page).await.contains("No bindings."));
        let binding =
            Binding { role: "roles/pubsub.viewer".into(), members: vec!["user:<i>@example.com".into()], condition: None };
        let policy = Some(Policy { bindings: vec![binding], ..Default::default() });
        api.ok(SetIamPolicyRequest { resource, policy, update_mask: None }).await;
        let html = console.page(&page).await;
        assert!(html.contains("roles/pubsub.viewer") && html.contains("@example.com") && !html.contains("<i>"), "{html}");
    }
    assert_eq!(console.get("/schemas/nobody/nothing/policy").await.status(), StatusCode::NOT_FOUND);
}
