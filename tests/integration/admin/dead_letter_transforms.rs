//! Dead letters skip a topic's transforms, so a dead-letter topic must not get one.

use landline::api::proto::pubsub::{
    DeadLetterPolicy, DetachSubscriptionRequest, JavaScriptUdf, MessageTransform, Subscription, Topic, UpdateSubscriptionRequest,
    UpdateTopicRequest, message_transform::Transform,
};
use serde_json::json;
use tonic::Code;

use super::*;
use crate::{
    fixture::{Failure, mask},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_new_combination_is_rejected_from_either_side,
    an_existing_combination_is_reported_and_can_be_kept,
);
for_one_backend!(the_console_rejects_it, apply_rejects_it_before_any_change);

const CODE: &str = "function redact(message) { return { data: 'redacted' } }";
const ADVICE: &str = "on the subscriptions that read the topic";

fn redaction(code: &str, disabled: bool) -> Vec<MessageTransform> {
    let function = JavaScriptUdf { function_name: "redact".into(), code: code.into() };
    vec![MessageTransform { transform: Some(Transform::JavascriptUdf(function)), disabled, ..Default::default() }]
}

fn topic(name: &str, message_transforms: Vec<MessageTransform>) -> Topic {
    Topic { name: name.into(), message_transforms, ..Default::default() }
}

fn set_transforms(name: &str, transforms: Vec<MessageTransform>) -> UpdateTopicRequest {
    UpdateTopicRequest { topic: Some(topic(name, transforms)), update_mask: Some(mask(&["message_transforms"])) }
}

/// The subscription `billing` on the topic `orders`.
fn source(api: &Api, dead_letter_topic: &str, max_delivery_attempts: i32) -> Subscription {
    let policy = DeadLetterPolicy { dead_letter_topic: dead_letter_topic.into(), max_delivery_attempts };
    Subscription {
        name: api.subscription("billing"),
        topic: api.topic("orders"),
        dead_letter_policy: Some(policy),
        ..Default::default()
    }
}

fn set_policy(subscription: Subscription, path: &str) -> UpdateSubscriptionRequest {
    UpdateSubscriptionRequest { subscription: Some(subscription), update_mask: Some(mask(&[path])) }
}

#[track_caller]
fn assert_rejected(failure: Failure, api: &Api) {
    assert_eq!(failure.code, Code::InvalidArgument, "{failure:?}");
    assert!(failure.message.contains(ADVICE) && failure.message.contains(&api.subscription("billing")), "{failure:?}");
}

impl Site {
    /// Returns the dead-letter topic of [`source`], which has a transform and a subscription. Only an undo can set that up.
    async fn stage_combination(&self) -> String {
        let api = &self.api;
        api.create_topic("orders").await;
        let dead = api.create_topic("dead").await;
        api.create_subscription("letters", &dead).await;

        let billing = api.ok(source(api, &dead, 5)).await.name;
        api.delete_subscription(&billing).await;
        api.ok(set_transforms(&dead, redaction(CODE, false))).await;
        self.succeed(&["undo", &billing]).await;
        dead
    }

    async fn succeed(&self, arguments: &[&str]) {
        let Outcome { code, stdout, stderr } = self.run(arguments).await;
        assert_eq!(code, 0, "{arguments:?}: {stdout}{stderr}");
    }
}

async fn a_new_combination_is_rejected_from_either_side(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    // The dead-letter topics are in another project.
    for (api, owner) in fixture.apis().await.into_iter().zip(fixture.apis().await) {
        api.create_topic("orders").await;
        let redacting = owner.ok(topic(&owner.topic("redacting"), redaction(CODE, false))).await.name;
        let dead = owner.ok(topic(&owner.topic("dead"), redaction(CODE, true))).await.name;

        assert_rejected(api.failure(source(&api, &redacting, 5)).await, &api);
        let billing = api.ok(source(&api, &dead, 5)).await;
        for path in ["dead_letter_policy", "dead_letter_policy.dead_letter_topic"] {
            assert_rejected(api.failure(set_policy(source(&api, &redacting, 5), path)).await, &api);
        }
        assert_eq!(api.get_subscription(&billing.name).await.unwrap(), billing);

        assert_rejected(owner.failure(set_transforms(&dead, redaction(CODE, false))).await, &api);
        assert!(owner.get_topic(&dead).await.unwrap().message_transforms[0].disabled);

        owner.delete_topic(&dead).await;
        assert_rejected(owner.failure(topic(&dead, redaction(CODE, false))).await, &api);
        api.ok(DetachSubscriptionRequest { subscription: billing.name }).await;
        owner.ok(topic(&dead, redaction(CODE, false))).await;
    }
}

async fn an_existing_combination_is_reported_and_can_be_kept(backend: Backend) {
    let site = Site::launch(backend, &[("UNDO_WINDOW", "1h")], false).await;
    let (api, dead) = (&site.api, site.stage_combination().await);
    let billing = api.subscription("billing");
    let assert_reported = async || {
        site.expect(&billing, &["dead_letters_skip_transforms"], &[&dead]).await;
        for arguments in [&["diagnose"][..], &["diagnose", &billing]] {
            let outcome = site.run(arguments).await;
            assert!(outcome.code == 2 && outcome.stdout.contains("dead_letters_skip_transforms"), "{}", outcome.stdout);
        }
    };
    assert_reported().await;

    assert_eq!(api.fails(source(api, &dead, 5)).await, Code::AlreadyExists);
    assert_eq!(api.fails(topic(&dead, redaction(CODE, false))).await, Code::AlreadyExists);
    api.ok(set_policy(source(api, &dead, 7), "dead_letter_policy")).await;
    api.ok(UpdateTopicRequest {
        update_mask: Some(mask(&["labels", "message_transforms"])),
        ..set_transforms(&dead, redaction(CODE, false))
    })
    .await;
    assert_rejected(api.failure(set_transforms(&dead, redaction(&CODE.replace("redacted", "hidden"), false))).await, api);

    api.delete_topic(&dead).await;
    site.succeed(&["undo", &dead]).await;
    assert_reported().await;

    let archive = site.fixture.folder.path().join("archive");
    site.succeed(&["backup", "--admin", &format!("http://{}", site.fixture.admins[0]), "--out", archive.to_str().unwrap()]).await;
    api.delete_subscription(&billing).await;
    api.delete_topic(&dead).await;
    site.succeed(&["restore", archive.to_str().unwrap(), "--only", &api.project]).await;
    assert_reported().await;

    api.ok(set_transforms(&dead, redaction(CODE, true))).await;
    site.expect(&billing, &[], &[]).await;
}

async fn the_console_rejects_it(backend: Backend) {
    let site = Site::start(backend).await;
    let (api, project) = (&site.api, &site.api.project);
    api.create_topic("orders").await;
    api.ok(topic(&api.topic("redacting"), redaction(CODE, false))).await;
    api.ok(source(api, &api.create_topic("dead").await, 5)).await;

    for (path, form) in [
        ("/subscriptions/new".to_owned(), format!("project={project}&id=other&topic=orders&dead_letter_topic=redacting")),
        (format!("/subscriptions/{project}/billing/edit"), "dead_letter_topic=redacting".to_owned()),
        (format!("/topics/{project}/dead/edit"), format!("function_0=redact&code_0={CODE}")),
    ] {
        let response = site.send("POST", &path, &[("authorization", &format!("Bearer {PASSWORD}"))], &form).await;
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 400 && text.contains(ADVICE), "{path}: {text}");
    }
}

async fn apply_rejects_it_before_any_change(backend: Backend) {
    let site = Site::launch(backend, &[("UNDO_WINDOW", "1h")], false).await;
    let (api, dead) = (&site.api, site.stage_combination().await);
    let (plain, new, unrelated) = (api.create_topic("plain").await, api.topic("new"), api.topic("unrelated"));
    api.ok(Subscription { name: api.subscription("other"), ..source(api, &plain, 5) }).await;

    let redacting =
        |name: &str| json!({"name": name, "messageTransforms": [{"javascriptUdf": {"functionName": "redact", "code": CODE}}]});
    let forwarding = |id: &str, to: &str| {
        let policy = json!({"deadLetterTopic": to, "maxDeliveryAttempts": 9});
        json!({"name": api.subscription(id), "topic": api.topic("orders"), "deadLetterPolicy": policy})
    };
    let (file, endpoint) = (site.fixture.folder.path().join("resources.json"), api.address().to_string());
    let apply = async |topic: &Value, subscriptions: &Value, flags: &[&str]| {
        fs::write(&file, json!({"topics": [{"name": unrelated}, topic], "subscriptions": subscriptions}).to_string()).unwrap();
        site.run(&[&["apply", "-f", file.to_str().unwrap(), "--endpoint", &endpoint], flags].concat()).await
    };

    for (topic, subscriptions) in [
        (redacting(&new), json!([forwarding("third", &new)])),
        (redacting(&dead), json!([forwarding("third", &dead)])),
        (redacting(&dead), json!([forwarding("other", &dead)])),
        (redacting(&plain), json!([])),
    ] {
        for flags in [&["--dry-run"][..], &[]] {
            let Outcome { code, stderr, .. } = apply(&topic, &subscriptions, flags).await;
            assert!(code == 1 && stderr.contains(ADVICE), "{topic} {subscriptions} {flags:?}: {stderr}");
            assert_eq!(api.get_topic(&unrelated).await.unwrap_err().code, Code::NotFound);
        }
    }

    let Outcome { code, stderr, .. } = apply(&redacting(&dead), &json!([forwarding("billing", &dead)]), &[]).await;
    assert_eq!(code, 0, "{stderr}");
    let policy = api.get_subscription(&api.subscription("billing")).await.unwrap().dead_letter_policy;
    assert_eq!(policy.unwrap().max_delivery_attempts, 9);
}
