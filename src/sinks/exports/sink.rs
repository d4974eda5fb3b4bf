//! The worker of one export subscription. It pauses while the destination is unusable, and turns outcomes into verdicts.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Exports, Job,
    files::{self, OpenFiles},
    outcomes::{Outcome, Outcomes},
    rows::{self, blame::History},
};
use crate::{
    broker::{self, Leased, engine::room::Cost},
    connector::{
        Connector, ConnectorConfig, ConnectorError, SubscriptionEntry,
        delivery::{
            batch::{LeaseBatch, Verdict},
            consumer::Wanted,
            profile::Profile,
            sink::{Limits, SerialSink, Supply},
            subscription_state::SubscriptionState,
        },
        export::is_cutover_record,
        observer::{activity::Registration, meters::DeliveryType},
        resources::export_status::Status,
    },
    model::{
        EncodedMessage, Subscription, SubscriptionName,
        export::{BigQuery, Export, Fault},
    },
    util::retry::{Backoff, Throttle},
};

/// Used instead of the ack deadline, because the messages of a failed node wait for it.
const LEASE_MS: u64 = 30_000;
const LEASE_MESSAGES: usize = 5000;
const LEASE_BYTES: u64 = 4 << 20;
/// A batch of rows grows from this size for as long as it is written within [`SLOW_BATCH`].
const FIRST_ROWS: usize = 250;
const SLOW_BATCH: Duration = Duration::from_secs(5);
/// Open files are written early when they reach these totals.
const MAX_KEPT_MESSAGES: u64 = 20_000;
const MAX_KEPT_BYTES: usize = 16 << 20;
/// The least time between leases that add to an open file, once the backlog is empty.
const LEASE_INTERVAL: Duration = Duration::from_millis(20);
/// How often a destination is checked while nothing is written to it.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
const REPORT_INTERVAL_MS: u64 = 30_000;
const TOUCH_INTERVAL: Duration = Duration::from_secs(3600);
/// A message is in memory as it was read and as it is encoded. A row has binary data in hexadecimal, and is copied for sending.
const FILE_PROFILE: Profile = Profile::delivering(DeliveryType::CloudStorage, Cost { copies: 2, per_message: 512 });
const ROW_PROFILE: Profile = Profile::delivering(DeliveryType::BigQuery, Cost { copies: 4, per_message: 512 });

pub(super) struct Exporter<const FILES: bool> {
    exports: Arc<Exports>,
    connector: Arc<Connector>,
    subscription: Arc<SubscriptionState>,
    stop: CancellationToken,
    touches: Throttle,
    state: Mutex<State>,
    _consumer: Registration,
}

struct State {
    /// The subscription, and the version of its record that was last checked.
    checked: Option<(SubscriptionName, u64)>,
    check_at: Instant,
    retry: Backoff,
    is_paused: bool,
    /// The fault showed only in a write, so a successful check does not clear it.
    is_write_fault: bool,
    /// Nothing was written since the last fault.
    is_recovering: bool,
    status: Status,
    reported: Option<Status>,
    files: OpenFiles,
    lease_after: Instant,
    /// The backlog had messages that the last lease did not get.
    was_blocked: bool,
    max_batch: usize,
    history: History,
    /// The configuration that `history` is about.
    history_of: Option<Export>,
    suspects: Option<Suspects>,
}

/// Kept messages that the table rejected, perhaps through no fault of theirs. They stay leased so that the next lease returns
/// other messages to try. If the table accepts none of those either, the export pauses.
struct Suspects {
    count: usize,
    fault: Fault,
}

/// An older node can add another delivery type without removing the export. That type then takes precedence.
pub(super) fn serves(options: &ConnectorConfig, subscription: &Subscription) -> bool {
    let has_other = !subscription.push_config.endpoint.is_empty() || options.is_bridged(subscription);
    !subscription.detached && !has_other && !is_cutover_record(subscription)
}

impl<const FILES: bool> SerialSink for Exporter<FILES> {
    const PROFILE: &'static Profile = if FILES { &FILE_PROFILE } else { &ROW_PROFILE };
    const OUTLASTS_LEASES: bool = true;
    const MAX_MEMORY_WAIT: Duration = Duration::ZERO;
    const WRITES_ON_DEMAND: bool = true;

    fn serves(options: &ConnectorConfig, entry: &SubscriptionEntry) -> bool {
        let is_configured =
            if FILES { entry.export.cloud_storage_config.is_some() } else { entry.export.bigquery_config.is_some() };
        is_configured && serves(options, &entry.subscription)
    }

    async fn limits(&self, entry: &SubscriptionEntry, kept: &mut LeaseBatch) -> Limits {
        let state = &mut *self.state.lock().await;
        if kept.is_empty() {
            // The driver releases kept messages when the subscription changes or a lease is lost.
            state.files = OpenFiles::default();
            state.suspects = None;
            if !FILES && state.history_of.as_ref() != Some(&entry.export) {
                // The previous worker may have left a fault.
                let status = self.connector.resources.export_statuses.read(&entry.subscription).await.unwrap_or_default();
                state.history = History::after(status.fault.as_ref());
                state.status.is_new = status.is_new;
                state.history_of = Some(entry.export.clone());
            }
            if state.checked.as_ref().is_none_or(|(_, version)| *version != entry.version) {
                (state.checked, state.reported) = (Some((entry.subscription.name.clone(), entry.version)), None);
                (state.check_at, state.is_write_fault) = (Instant::now(), false);
            }
            if Instant::now() >= state.check_at {
                self.check(entry, state).await;
            }
        }
        self.report(state).await;
        self.report_risks(entry);
        let max_inflight = self.connector.config().max_inflight_per_subscription;
        let adds_to_kept = FILES || kept.is_empty() || (state.suspects.is_some() && !self.is_full(kept));
        let room = if adds_to_kept { self.max_kept().saturating_sub(kept.messages.len()) } else { 0 };
        let wanted = Wanted { messages: room.min(state.max_batch), bytes: LEASE_BYTES, deadline_ms: LEASE_MS, max_inflight };
        let (deliveries, recheck_at) = match state.files.due_at() {
            None if !kept.is_empty() => (1, Instant::now()),
            None => (usize::from(!state.is_paused), state.check_at),
            Some(_) if Instant::now() < state.lease_after => (0, state.lease_after),
            // No wake-up comes for a message that waits for its ordering key.
            Some(due_at) if entry.subscription.enable_message_ordering => {
                (1, due_at.min(Instant::now() + if state.was_blocked { LEASE_INTERVAL } else { Duration::from_secs(5) }))
            }
            Some(due_at) => (1, due_at),
        };
        Limits { deliveries, wanted, recheck_at: Some(recheck_at) }
    }

    async fn deliver(&self, entry: &SubscriptionEntry, batch: &mut LeaseBatch, supply: Supply) -> Vec<Verdict> {
        let (state, job) = (&mut *self.state.lock().await, self.job(entry));
        let mut outcomes = Outcomes::new(batch.messages.len(), entry.subscription.enable_message_ordering);
        let written = match &entry.export {
            Export { cloud_storage_config: Some(config), .. } => {
                let must_close = self.must_close(entry, state, batch, supply).await;
                files::write(job, config, &mut state.files, &batch.messages, must_close, &mut outcomes).await
            }
            Export { bigquery_config: Some(config), .. } => {
                self.write_rows(job, config, state, batch, supply, &mut outcomes).await
            }
            _ => return Vec::new(),
        };
        match written {
            Err(fault) => {
                state.is_write_fault = true;
                self.pause(state, fault);
            }
            Ok(()) if state.suspects.is_none() && outcomes.all.iter().any(|outcome| *outcome != Outcome::Pending) => {
                (state.is_recovering, state.retry) = (false, RETRY);
                state.resume();
            }
            Ok(()) => {}
        }
        self.verdicts(entry, state, &batch.messages, outcomes).await
    }

    async fn close(&self) {
        self.exports.findings.lock().remove(&self.subscription.queue.incarnation);
        let Some((name, _)) = self.state.lock().await.checked.take() else { return };
        let incarnation = self.subscription.queue.incarnation;
        let is_over = match self.connector.resources.records.read_stored_subscription(&name).await {
            Ok((stored, _)) => {
                stored.subscription.incarnation != incarnation || stored.subscription.detached || stored.export.is_none()
            }
            Err(error) => matches!(error, ConnectorError::NotFound(_)),
        };
        if is_over && let Err(error) = self.connector.resources.export_statuses.write(incarnation, &Status::default()).await {
            tracing::debug!(%error, "cannot delete the status of an export");
        }
    }
}

/// A batch that takes too long times out and is rolled back, so retrying it at the same size would never succeed.
fn next_batch(limit: usize, rows: usize, took: Duration) -> usize {
    if took > SLOW_BATCH { (rows / 4).max(1) } else { limit.max(2 * rows).min(LEASE_MESSAGES) }
}

impl State {
    fn resume(&mut self) {
        if self.status.fault.take().is_some() {
            tracing::info!("the export resumed");
        }
        self.is_write_fault = false;
        self.check_at = Instant::now() + CHECK_INTERVAL.mul_f64(rand::random_range(0.75..1.0));
    }
}

impl<const FILES: bool> Exporter<FILES> {
    pub fn new(
        exports: &Arc<Exports>,
        connector: &Arc<Connector>,
        subscription: &Arc<SubscriptionState>,
        stop: &CancellationToken,
    ) -> Self {
        let state = State {
            checked: None,
            check_at: Instant::now(),
            retry: RETRY,
            is_paused: false,
            is_write_fault: false,
            is_recovering: false,
            status: Status::default(),
            reported: None,
            files: OpenFiles::default(),
            lease_after: Instant::now(),
            was_blocked: false,
            max_batch: if FILES { LEASE_MESSAGES } else { FIRST_ROWS },
            history: History::default(),
            history_of: None,
            suspects: None,
        };
        Self {
            exports: exports.clone(),
            connector: connector.clone(),
            subscription: subscription.clone(),
            stop: stop.clone(),
            touches: Throttle::default(),
            state: Mutex::new(state),
            _consumer: subscription.activity.connect(None, connector.engine().now_ms()),
        }
    }

    fn job<'a>(&'a self, entry: &'a SubscriptionEntry) -> Job<'a> {
        let SubscriptionEntry { subscription, export, .. } = entry;
        Job {
            exports: &self.exports,
            broker: self.connector.engine().as_ref(),
            schemas: &self.connector.resources.topic_schemas,
            pools: self.connector.pools(),
            subscription,
            export,
            stop: &self.stop,
        }
    }

    fn max_kept(&self) -> usize {
        self.connector.config().max_inflight_per_subscription.min(MAX_KEPT_MESSAGES) as usize
    }

    fn is_full(&self, kept: &LeaseBatch) -> bool {
        kept.bytes() >= MAX_KEPT_BYTES || kept.messages.len() >= self.max_kept()
    }

    async fn write_rows(
        &self,
        job: Job<'_>,
        config: &BigQuery,
        state: &mut State,
        batch: &LeaseBatch,
        supply: Supply,
        outcomes: &mut Outcomes,
    ) -> Result<(), Fault> {
        let held = state.suspects.as_ref().map_or(0, |suspects| suspects.count);
        if let Some(suspects) = state.suspects.as_ref().filter(|_| held == batch.messages.len()) {
            return if supply == Supply::More && !self.is_full(batch) { Ok(()) } else { Err(suspects.fault.clone()) };
        }
        let began = Instant::now();
        let written = rows::write(job, config, &mut state.history, &batch.messages, held, outcomes).await;
        state.max_batch = next_batch(state.max_batch, batch.messages.len() - held, began.elapsed());
        let report = written?;
        let fault = state.suspects.take().map(|suspects| suspects.fault).or(report.suspicion);
        // Once the table accepts a row, the pending messages are tried again, and can then be judged.
        if !report.has_accepted && !outcomes.is_abandoned {
            let count = outcomes.all.iter().filter(|outcome| **outcome == Outcome::Pending).count();
            state.suspects = fault.map(|fault| Suspects { count, fault });
        }
        Ok(())
    }

    /// Runs while no message is leased, so an outage costs no attempts and no memory.
    async fn check(&self, entry: &SubscriptionEntry, state: &mut State) {
        let broker = self.connector.engine();
        if let Err(fault) = self.job(entry).check(&mut state.history, state.status.is_new).await {
            state.is_write_fault = false;
            self.pause(state, fault);
            // A paused subscription must not expire for inactivity.
            if self.touches.is_due_every(TOUCH_INTERVAL) {
                let _ = broker.touch(&entry.queue).await;
            }
            return;
        }
        (state.is_paused, state.status.is_new) = (false, false);
        if state.is_write_fault
            && !self.connector.delivery.backlog(entry, None).await.is_ok_and(|backlog| backlog.stats.undelivered_messages == 0)
        {
            state.check_at = Instant::now() + CHECK_INTERVAL;
        } else {
            state.resume();
        }
    }

    fn pause(&self, state: &mut State, fault: Fault) {
        (state.is_paused, state.is_recovering, state.files) = (true, true, OpenFiles::default());
        state.suspects = None;
        state.check_at = Instant::now() + state.retry.next_delay();
        // Reasons can differ with every try, so only a new kind of fault is reported at once.
        let is_new = state.status.fault.as_ref().is_none_or(|known| known.kind != fault.kind);
        if !self.stop.is_cancelled() && (self.subscription.warnings.is_due() || is_new) {
            tracing::warn!(state = fault.kind.state(), reason = fault.reason, "the export is paused");
            let detail = self.subscription.disclose(&fault.detail).to_owned();
            state.status.fault = Some(Fault { detail, ..fault });
        }
    }

    async fn report(&self, state: &mut State) {
        if state.reported.as_ref() != Some(&state.status) && !self.stop.is_cancelled() {
            match self.connector.resources.export_statuses.write(self.subscription.queue.incarnation, &state.status).await {
                Ok(()) => state.reported = Some(state.status.clone()),
                Err(error) => tracing::debug!(%error, "cannot store the status of the export"),
            }
        }
    }

    fn report_risks(&self, entry: &SubscriptionEntry) {
        let Some(config) = &entry.export.bigquery_config else { return };
        let Ok(database) = self.exports.mapping.read().dataset(config, entry.subscription.name.project()) else { return };

        let (dataset, _) = config.dataset_and_table().unwrap_or_default();
        let mut findings = database.findings();
        findings.risks.iter_mut().for_each(|risk| risk.insert_str(0, &format!("the dataset {dataset} of an export: ")));
        self.exports.findings.lock().insert(self.subscription.queue.incarnation, findings);
    }

    /// Whether the open files must be written before they reach their own limits.
    async fn must_close(&self, entry: &SubscriptionEntry, state: &mut State, batch: &LeaseBatch, supply: Supply) -> bool {
        let mut is_blocked = false;
        if supply == Supply::Exhausted {
            state.lease_after = Instant::now() + LEASE_INTERVAL;
            if entry.subscription.enable_message_ordering
                && let Ok(backlog) = self.connector.delivery.backlog(entry, None).await
            {
                is_blocked = backlog.stats.waiting() > 0;
            }
        }
        // The first time, a message may have been published just after the lease.
        let stays_blocked = std::mem::replace(&mut state.was_blocked, is_blocked) && is_blocked;
        stays_blocked || supply == Supply::Blocked || state.is_recovering || self.is_full(batch)
    }

    async fn verdicts(
        &self,
        entry: &SubscriptionEntry,
        state: &mut State,
        messages: &[Leased],
        outcomes: Outcomes,
    ) -> Vec<Verdict> {
        let policy = entry.subscription.dead_letter_policy.as_ref().filter(|policy| policy.dead_letter_topic.is_some());
        let (mut verdicts, mut last_attempts, mut letters) = (Vec::with_capacity(messages.len()), Vec::new(), Vec::new());
        let now_ms = self.connector.engine().now_ms();
        for (index, (leased, outcome)) in messages.iter().zip(&outcomes.all).enumerate() {
            verdicts.push(match outcome {
                Outcome::Written => Verdict::Ack,
                Outcome::Pending if state.suspects.is_some() => Verdict::Keep,
                _ if outcomes.is_blocked(index, &leased.message) => Verdict::Release,
                Outcome::Pending if state.is_paused || outcomes.is_abandoned => Verdict::Release,
                Outcome::Pending => Verdict::Keep,
                Outcome::Failed(reason) => {
                    let reason = self.subscription.disclose(reason);
                    if state.status.failure.as_ref().is_none_or(|(at_ms, _)| at_ms + REPORT_INTERVAL_MS <= now_ms) {
                        state.status.failure = Some((now_ms, reason.to_owned()));
                        state.status.failed_message_id = EncodedMessage::sealed(&leased.message).map_or("", |(id, _)| id).into();
                    }
                    if policy.is_some_and(|policy| leased.delivery_attempt >= policy.max_delivery_attempts) {
                        last_attempts.push(index);
                        letters.push((leased.clone(), reason.to_owned()));
                    }
                    // From 100 ms to a minute, unless the attempts are limited.
                    let doublings = if policy.is_some() { 0 } else { leased.token.attempt.saturating_sub(1).min(10) };
                    Verdict::Nack(broker::Backoff::AtLeast((100_u64 << doublings).min(60_000)))
                }
            });
        }
        if !letters.is_empty() && self.connector.delivery.forward_failed(entry, letters).await == Ok(true) {
            last_attempts.into_iter().for_each(|index| verdicts[index] = Verdict::Forwarded);
        }
        verdicts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_settle_at_what_the_table_takes_in_time() {
        for (row_ms, expected) in [(0, 5000..=5000), (15, 80..=700), (20_000, 1..=1)] {
            let settled = (0..20).fold(FIRST_ROWS, |rows, _| next_batch(rows, rows, Duration::from_millis(row_ms * rows as u64)));
            assert!(expected.contains(&settled), "{row_ms} ms per row: {settled}");
        }
        assert_eq!(next_batch(FIRST_ROWS, 1, Duration::ZERO), FIRST_ROWS, "a trickle proves nothing");
    }
}
