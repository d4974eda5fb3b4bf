//! Periodic cleaning: snapshots whose time has come, and subscriptions that nobody used for their time to live. Every node
//! does it at startup, and after that only the leader. If two overlap, the record's version lets only one of them win.

use std::{sync::Weak, time::Duration};

use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::{Expiry, report};
use crate::{
    audit::method,
    broker::{EngineError, Kind, Record, engine::pages::Pages},
    connector::{
        ConnectorError, Stored, addressed, record,
        resources::{
            catalog::queue_ref,
            delay::expiry_requests::{PASS, search_interval},
        },
    },
    model::{ExpirationPolicy, Snapshot, Subscription},
    rules::controls::Controls,
};

/// Between two rounds over the snapshots. Expired ones are hidden at once, so a delay only delays the freeing of space.
const PERIOD: Duration = Duration::from_secs(60);
/// Rounds over the snapshots for one over the subscriptions, whose shortest time to live is a day and which take a broker
/// call each.
const ROUNDS: u32 = (PASS.as_secs() / PERIOD.as_secs()) as u32;
/// From the start to the first round, over everything: a server that is restarted often cleans as well.
const FIRST: Duration = Duration::from_secs(2);
/// Every resource name begins with it.
const EVERYTHING: &str = "projects/";

async fn serve_requests_until(expiry: &Weak<Expiry>, until: Instant) {
    while Instant::now() < until {
        let Some(alive) = expiry.upgrade() else { return };
        alive.serve_expiry_requests().await;
        let added = alive.resources.delays.expiry_requests.added.clone();
        let next = alive.resources.delays.expiry_requests.next_due(until);
        drop(alive);

        let _ = timeout_at(next, added.notified()).await;
    }
}

/// Cleans until the connector is dropped.
#[tracing::instrument(name = "cleanup", skip_all)]
pub(super) async fn run(expiry: Weak<Expiry>) {
    let mut has_skipped_pass = false;
    let mut departures = 0;
    for round in 0u32.. {
        let pause = if round == 0 { FIRST } else { PERIOD };
        // Nodes that were started together must not all come at the same moment.
        serve_requests_until(&expiry, Instant::now() + pause.mul_f64(rand::random_range(0.75..1.25))).await;
        let Some(expiry) = expiry.upgrade() else { return };
        expiry.serve_expiry_requests().await;

        let is_pass_due = round.is_multiple_of(ROUNDS);
        if round > 0 && !expiry.membership.leadership.is_leader() {
            has_skipped_pass |= is_pass_due;
            continue;
        }

        report(expiry.remove_expired_snapshots().await);
        // The node that has left may have been interrupted in a change of a topic, or be of a release that misaligns queues.
        let has_departure = std::mem::replace(&mut departures, expiry.membership.departures()) < departures;
        if is_pass_due || has_skipped_pass || has_departure {
            // A new leader does not know what the previous one has done, so it searches everything.
            let pass = if std::mem::take(&mut has_skipped_pass) { 0 } else { round / ROUNDS };
            report(expiry.remove_expired_messages(pass).await);
            // After a step of the clock, a subscription that is in use looks idle until its next request.
            if !expiry.membership.stranding.has_recent_step() || expiry.options.emulator {
                report(expiry.remove_idle_subscriptions().await);
            }
            report(expiry.resources.checkpoints.remove_abandoned().await);
            report(expiry.resources.policies.remove_orphans().await);
            report(addressed::remove_unused(expiry.broker.as_ref()).await);
        }
    }
}

/// Decodes a record. One that can't be read is left to the operator, and does not keep the others from being looked at.
fn readable<T: DeserializeOwned>(found: &Record) -> Option<T> {
    let report = |error: ConnectorError| tracing::error!("{}", error.internal().unwrap_or_default());
    record::decode(found).map_err(report).ok()
}

impl Expiry {
    /// Removes the snapshots whose time has come.
    ///
    /// # Errors
    /// The first failure. It does not stop the others, because it may concern only one shard.
    pub(in crate::connector) async fn remove_expired_snapshots(&self) -> Result<(), ConnectorError> {
        let mut outcome = Ok(());
        let mut records = Pages::new(self.broker.as_ref(), Kind::Snapshot, EVERYTHING);
        while let Some(found) = records.next_record().await? {
            let Some(snapshot) = readable::<Snapshot>(&found) else { continue };
            if snapshot.expire_time_ms <= self.broker.now_ms() && snapshot.expire_time_ms <= self.broker.cleanup_ms().await? {
                tracing::info!("removing the expired snapshot {}", snapshot.name);
                let delete = self.resources.snapshots.delete_at(&snapshot, found.version);
                outcome =
                    outcome.and(self.resources.auditor.expire(method::DELETE_SNAPSHOT, snapshot.name.as_str(), delete).await);
            }
        }
        outcome
    }

    /// A request that the broker could not serve stays for the next call.
    async fn serve_expiry_requests(&self) {
        let requests = &self.resources.delays.expiry_requests;
        for name in requests.take() {
            match self.resources.delays.expire_messages(&name, |_| true).await {
                Err(ConnectorError::NotFound(_)) => {}
                Err(ConnectorError::Unavailable(_) | ConnectorError::Contended) => requests.postpone(name),
                outcome => report(outcome),
            }
        }

        let began = Instant::now();
        let due = requests.due();
        for name in &due {
            match self.resources.delays.expire_messages(name, |period_ms| search_interval(period_ms) < PASS).await {
                Err(ConnectorError::NotFound(_)) => requests.stop_repeating(name),
                outcome => report(outcome),
            }
        }
        requests.reschedule(&due, began);
    }

    /// Aligns every subscription with its topic's retention period. Applies retention to those with delayed delivery whose turn it
    /// is in this pass; in pass 0, to all.
    pub(in crate::connector) async fn remove_expired_messages(&self, pass: u32) -> Result<(), ConnectorError> {
        let mut outcome = Ok(());
        let mut delayed = Vec::new();
        let topics = self.resources.records.topic_retentions_ms().await?;
        let was_aligned = std::mem::take(&mut *self.aligned.lock());

        let mut records = Pages::new(self.broker.as_ref(), Kind::Subscription, EVERYTHING);
        while let Some(found) = records.next_record().await? {
            let Some(stored) = readable::<Stored>(&found) else { continue };
            let Subscription { name, incarnation, topic_incarnation, .. } = &stored.subscription;
            let topic_retention_ms = topics.get(topic_incarnation).copied();

            if stored.is_delayed() {
                outcome = outcome.and(self.resources.retention.align(name).await.map(drop));
                delayed.push(name.clone());
            } else if stored.depends_on_topic(topic_retention_ms) {
                let state = (*incarnation, found.version, topic_retention_ms);
                let aligned =
                    if was_aligned.contains(&state) { Ok(()) } else { self.resources.retention.align(name).await.map(drop) };
                self.aligned.lock().extend(aligned.is_ok().then_some(state));
                outcome = outcome.and(aligned);
            }
        }

        let is_in_turn =
            |period_ms| u128::from(pass).is_multiple_of((search_interval(period_ms).as_millis() / PASS.as_millis()).max(1));
        for name in delayed {
            self.serve_expiry_requests().await;
            outcome = outcome.and(self.resources.delays.expire_messages(&name, is_in_turn).await);
            outcome = outcome.and(self.resources.delays.learn_due_times(&name).await);
        }
        outcome
    }

    /// Removes the subscriptions that nobody used for their time to live.
    ///
    /// # Errors
    /// The first failure, as for snapshots.
    pub(in crate::connector) async fn remove_idle_subscriptions(&self) -> Result<(), ConnectorError> {
        let mut outcome = Ok(());
        let mut pages = Pages::new(self.broker.as_ref(), Kind::Subscription, EVERYTHING);
        while let Some(page) = pages.next().await? {
            let batch: Vec<(Subscription, u64)> =
                page.iter().filter_map(|found| Some((readable(found)?, found.version))).collect();
            let queues: Vec<_> = batch.iter().map(|(subscription, _)| queue_ref(subscription)).collect();
            let quiet = self.broker.quiet_stats(&queues).await.unwrap_or_default();
            for ((subscription, version), queue) in batch.into_iter().zip(queues) {
                let used_ms = quiet.get(&queue.incarnation).map(|stats| stats.last_active_ms);
                outcome = outcome.and(self.remove_if_idle(&subscription, version, used_ms).await);
            }
        }
        outcome
    }

    async fn remove_if_idle(
        &self,
        subscription: &Subscription,
        version: u64,
        used_ms: Option<u64>,
    ) -> Result<(), ConnectorError> {
        if !self.is_idle(subscription, used_ms).await? {
            return Ok(());
        }

        tracing::info!("removing the subscription {}, which expired after inactivity", subscription.name);
        let delete = self.resources.subscriptions.delete_at(subscription, version);
        self.resources.auditor.expire(method::DELETE_SUBSCRIPTION, subscription.name.as_str(), delete).await
    }

    /// `used_ms` is a time at which the subscription is already known to have been in use.
    async fn is_idle(&self, subscription: &Subscription, used_ms: Option<u64>) -> Result<bool, ConnectorError> {
        let ExpirationPolicy::After { seconds, .. } = subscription.expiration_policy else { return Ok(false) };
        let controls = Controls::of(&subscription.labels);
        if controls.is_paused {
            // The pause is recorded as use, because earlier releases ignore the label and would delete the subscription.
            self.resources.uses.touch(subscription).await;
            return Ok(false);
        }
        // The emulator stores shorter times, which Google's emulator does not act on.
        let seconds = seconds.max(crate::model::limits::MIN_EXPIRATION_SECONDS);
        let now_ms = self.broker.now_ms();
        let is_expired = |since_ms: u64, now_ms: u64| i128::from(now_ms.saturating_sub(since_ms)) > i128::from(seconds) * 1000;
        if used_ms.is_some_and(|used_ms| !is_expired(used_ms, now_ms)) {
            return Ok(false);
        }

        let used_ms = match self.stored_use_ms(subscription, |used_ms| is_expired(used_ms, now_ms)).await {
            // A broker that lost data reopens only attached queues. A detached subscription has no messages to lose.
            Err(EngineError::Gone) => return Ok(subscription.detached),
            used_ms => used_ms?,
        };
        Ok(is_expired(used_ms, now_ms) && is_expired(used_ms, self.broker.cleanup_ms().await?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, atomic::Ordering::Relaxed};

    use super::*;
    use crate::{
        audit,
        broker::engine::counting::Counting,
        connector::{Connector, Options, cluster::liveness::Function, rig::Rig},
    };

    #[tokio::test]
    async fn an_expired_subscription_is_recorded_in_the_audit_log() {
        let (audit_log, mut entries, _) = audit::AuditLog::new(Some(crate::model::TopicName::new("ops", "audit").unwrap()));
        let rig = Rig::with_parts(crate::connector::NodeParts { audit_log, ..Default::default() }, |_| {}).await;
        let policy = ExpirationPolicy::After { seconds: 86_400, nanos: 0 };
        rig.subscription("sub", |subscription| subscription.expiration_policy = policy).await;

        rig.pass(Duration::from_secs(2 * 86_400));
        rig.connector.expiry.remove_idle_subscriptions().await.unwrap();

        let entry = entries.try_recv().unwrap();
        for part in ["system:expiration", "DeleteSubscription", "subscriptions/sub", "backlogMessages"] {
            assert!(entry.contains(part), "{entry}");
        }
    }

    #[tokio::test]
    async fn a_subscription_that_cannot_be_deleted_does_not_keep_later_ones_from_expiring() {
        let rig = Rig::new().await;
        let policy = ExpirationPolicy::After { seconds: 86_400, nanos: 0 };
        let first = rig.subscription("first", |subscription| subscription.expiration_policy = policy).await;
        let second = rig.subscription("second", |subscription| subscription.expiration_policy = policy).await;

        let broker = Counting::new(rig.broker.clone());
        broker.unavailable.set(first.to_string()).unwrap();
        let connector = Connector::start(broker, Options::default(), Default::default()).await.unwrap();
        rig.pass(Duration::from_secs(2 * 86_400));

        assert!(matches!(connector.expiry.remove_idle_subscriptions().await, Err(ConnectorError::Unavailable(_))));
        assert!(matches!(connector.resources.records.read_stored_subscription(&second).await, Err(ConnectorError::NotFound(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_retention_period_is_applied_within_a_sixteenth_of_it() {
        let rig = Rig::new().await;
        let labels = [("landline-deliver-at".into(), "due".into())].into();
        let name = rig
            .subscription("sub", |subscription| (subscription.labels, subscription.message_retention_ms) = (labels, 600_000))
            .await;
        tokio::time::sleep(2 * FIRST).await;

        // The rounds go on for longer than one pass keeps a search repeated.
        for _ in 0..60 {
            rig.publish(&["m"]).await;
            rig.pass(Duration::from_secs(600));
            tokio::time::sleep(Duration::from_secs(38)).await;
            assert_eq!(rig.connector.resources.records.backlog(&name).await.unwrap().undelivered_messages, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_leader_reads_the_subscriptions_after_startup() {
        let rig = Rig::new().await;
        rig.subscription("sub", |_| {}).await;

        let mut nodes = Vec::new();
        let mut announcements = Vec::new();
        for _ in 0..3 {
            let calls = Counting::new(rig.broker.clone());
            let connector = Connector::start(calls.clone(), Options::default(), Default::default()).await.unwrap();
            // Other tasks read records too.
            connector.supervisor.abort_all();
            calls.records.store(0, Relaxed);
            let membership = connector.supervisor.membership.clone();
            announcements.push(membership.join(Function::Pushing).await);
            tokio::spawn(run(Arc::downgrade(&connector.expiry)));
            nodes.push((membership, calls, connector));
        }
        for index in [0, 1] {
            nodes[index].0.beat().await;
        }

        tokio::time::sleep(PERIOD * (ROUNDS + 5)).await;
        let mut reads: Vec<_> = nodes.iter().map(|(_, calls, _)| calls.records.load(Relaxed)).collect();
        reads.sort_unstable();
        assert_eq!(reads, [3, 3, 6]);

        // A node that becomes a leader makes up for the pass that it skipped.
        drop(announcements);
        for (node, _, _) in &nodes {
            node.leave(Function::Pushing).await;
        }
        tokio::time::sleep(PERIOD * 2).await;
        assert!(nodes.iter().all(|(_, calls, _)| calls.records.load(Relaxed) == 6));
    }
}
