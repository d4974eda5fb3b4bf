//! The subscription from which a topic is mirrored.

use std::time::{Duration, SystemTime};

use http::Method;
use serde_json::{Value, json};

use super::side::{Side, field, millis, retention, sibling};
use crate::model::migration::digest;

/// Identifies where a mirror subscription is copied to. Two mirrors that shared one would each get a part of the messages.
pub(super) const DESTINATION_LABEL: &str = "landline-destination";
/// The role of the side that a mirror subscription is on. The two sides of a two-way mirror otherwise look alike.
const SIDE_LABEL: &str = "landline-side";
/// A random value that reveals when a subscription was deleted and created again. Release 0.2.0 did not set it.
const GENERATION_LABEL: &str = "landline-generation";
/// At the destination, a server time in milliseconds at which the subscription existed.
const SINCE_LABEL: &str = "landline-since";
const MAX_ID_BYTES: usize = 255;
/// The maximum, so that a message never expires here before it does in the subscriptions that the mirror feeds.
const RETENTION: Duration = Duration::from_secs(31 * 24 * 3600);

pub(super) struct MirrorSubscription {
    pub name: String,
    pub generation: String,
    /// It has received everything that was published after this time.
    pub since_ms: u64,
}

impl MirrorSubscription {
    pub fn parse(stored: &Value) -> Self {
        let (name, labels) = (field(stored, "name").to_owned(), &stored["labels"]);
        let generation = field(labels, GENERATION_LABEL).to_owned();
        let unknown = if generation.is_empty() { 0 } else { u64::MAX };
        Self { name, generation, since_ms: field(labels, SINCE_LABEL).parse().unwrap_or(unknown) }
    }

    /// True if [`stamp`] has yet to be called.
    pub fn lacks_time(&self) -> bool {
        self.since_ms == u64::MAX
    }
}

/// The name of a topic's mirror subscription.
pub(super) fn mirror_subscription(prefix: &str, topic: &str) -> String {
    let id = topic.rsplit('/').next().unwrap_or_default();
    let id = if prefix.len() + id.len() > MAX_ID_BYTES { digest(id) } else { id.to_owned() };
    sibling(topic, "subscriptions", &format!("{prefix}{id}"))
}

/// Fails if a mirror subscription was created with `side` in the other role.
pub(super) fn check_direction(side: &Side, subscription: &Value) -> Result<(), String> {
    match subscription["labels"][SIDE_LABEL].as_str() {
        Some(role) if role != side.role => Err(format!(
            "the mirror runs the other way; swap --from and --to, or use `cutover --reverse` to move a subscription back \
             ({} records {} as the {role})",
            field(subscription, "name"),
            side.target.endpoint
        )),
        _ => Ok(()),
    }
}

/// Fails if another mirror still copies into the topics of the source. Its copies would not be mirrored on.
pub(super) fn check_not_chained(side: &Side, subscription: &Value) -> Result<(), String> {
    if side.role != "source" || subscription["labels"][SIDE_LABEL] != "destination" {
        return Ok(());
    }
    Err(format!(
        "{} shows that the source is the destination of another migration, whose messages would not be mirrored on; finish \
         that one first",
        side.locate(field(subscription, "name"))
    ))
}

fn full_retention() -> String {
    format!("{}s", RETENTION.as_secs())
}

pub(super) async fn create(side: &Side, name: &str, topic: &str, destination: String) -> Result<(), String> {
    let mut subscription = json!({
        "topic": topic, "enableMessageOrdering": true, "ackDeadlineSeconds": 60,
        "messageRetentionDuration": full_retention(), "expirationPolicy": {},
        "labels": {
            DESTINATION_LABEL: destination, SIDE_LABEL: side.role,
            GENERATION_LABEL: format!("{:016x}", rand::random::<u64>()),
        },
    });
    let Err(failure) = side.try_create(name, "mirror", subscription.clone()).await else { return Ok(()) };
    if failure.status != "INVALID_ARGUMENT" {
        return Err(failure.about(&side.locate(name)));
    }
    // Google's emulator allows only the default retention, for the other subscriptions too.
    subscription["messageRetentionDuration"].take();
    side.create(name, "mirror", subscription).await
}

/// Gives a subscription from release 0.2.0, or one that was edited, the full retention and no expiration.
pub(super) async fn extend(side: &Side, stored: &Value) -> Result<(), String> {
    if retention(stored) >= RETENTION && stored["expirationPolicy"]["ttl"].is_null() {
        return Ok(());
    }
    let name = field(stored, "name");
    let changes = json!({"messageRetentionDuration": full_retention(), "expirationPolicy": {}});
    let body = json!({"subscription": changes, "updateMask": "messageRetentionDuration,expirationPolicy"});
    if side.call(Method::PATCH, name, Some(body), "INVALID_ARGUMENT").await?.is_some() {
        eprintln!(
            "mirror: warning: {} now retains messages for 31 days instead of {}. If the mirror was ever down for longer than \
             that, cut the topic's subscriptions over again: first with --reverse --backlog, then with --backlog",
            side.locate(name),
            humantime::format_duration(retention(stored))
        );
    }
    Ok(())
}

/// Records a time that was read after the subscription was created.
pub(super) async fn stamp(side: &Side, stored: &Value, time: SystemTime) -> Result<(), String> {
    let mut labels = stored["labels"].clone();
    labels[SINCE_LABEL] = millis(time).to_string().into();
    let body = json!({"subscription": {"labels": labels}, "updateMask": "labels"});
    // Google's emulator cannot update labels. Without the time, a cutover keeps the whole backlog.
    side.call(Method::PATCH, field(stored, "name"), Some(body), "INVALID_ARGUMENT").await.map(drop)
}
