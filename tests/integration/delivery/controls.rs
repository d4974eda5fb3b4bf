//! Delayed delivery, pause and limits, which a subscription's labels turn on.

mod delay;
mod limits;
mod pause;

use std::time::{Duration, UNIX_EPOCH};

use landline::api::proto::pubsub::{PubsubMessage, PushConfig, Subscription};
use tonic::Code;

use crate::fixture::{
    Api, Backend, Fixture, Received, code,
    message::{Build, message, texts},
    sink::Sink,
};

crate::for_one_backend!(invalid_values_are_rejected);

pub const DELAYED: (&str, &str) = ("landline-deliver-at", "due");
pub const PAUSED: (&str, &str) = ("landline-paused", "true");
/// No test lasts this long.
pub const HOUR_MS: u64 = 3_600_000;
/// How long a test watches for a delivery that must not happen.
const QUIET: Duration = Duration::from_millis(500);

pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// A message that is due this many milliseconds from now.
pub fn due_in(ms: u64, text: impl AsRef<[u8]>) -> PubsubMessage {
    message(text).attribute("due", &(now_ms() + ms).to_string())
}

#[track_caller]
pub fn assert_is_due(message: &PubsubMessage) {
    let due_ms = message.attributes.get("due").map_or(0, |due| due.parse().unwrap());
    assert!(now_ms() >= due_ms, "{:?} is {} ms early", message.data, due_ms - now_ms());
}

/// Sets the labels, and an ack deadline that no test reaches.
pub fn label(subscription: &mut Subscription, labels: &[(&str, &str)]) {
    subscription.labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    subscription.ack_deadline_seconds = 600;
}

pub async fn set_labels(api: &Api, subscription: &str, labels: &[(&str, &str)]) {
    api.update_subscription(subscription, &["labels"], |s| label(s, labels)).await.unwrap();
}

fn push_to(sink: &Sink) -> Option<PushConfig> {
    Some(PushConfig { push_endpoint: sink.url("/"), ..Default::default() })
}

/// Pulls from every node, and checks that none has a message.
async fn assert_nothing_is_delivered(api: &Api, subscription: &str) {
    for _ in 0..2 {
        assert_eq!(texts(&api.pull_now(subscription, 100).await), [""; 0]);
    }
}

async fn invalid_values_are_rejected(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| label(s, &[("team", "shop")])).await;
        for invalid in [
            ("landline-deliver-at", ""),
            ("landline-paused", "yes"),
            ("landline-unread", "keep"),
            ("landline-max-outstanding", "0"),
            ("landline-max-outstanding", "many"),
            ("landline-push-rate", "-1"),
            ("landline-push-rate", "99999999999999999999999"),
        ] {
            let mut request = Subscription { name: api.subscription("other"), topic: topic.clone(), ..Default::default() };
            label(&mut request, &[invalid]);
            let updated = api.update_subscription(&subscription, &["labels"], |s| label(s, &[invalid])).await;
            for failure in [api.failure(request).await, updated.unwrap_err()] {
                assert_eq!(failure.code, Code::InvalidArgument);
                assert!(failure.message.contains(invalid.0), "{failure:?}");
            }
        }
        assert_eq!(code(&api.get_subscription(&api.subscription("other")).await), Code::NotFound);
        assert_eq!(Vec::from_iter(api.get_subscription(&subscription).await.unwrap().labels.into_keys()), ["team"]);

        set_labels(&api, &subscription, &[("landline-paused", "false")]).await;
        api.assert_drained(&topic, &subscription).await;
    }
}
