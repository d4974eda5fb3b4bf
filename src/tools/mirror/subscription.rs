//! The subscription from which a topic is mirrored.

use std::time::{Duration, SystemTime};

use super::{
    error::{Error, Result, tolerate},
    resource::{NEVER_EXPIRES, Purpose, duration, label, millis, retention, sibling},
    side::{Role, Side},
};
use crate::{
    api::proto::{pubsub::Subscription, rpc::Code},
    model::{
        labels::{DESTINATION_LABEL, GENERATION_LABEL, SIDE_LABEL, SINCE_LABEL},
        migration::digest,
        resource::Labels,
    },
};

const MAX_ID_BYTES: usize = 255;
const ACK_DEADLINE_SECONDS: i32 = 60;
/// The maximum, so that a message never expires here before it does in the subscriptions that the mirror feeds.
const RETENTION: Duration = Duration::from_secs(31 * 24 * 3600);

pub(super) struct MirrorSubscription {
    pub name: String,
    pub generation: String,
    /// It has received everything that was published after this time.
    pub since_ms: u64,
}

impl MirrorSubscription {
    pub fn of(stored: &Subscription) -> Self {
        let generation = label(&stored.labels, GENERATION_LABEL).unwrap_or_default().to_owned();
        let since_ms = label(&stored.labels, SINCE_LABEL).and_then(|since| since.parse().ok());
        let unknown = if generation.is_empty() { 0 } else { u64::MAX };

        Self { name: stored.name.clone(), generation, since_ms: since_ms.unwrap_or(unknown) }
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

/// The value of [`DESTINATION_LABEL`] for copies into this topic.
pub(super) fn destination_digest(side: &Side, topic: &str) -> String {
    digest(&format!("{} {topic}", side.target.url()))
}

/// Fails if a mirror subscription was created with `side` in the other role.
pub(super) fn check_direction(side: &Side, subscription: &Subscription) -> Result<()> {
    match label(&subscription.labels, SIDE_LABEL) {
        Some(role) if role != side.role.as_str() => Err(Error::SwappedSides {
            subscription: subscription.name.clone(),
            endpoint: side.target.endpoint.clone(),
            role: role.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Fails if another mirror still copies into the topics of the source. Its copies would not be mirrored on.
pub(super) fn check_not_chained(side: &Side, subscription: &Subscription) -> Result<()> {
    if side.role == Role::Source && label(&subscription.labels, SIDE_LABEL) == Some(Role::Destination.as_str()) {
        return Err(Error::ChainedMigration(side.locate(&subscription.name)));
    }
    Ok(())
}

/// `destination` is a [`destination_digest`].
pub(super) async fn create(side: &Side, name: &str, topic: &str, destination: String) -> Result<()> {
    let labels = Labels::from([
        (DESTINATION_LABEL.to_owned(), destination),
        (SIDE_LABEL.to_owned(), side.role.to_string()),
        (GENERATION_LABEL.to_owned(), format!("{:016x}", rand::random::<u64>())),
    ]);
    let subscription = Subscription {
        topic: topic.to_owned(),
        enable_message_ordering: true,
        ack_deadline_seconds: ACK_DEADLINE_SECONDS,
        labels,
        ..with_full_retention(name)
    };

    let created = side.create_subscription(Purpose::Mirror, subscription.clone()).await;
    if tolerate(Code::InvalidArgument, created)?.is_some() {
        return Ok(());
    }

    // Google's emulator allows only the default retention, for the other subscriptions too.
    side.create_subscription(Purpose::Mirror, Subscription { message_retention_duration: None, ..subscription }).await
}

/// Gives a subscription from release 0.2.0, or one that was edited, the full retention and no expiration.
pub(super) async fn extend(side: &Side, stored: &Subscription) -> Result<()> {
    let expires = stored.expiration_policy.is_some_and(|policy| policy.ttl.is_some());
    if retention(stored) >= RETENTION && !expires {
        return Ok(());
    }

    let fields = ["message_retention_duration", "expiration_policy"];
    let updated = side.update_subscription(with_full_retention(&stored.name), &fields).await;
    if tolerate(Code::InvalidArgument, updated)?.is_some() {
        eprintln!(
            "mirror: warning: {} now retains messages for 31 days instead of {}. If the mirror was ever down for longer than \
             that, cut the topic's subscriptions over again: first with --reverse --backlog, then with --backlog",
            side.locate(&stored.name),
            humantime::format_duration(retention(stored))
        );
    }
    Ok(())
}

fn with_full_retention(name: &str) -> Subscription {
    Subscription {
        name: name.to_owned(),
        message_retention_duration: duration(RETENTION),
        expiration_policy: NEVER_EXPIRES,
        ..Subscription::default()
    }
}

/// Records a time that was read after the subscription was created.
pub(super) async fn stamp(side: &Side, stored: &Subscription, time: SystemTime) -> Result<()> {
    let mut labels = stored.labels.clone();
    labels.insert(SINCE_LABEL.to_owned(), millis(time).to_string());

    // Google's emulator cannot update labels. Without the time, a cutover keeps the whole backlog.
    tolerate(Code::InvalidArgument, side.set_subscription_labels(&stored.name, labels).await).map(drop)
}
