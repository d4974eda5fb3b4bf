//! Administrative calls to one side of a migration. They use only the Pub/Sub API, so either side can be Google's.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use http::Method;
use serde_json::{Value, json};

use crate::{
    client::{Connection, Dialer, Target},
    model::migration::{BY_PUBLISH_TIME_HEADER, HELPER_LABEL, digest},
    resources::{Caller, Failure, Remote},
    retry::Backoff,
    stderr::note,
};

/// A snapshot expires this long after the oldest unacknowledged message was published.
pub(super) const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Each poll uses two operations of Google's administrator quota.
const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// A seek at Google is eventually consistent and can take this long to have its full effect.
const GOOGLE_SEEK_DELAY: Duration = Duration::from_secs(60);

pub(super) struct Side {
    /// "source" or "destination".
    pub role: &'static str,
    pub target: Target,
    pub dialer: Dialer,
    pub connection: Connection,
    /// Distinguishes this command's temporary resources from those of concurrent ones. A rerun finds and replaces them.
    pub owner: String,
    pub api: Remote,
}

/// The name of a resource in the same project as `other`.
pub(super) fn sibling(other: &str, collection: &str, id: &str) -> String {
    format!("projects/{}/{collection}/{id}", other.split('/').nth(1).unwrap_or_default())
}

pub(super) fn field<'a>(resource: &'a Value, name: &str) -> &'a str {
    resource[name].as_str().unwrap_or_default()
}

pub(super) fn timestamp(time: SystemTime) -> String {
    prost_types::Timestamp::from(time).to_string()
}

pub(super) fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A subscription's message retention.
pub(super) fn retention(subscription: &Value) -> Duration {
    let duration = field(subscription, "messageRetentionDuration").parse::<prost_types::Duration>();
    duration.ok().and_then(|duration| duration.try_into().ok()).unwrap_or(DEFAULT_RETENTION)
}

impl Side {
    pub async fn connect(role: &'static str, target: Target, google_auth: bool) -> Result<Self, String> {
        let dialer = target.dialer(google_auth).await?;
        let connection = dialer.open();
        let api = Caller::remote(connection.clone()).map_err(|e| e.to_string())?;
        Ok(Self { role, target, dialer, connection, owner: String::new(), api })
    }

    /// A resource and its side, for messages.
    pub fn locate(&self, name: &str) -> String {
        format!("{name} at the {}", self.role)
    }

    pub async fn find(&self, name: &str) -> Result<Option<Value>, String> {
        self.api.read(name).await.map_err(|failure| failure.about(&self.locate(name)))
    }

    pub async fn get(&self, name: &str) -> Result<Value, String> {
        self.find(name).await?.ok_or_else(|| format!("{} does not exist", self.locate(name)))
    }

    pub async fn list(&self, project: &str, collection: &str) -> Result<Vec<Value>, String> {
        let path = format!("projects/{project}/{collection}");
        self.api.list(&path, collection).await.map_err(|failure| failure.about(&self.locate(&path)))
    }

    /// The names of a topic's subscriptions, in any project.
    pub async fn subscribers(&self, topic: &str) -> Result<Vec<String>, String> {
        let path = format!("{topic}/subscriptions");
        let names = self.api.list(&path, "subscriptions").await.map_err(|failure| failure.about(&self.locate(&path)))?;
        Ok(names.iter().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// Returns `None` if the call fails with the `tolerated` status.
    pub async fn call(&self, method: Method, path: &str, body: Option<Value>, tolerated: &str) -> Result<Option<Value>, String> {
        match self.api.call(&method, path, body.as_ref()).await {
            Err(failure) if failure.status == tolerated => Ok(None),
            result => result.map(Some).map_err(|failure| failure.about(&self.locate(path))),
        }
    }

    /// Creates a helper resource unless it exists.
    pub async fn create(&self, name: &str, purpose: &str, resource: Value) -> Result<(), String> {
        self.try_create(name, purpose, resource).await.map_err(|failure| failure.about(&self.locate(name)))
    }

    /// The same, for a caller that acts on the status.
    pub async fn try_create(&self, name: &str, purpose: &str, mut resource: Value) -> Result<(), Failure> {
        resource["labels"][HELPER_LABEL] = purpose.into();
        match self.api.call(&Method::PUT, name, Some(&resource)).await {
            Err(failure) if failure.status != "ALREADY_EXISTS" => Err(failure),
            _ => Ok(()),
        }
    }

    /// Creates a helper resource in place of one that an interrupted run has left.
    pub async fn replace(&self, name: &str, purpose: &str, resource: Value) -> Result<(), String> {
        self.delete(name).await?;
        self.create(name, purpose, resource).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), String> {
        self.call(Method::DELETE, name, None, "NOT_FOUND").await.map(drop)
    }

    /// `kind` is "topic" or "subscription".
    pub async fn set_labels(&self, kind: &str, name: &str, labels: Value) -> Result<(), String> {
        let body = json!({kind: {"name": name, "labels": labels}, "updateMask": "labels"});
        self.call(Method::PATCH, name, Some(body), "").await.map(drop)
    }

    /// `None` stops push delivery.
    pub async fn set_push(&self, subscription: &str, config: Option<&Value>) -> Result<(), String> {
        let body = json!({"pushConfig": config.cloned().unwrap_or_else(|| json!({}))});
        self.call(Method::POST, &format!("{subscription}:modifyPushConfig"), Some(body), "").await.map(drop)
    }

    /// `field` names the kind of export. `None` stops it.
    pub async fn set_export(&self, subscription: &str, field: &str, config: Option<&Value>) -> Result<(), String> {
        let body = json!({"subscription": {"name": subscription, field: config}, "updateMask": field});
        self.call(Method::PATCH, subscription, Some(body), "").await.map(drop)
    }

    /// A time drops every message that was published before it, even a scheduled one, which the cutover has copied again.
    pub async fn seek(&self, subscription: &str, target: Value) -> Result<(), String> {
        let path = format!("{subscription}:seek");
        let api = self.api.with_header(BY_PUBLISH_TIME_HEADER);
        api.call(&Method::POST, &path, Some(&target)).await.map_err(|failure| failure.about(&self.locate(&path)))?;
        if self.target.is_google() {
            note("waiting a minute for the seek to take effect at Google");
            tokio::time::sleep(GOOGLE_SEEK_DELAY).await;
        }
        Ok(())
    }

    pub fn temporary_name(&self, subject: &str, collection: &str, purpose: &str) -> String {
        sibling(subject, collection, &format!("landline-{purpose}-{}", digest(&format!("{} {subject}", self.owner))))
    }

    /// The time before which every message is acknowledged: the publish time of the oldest unacknowledged one, or the present.
    /// `None` if that message is too old for a snapshot.
    ///
    /// The API has no backlog statistics, but the expiry time of a new snapshot is defined by that message.
    pub async fn watermark(&self, subscription: &str) -> Result<Option<SystemTime>, String> {
        let name = self.temporary_name(subscription, "snapshots", "probe");
        let body = json!({"subscription": subscription, "labels": {HELPER_LABEL: "probe"}});
        loop {
            let created = self.api.call(&Method::PUT, &name, Some(&body)).await;
            match created {
                Err(failure) if failure.status == "ALREADY_EXISTS" => self.delete(&name).await?,
                Err(failure) if failure.status == "FAILED_PRECONDITION" => return Ok(None),
                Err(failure) => return Err(failure.about(&format!("a snapshot of {}", self.locate(subscription)))),
                Ok(snapshot) => {
                    self.delete(&name).await?;
                    let expiry = humantime::parse_rfc3339(field(&snapshot, "expireTime"));
                    let expiry = expiry.map_err(|e| format!("{}: expireTime: {e}", self.locate(&name)))?;
                    return Ok(Some(expiry - SNAPSHOT_LIFETIME));
                }
            }
        }
    }

    /// Deletes what a cancelled [`watermark`](Self::watermark) may have left.
    pub async fn delete_watermark_probe(&self, subscription: &str) -> Result<(), String> {
        self.delete(&self.temporary_name(subscription, "snapshots", "probe")).await
    }

    /// Creates a temporary subscription that receives what is published from now on, and returns its name.
    pub async fn create_probe(&self, topic: &str, purpose: &str) -> Result<String, String> {
        let name = self.temporary_name(topic, "subscriptions", purpose);
        let probe = json!({"topic": topic, "messageRetentionDuration": "600s", "expirationPolicy": {"ttl": "86400s"}});
        self.replace(&name, "probe", probe).await.map(|()| name)
    }

    /// The server's time, read as the watermark of a new subscription. No later publish has an earlier time.
    pub async fn clock(&self, topic: &str) -> Result<SystemTime, String> {
        let name = self.create_probe(topic, "probe").await?;
        let time = self.watermark(&name).await;
        self.delete(&name).await?;
        time?.ok_or_else(|| format!("cannot create a snapshot of {}", self.locate(&name)))
    }

    /// A time that no earlier publish exceeds. The local clock covers a server whose watermarks lag.
    pub async fn barrier(&self, topic: &str) -> Result<SystemTime, String> {
        Ok(self.clock(topic).await?.max(SystemTime::now()))
    }

    /// Waits until every message published up to `time` is acknowledged. Fails after `timeout` without progress.
    pub async fn wait_past(&self, subscription: &str, time: SystemTime, timeout: Duration) -> Result<(), String> {
        self.wait_for_watermark(subscription, time, timeout, || self.watermark(subscription)).await
    }

    /// The same with another way to read the watermark.
    pub async fn wait_for_watermark<F: Future<Output = Result<Option<SystemTime>, String>>>(
        &self,
        subscription: &str,
        time: SystemTime,
        timeout: Duration,
        read: impl Fn() -> F,
    ) -> Result<(), String> {
        let (mut poll, mut reached, mut advanced, mut reported) = (POLL, UNIX_EPOCH, Instant::now(), Instant::now());
        loop {
            let watermark = read().await?;
            match watermark {
                Some(watermark) if watermark > time => return Ok(()),
                Some(watermark) if watermark > reached => (reached, advanced) = (watermark, Instant::now()),
                _ => {}
            }
            let oldest = watermark.map_or_else(|| "about 7 days ago or earlier".to_owned(), timestamp);
            let state = format!("{} has an unacknowledged message from {oldest}", self.locate(subscription));
            if advanced.elapsed() >= timeout {
                return Err(format!("no progress for {} s: {state}", timeout.as_secs()));
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                note(&format!("waiting: {state}"));
                reported = Instant::now();
            }
            poll.wait().await;
        }
    }
}
