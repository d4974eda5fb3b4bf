//! Creating, editing and deleting resources.

use reqwest::StatusCode;

use super::{Console, path};
use crate::{
    fixture::{Backend, seconds},
    for_every_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    resources_are_created_edited_and_deleted
);

impl Console {
    pub(super) async fn submit(&self, path: &str, form: &[(&str, &str)]) -> String {
        let (status, text) = self.post(path, form).await;
        assert_eq!(status, StatusCode::OK, "{path} {form:?}: {text}");
        text
    }
}

async fn resources_are_created_edited_and_deleted(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (project, topic, name) = (("project", api.project.as_str()), api.topic("orders"), api.subscription("billing"));
    let dead = api.create_topic("dead").await;
    console.submit("/topics/new", &[project, ("id", "orders"), ("labels", "team = shop\r\n\r\n")]).await;
    assert_eq!(console.post("/topics/new", &[project, ("id", "orders")]).await.0, StatusCode::CONFLICT);
    console.submit(&format!("{}/edit", path(&topic)), &[("message_retention_duration", "1h 30m")]).await;
    assert!(console.page(&path(&topic)).await.contains("<dd>90 min</dd>"));
    let stored = api.get_topic(&topic).await.unwrap();
    assert_eq!((stored.labels["team"].as_str(), stored.message_retention_duration), ("shop", Some(seconds(5400))));

    let form = [
        project,
        ("id", "billing"),
        ("topic", "orders"),
        ("ack_deadline_seconds", "45"),
        ("dead_letter_topic", "dead"),
        ("minimum_backoff", "1500ms"),
        ("retain_acked_messages", "yes"),
        ("expiration_policy", "never"),
    ];
    console.submit("/subscriptions/new", &form).await;
    let mut expected = api.get_subscription(&name).await.unwrap();
    assert_eq!((expected.ack_deadline_seconds, expected.retain_acked_messages), (45, true));
    assert_eq!(expected.dead_letter_policy.as_ref().unwrap().dead_letter_topic, dead);
    assert_eq!(expected.expiration_policy.unwrap().ttl, None);

    let edit = format!("{}/edit", path(&name));
    for (field, value, error) in [
        ("ack_deadline_seconds", "601", "600"),
        ("ack_deadline_seconds", "soon", "whole number"),
        ("maximum_backoff", "10", "Maximum backoff: must be a duration"),
        ("labels", "team", "key=value"),
        ("retain_acked_messages", "true", "yes or empty"),
        ("audience", "shop", "also set Service account"),
        ("wrapper", "Unwrapped", "also set Push endpoint"),
        ("disabled_0", "yes", "also set Function name"),
        ("ack_deadline_seconds", "0", "must not be 0"),
        ("message_retention_duration", "0s", "Message retention: must"),
        ("expiration_policy", "0s", "Expire after inactivity: must"),
    ] {
        let (status, text) = console.post(&edit, &[(field, value), ("max_delivery_attempts", "9")]).await;
        assert!(status == StatusCode::BAD_REQUEST && text.contains(error), "{field}: {status} {text}");
    }
    // This form was loaded while the ack deadline was still 10, and its user did not touch that field.
    let form = [
        ("was.ack_deadline_seconds", "10"),
        ("ack_deadline_seconds", "10"),
        ("was.retain_acked_messages", "yes"),
        ("maximum_backoff", "2m"),
    ];
    console.submit(&edit, &form).await;
    expected.retain_acked_messages = false;
    expected.retry_policy.as_mut().unwrap().maximum_backoff = Some(seconds(120));
    assert_eq!(api.get_subscription(&name).await.unwrap(), expected);

    for (resource, id) in [(&name, "billing"), (&topic, "orders")] {
        let delete = format!("{}/delete", path(resource));
        assert_eq!(console.post(&delete, &[("confirm", "dead")]).await.0, StatusCode::BAD_REQUEST);
        console.submit(&delete, &[("confirm", id)]).await;
        assert_eq!(console.get(&path(resource)).await.status(), StatusCode::NOT_FOUND);
    }
}
