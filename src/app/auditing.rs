//! Runs the audit log, and publishes its records to `AUDIT_TOPIC` and to the topic of reads.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::mpsc::Receiver,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    audit::{Actor, AuditLog, QueuedRead, Record, method},
    connector::{
        Connector, ConnectorError,
        draft::{Span, SubscriptionDraft, TopicDraft},
        operations::relocate::MOVED,
        publish::PublishRequest,
    },
    model::{EncodedMessage, Subscription, SubscriptionName, TopicName},
    util::retry::Backoff,
};

const MAX_BATCH: usize = 200;
const RETENTION: Span = Span { seconds: 31 * 86_400, nanos: 0 };
/// Long enough for a failover of the broker.
const RETRY_TIME: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The records of reads must not take the space of messages. Beyond either limit, each new one replaces older ones.
const MAX_READS_BYTES: u64 = 128 << 20;
const MAX_BROKER_PERCENT: u64 = 70;
/// What is kept even on a broker that is short of space.
const MIN_READS_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Auditing {
    pub log: AuditLog,
    queues: Mutex<Option<(Receiver<String>, Receiver<QueuedRead>)>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Auditing {
    /// The emulator has no callers to tell apart, so it keeps an audit log only if it has a topic.
    pub fn start(topic: Option<TopicName>, is_emulator: bool) -> Self {
        if is_emulator && topic.is_none() {
            return Self::default();
        }

        let (log, entries, reads) = AuditLog::new(topic);
        crate::util::task::spawn(log.clone().summarize_denials_periodically());
        Self { log, queues: Mutex::new(Some((entries, reads))), ..Self::default() }
    }

    /// Starts publishing, beginning with the records that were queued while the broker was opened.
    pub async fn open(&self, connector: &Arc<Connector>) {
        let Some((topic, subscription)) = self.log.topic().cloned().zip(self.log.subscription()) else { return };
        let Some((entries, reads)) = self.queues.lock().take() else { return };
        let publisher_to = |topic, subscription| TopicPublisher {
            connector: connector.clone(),
            log: self.log.clone(),
            topic,
            subscription,
            is_recovering: true,
        };
        let mut publisher = publisher_to(topic, subscription);

        if let Err(error) = publisher.create_resources().await {
            tracing::warn!(%error, "cannot create AUDIT_TOPIC and its subscription yet");
        }
        let count = |log: &AuditLog, batch: &[String]| log.count_unpublished(batch.len());
        self.tasks.spawn(crate::util::task::boxed(publisher.run(entries, count, self.stop.clone())));

        // These two are created with the first read.
        if let Some((topic, subscription)) = self.log.reads_topic().zip(self.log.reads_subscription()) {
            let publishing = publisher_to(topic, subscription).run(reads, AuditLog::drop_reads, self.stop.clone());
            self.tasks.spawn(crate::util::task::boxed(publishing));
        }
    }

    /// Publishes the remaining records. Call it after the last request and before the broker is closed.
    pub async fn close(&self) {
        self.log.summarize_denials();
        self.stop.cancel();
        self.tasks.close();

        if timeout(FLUSH_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("the last audit records did not reach AUDIT_TOPIC; they are only in this log");
        }
    }
}

/// Discards more of the oldest records than were just `added`, if the subscription or the broker is too full.
async fn trim(connector: &Connector, name: &SubscriptionName, max_bytes: u64, added: usize) -> Result<(), ConnectorError> {
    let bytes = connector.resources.records.backlog(name).await?.backlog_bytes;
    let is_short_of_space = bytes > MIN_READS_BYTES && connector.engine().bulk().used_percent().await? > MAX_BROKER_PERCENT;
    if bytes <= max_bytes && !is_short_of_space {
        return Ok(());
    }

    let oldest = connector.delivery.pull(name, 2 * added as i32, Duration::ZERO).await?.messages;
    let ack_ids: Vec<_> = oldest.into_iter().map(|delivered| delivered.ack_id).collect();
    connector.delivery.acknowledge(name, &ack_ids).await
}

struct TopicPublisher {
    connector: Arc<Connector>,
    log: AuditLog,
    topic: TopicName,
    subscription: SubscriptionName,
    /// Also set at startup, because a node may have stopped in the middle of a recovery.
    is_recovering: bool,
}

impl TopicPublisher {
    async fn run<T: AsRef<str> + Send + Sync>(
        mut self,
        mut entries: Receiver<T>,
        on_failure: fn(&AuditLog, &[T]),
        stop: CancellationToken,
    ) {
        let mut is_failing = false;
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                _ = entries.recv_many(&mut batch, MAX_BATCH) => {}
                () = stop.cancelled() => return,
            }

            let texts: Vec<String> = batch.iter().map(|entry| entry.as_ref().to_owned()).collect();
            let result = self.publish_with_retries(&texts).await;
            if let Err(error) = &result {
                on_failure(&self.log, &batch);
                if !is_failing {
                    tracing::warn!(%error, topic = %self.topic, "cannot publish to AUDIT_TOPIC; audit records are only in this log until it recovers");
                }
            }
            is_failing = result.is_err();

            if !is_failing
                && self.log.reads_subscription().as_ref() == Some(&self.subscription)
                && let Err(error) = trim(&self.connector, &self.subscription, MAX_READS_BYTES, batch.len()).await
            {
                tracing::debug!(%error, "cannot discard the oldest records of reads");
            }
        }
    }

    async fn publish_with_retries(&mut self, batch: &[String]) -> Result<(), ConnectorError> {
        let deadline = Instant::now() + RETRY_TIME;
        let mut backoff = BACKOFF;
        loop {
            match self.publish(batch).await {
                Err(ConnectorError::Unavailable(_) | ConnectorError::Contended | ConnectorError::NotFound(_))
                    if Instant::now() < deadline =>
                {
                    backoff.wait().await
                }
                result => return result,
            }
        }
    }

    async fn publish(&mut self, batch: &[String]) -> Result<(), ConnectorError> {
        // The broker may have lost its data.
        self.create_resources().await?;

        let messages: Vec<_> =
            batch.iter().map(|entry| EncodedMessage::encode(entry.as_bytes(), [], "").wire().clone()).collect();
        self.connector.publisher.publish(PublishRequest::new(&self.topic, &messages)).await.map(drop)
    }

    async fn create_resources(&mut self) -> Result<(), ConnectorError> {
        match self.connector.resources.subscription(&self.subscription).await {
            Ok(entry) => self.is_recovering |= self.has_lost_topic(&entry.subscription).await?,
            Err(ConnectorError::NotFound(_)) => self.is_recovering = true,
            Err(error) => return Err(error),
        }

        if self.is_recovering {
            self.recover().await?;
            self.is_recovering = false;
        }
        Ok(())
    }

    /// Creates what is missing. A subscription cannot be attached to a new topic, so one whose topic was deleted is replaced, and
    /// its records wait in a second subscription meanwhile. Any node can continue after any step.
    async fn recover(&self) -> Result<(), ConnectorError> {
        let spare = SubscriptionName::new(self.topic.project(), &format!("{}-recovery", self.subscription.id()))?;

        if let Some((old, version)) = self.read(&self.subscription).await?
            && self.has_lost_topic(&old).await?
        {
            self.create(&spare, format!("attributes:{MOVED}"), Some(&old)).await?;
            self.replace(&old, version, &spare).await?;
        }

        let spare = self.read(&spare).await?;
        if self.read(&self.subscription).await?.is_none() {
            self.create(&self.subscription, String::new(), spare.as_ref().map(|(spare, _)| spare)).await?;
        }
        match spare {
            Some((spare, version)) => self.replace(&spare, version, &self.subscription).await,
            None => Ok(()),
        }
    }

    /// Moves the policy and the records of a subscription to another, and deletes it.
    async fn replace(&self, from: &Subscription, version: u64, to: &SubscriptionName) -> Result<(), ConnectorError> {
        let resources = &self.connector.resources;
        let (policy, _) = resources.policies.get(from.name.as_str()).await?;
        if !policy.bindings.is_empty() {
            resources.policies.set(to.as_str(), Some(policy), &[]).await?;
        }
        self.connector.operations.relocate(from, version, to).await
    }

    async fn read(&self, name: &SubscriptionName) -> Result<Option<(Subscription, u64)>, ConnectorError> {
        match self.connector.resources.records.read_stored_subscription(name).await {
            Err(ConnectorError::NotFound(_)) => Ok(None),
            found => found.map(|(stored, version)| Some((stored.subscription, version))),
        }
    }

    /// The subscription gets the labels and the retention of its predecessor.
    async fn create(
        &self,
        name: &SubscriptionName,
        filter: String,
        predecessor: Option<&Subscription>,
    ) -> Result<(), ConnectorError> {
        let topic = TopicDraft { name: self.topic.to_string(), ..TopicDraft::default() };
        self.record(method::CREATE_TOPIC, self.topic.as_str(), self.connector.resources.topics.create(topic).await)?;

        let retention = |old: &Subscription| Span { seconds: (old.message_retention_ms / 1000) as i64, nanos: 0 };
        let subscription = SubscriptionDraft {
            name: name.to_string(),
            topic: self.topic.to_string(),
            filter,
            labels: predecessor.map(|old| old.labels.clone()).unwrap_or_default(),
            message_retention: Some(predecessor.map_or(RETENTION, retention)),
            expiration_policy: Some(None),
            ..SubscriptionDraft::default()
        };
        self.record(method::CREATE_SUBSCRIPTION, name.as_str(), self.connector.resources.subscriptions.create(subscription).await)
    }

    /// Fails for a subscription of another topic, because nodes that disagree about `AUDIT_TOPIC` would take it from each other.
    async fn has_lost_topic(&self, subscription: &Subscription) -> Result<bool, ConnectorError> {
        if subscription.detached || subscription.topic != self.topic {
            return Err(ConnectorError::Text(format!("{} is not attached to the topic; delete it", self.subscription)));
        }

        match self.connector.resources.topic(&self.topic).await {
            Ok(entry) if entry.topic.incarnation == subscription.topic_incarnation => Ok(false),
            // The cached topic can be older than the subscription.
            Ok(_) | Err(ConnectorError::NotFound(_)) => match self.connector.resources.topics.get(&self.topic).await {
                Err(ConnectorError::NotFound(_)) => Ok(true),
                found => Ok(found?.topic.incarnation != subscription.topic_incarnation),
            },
            Err(error) => Err(error),
        }
    }

    fn record<T>(&self, method: &'static str, name: &str, created: Result<T, ConnectorError>) -> Result<(), ConnectorError> {
        match created {
            Err(ConnectorError::Exists(_)) => Ok(()),
            created => created.map(|_| self.log.record(&Record::new(Actor::system("audit"), method, name))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[tokio::test]
    async fn the_oldest_reads_are_discarded_only_beyond_the_limit() {
        let rig = Rig::new().await;
        let name = rig.subscription("reads", |_| {}).await;
        rig.publish(&["a", "b", "c"]).await;

        trim(&rig.connector, &name, MAX_READS_BYTES, 1).await.unwrap();
        trim(&rig.connector, &name, 1, 1).await.unwrap();
        assert_eq!(rig.texts(&name).await, ["c"]);
    }
}
