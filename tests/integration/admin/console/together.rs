//! Forms that arrive at the same time, or after somebody else's change.

use std::collections::BTreeSet;

use futures::future::join_all;
use reqwest::StatusCode;

use super::{Console, path};
use crate::{fixture::Backend, for_every_backend, for_one_backend};

for_every_backend!(
    #[before_commit(Embedded)]
    a_form_takes_effect_once,
    simultaneous_edits_are_merged_or_rejected,
);
for_one_backend!(a_stale_form_does_not_discard_a_related_change);

async fn a_form_takes_effect_once(backend: Backend) {
    let console = Console::start(backend).await;
    let (topic, subscription) = console.fixture.api().await.pair().await;
    let publish = format!("{}/publish", path(&topic));

    let form = [("once", "a"), ("data", "first")];
    let texts = join_all((0..6).map(|_| console.submit(&publish, &form))).await;
    let results: BTreeSet<_> = texts.iter().map(|text| text.trim_start_matches("This form was already submitted. ")).collect();
    assert_eq!(results.len(), 1, "{texts:?}");

    // Other values or another token make a new submission, and a rejected form can be sent again.
    console.submit(&publish, &[("once", "a"), ("data", "second")]).await;
    console.submit(&publish, &[("once", "b"), ("data", "second")]).await;
    assert_eq!(console.peeked(&subscription).await, ["first", "second", "second"]);
    for _ in 0..2 {
        assert_eq!(console.post(&publish, &[("once", "c")]).await.0, StatusCode::BAD_REQUEST);
    }
}

async fn simultaneous_edits_are_merged_or_rejected(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;

    for name in [&topic, &subscription] {
        let edit = format!("{}/edit", path(name));
        let label = async |label: String| console.post(&edit, &[("was.labels", ""), ("labels", label.as_str())]).await.0;
        assert_eq!(join_all((0..6).map(|number| label(format!("key{number}=on")))).await, [StatusCode::OK; 6]);

        let mut statuses = join_all((0..3).map(|number| label(format!("owner={number}")))).await;
        statuses.sort();
        assert_eq!(statuses, [StatusCode::OK, StatusCode::CONFLICT, StatusCode::CONFLICT]);
    }
    assert_eq!(api.get_topic(&topic).await.unwrap().labels.len(), 7);
    assert_eq!(api.get_subscription(&subscription).await.unwrap().labels.len(), 7);
}

async fn a_stale_form_does_not_discard_a_related_change(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (_, subscription) = api.pair().await;
    let (dead, edit) = (api.create_topic("dead").await, format!("{}/edit", path(&subscription)));
    let code = "function keep(message) { return message; }";
    let form = [("dead_letter_topic", "dead"), ("max_delivery_attempts", "9"), ("push_endpoint", "http://127.0.0.1:9/")];
    console.submit(&edit, &form).await;
    let expected = api.get_subscription(&subscription).await.unwrap();

    for form in [
        vec![("was.dead_letter_topic", dead.as_str()), ("was.max_delivery_attempts", "5"), ("max_delivery_attempts", "5")],
        vec![("was.push_endpoint", ""), ("was.bucket", ""), ("bucket", "archive")],
        vec![("was.function_0", "keep"), ("function_0", "keep"), ("was.code_0", "function keep() {}"), ("code_0", code)],
    ] {
        let (status, text) = console.post(&edit, &form).await;
        assert_eq!(status, StatusCode::CONFLICT, "{form:?}: {text}");
    }
    assert_eq!(api.get_subscription(&subscription).await.unwrap(), expected);
}
