//! Measures how far a subscription has been acknowledged, and reads a server's clock.
//!
//! The API has no backlog statistics, but the expiry time of a new snapshot is defined by the oldest unacknowledged message.

use std::{
    fmt,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use super::{
    error::{Error, Result},
    resource::{Purpose, short_lived, timestamp},
    side::{Side, snapshot_request},
};
use crate::{
    api::proto::rpc::Code,
    util::{retry::Backoff, stderr::note},
};

/// A snapshot expires this long after the oldest unacknowledged message was published.
pub(super) const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Each poll uses two operations of Google's administrator quota.
const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The message that a wait is waiting for.
#[derive(Debug)]
pub(crate) struct Unacknowledged {
    subscription: String,
    /// `None` if it is too old for a snapshot.
    published: Option<SystemTime>,
}

impl fmt::Display for Unacknowledged {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let published = self.published.map_or_else(|| "about 7 days ago or earlier".to_owned(), timestamp);
        write!(formatter, "{} has an unacknowledged message from {published}", self.subscription)
    }
}

impl Side {
    /// The time before which every message is acknowledged: the publish time of the oldest unacknowledged one, or the present.
    /// `None` if that message is too old for a snapshot.
    pub async fn watermark(&self, subscription: &str) -> Result<Option<SystemTime>> {
        let name = self.watermark_probe(subscription);
        let snapshot = loop {
            match self.api.call(snapshot_request(Purpose::Probe, &name, subscription)).await {
                Ok(snapshot) => break snapshot,
                Err(failure) if failure.has_code(Code::FailedPrecondition) => return Ok(None),
                Err(failure) if failure.has_code(Code::AlreadyExists) => {}
                Err(failure) => return Err(self.failed(&format!("a snapshot of {subscription}"), failure)),
            }
            self.delete_snapshot(&name).await?;
        };
        self.delete_snapshot(&name).await?;

        let expiry = snapshot.expire_time.and_then(|time| SystemTime::try_from(time).ok());
        let expiry = expiry.ok_or_else(|| Error::InvalidSnapshot(self.locate(&name)))?;
        Ok(Some(expiry - SNAPSHOT_LIFETIME))
    }

    fn watermark_probe(&self, subscription: &str) -> String {
        self.temporary_name(subscription, "snapshots", "probe")
    }

    /// Deletes a helper subscription, and what a cancelled [`watermark`](Self::watermark) of it may have left.
    pub async fn delete_measured_subscription(&self, subscription: &str) -> Result<()> {
        self.delete_snapshot(&self.watermark_probe(subscription)).await?;
        self.delete_subscription(subscription).await
    }

    /// Creates a temporary subscription that receives what is published from now on, and returns its name.
    pub async fn create_probe(&self, topic: &str, kind: &str) -> Result<String> {
        let name = self.temporary_name(topic, "subscriptions", kind);
        self.replace_subscription(Purpose::Probe, short_lived(&name, topic)).await?;
        Ok(name)
    }

    /// The server's time, read as the watermark of a new subscription. No later publish has an earlier time.
    pub async fn clock(&self, topic: &str) -> Result<SystemTime> {
        let name = self.create_probe(topic, "probe").await?;
        let time = self.watermark(&name).await;
        self.delete_subscription(&name).await?;

        time?.ok_or_else(|| Error::NoSnapshot(self.locate(&name)))
    }

    /// A time that no earlier publish exceeds. The local clock covers a server whose watermarks lag.
    pub async fn barrier(&self, topic: &str) -> Result<SystemTime> {
        Ok(self.clock(topic).await?.max(SystemTime::now()))
    }

    /// Waits until every message published up to `time` is acknowledged. Fails after `timeout` without progress.
    pub async fn wait_past(&self, subscription: &str, time: SystemTime, timeout: Duration) -> Result<()> {
        self.wait_for_watermark(subscription, time, timeout, || self.watermark(subscription)).await
    }

    /// The same with another way to read the watermark.
    pub async fn wait_for_watermark<F: Future<Output = Result<Option<SystemTime>>>>(
        &self,
        subscription: &str,
        time: SystemTime,
        timeout: Duration,
        read: impl Fn() -> F,
    ) -> Result<()> {
        let mut poll = POLL;
        let mut reached = UNIX_EPOCH;
        let mut advanced_at = Instant::now();
        let mut reported_at = Instant::now();

        loop {
            let watermark = read().await?;
            match watermark {
                Some(watermark) if watermark > time => return Ok(()),
                Some(watermark) if watermark > reached => {
                    reached = watermark;
                    advanced_at = Instant::now();
                }
                _ => {}
            }

            let backlog = Unacknowledged { subscription: self.locate(subscription), published: watermark };
            if advanced_at.elapsed() >= timeout {
                return Err(Error::NoProgress { seconds: timeout.as_secs(), backlog });
            }
            if reported_at.elapsed() >= REPORT_INTERVAL {
                note(&format!("waiting: {backlog}"));
                reported_at = Instant::now();
            }

            poll.wait().await;
        }
    }
}
