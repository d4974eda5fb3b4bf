//! Seeks, snapshots and changes of settings. They hold the trim lock, so no message is deleted while they run.

use bytes::Bytes;

use super::Step;
use crate::{
    broker::{
        Effect, EngineError, Filter, SeekTarget,
        postgres::{
            encoding::{decode, encode},
            log::{
                END, Log, cache,
                verdicts::{Rejected, read_rejected},
            },
            queue::{
                backlog::Backlog,
                journal::{Delivery, Op, Runs},
            },
            sql,
        },
        queue::{SeqSet, lease_number_at},
    },
    model::EncodedMessage,
};

/// A seek applies the filter to this many batches of messages that predate the subscription. The connector filters any
/// others at delivery, and until then they count as backlog.
const MAX_SIFT_QUERIES: usize = 100;
const SIFT_MESSAGES: usize = 1000;

impl Step<'_> {
    pub(super) async fn change(
        &mut self,
        effect: &Effect,
        record_version: u64,
        rejected: Option<&Rejected>,
    ) -> Result<(), EngineError> {
        self.must_write = true;
        match effect {
            Effect::OpenQueue(config) if record_version != self.replica.state.record_version => {
                // A longer retention period must not bring expired messages back.
                self.expire().await?;
                self.apply(Op::Configure { config: config.clone(), record_version });
            }
            Effect::DetachQueue(_) => {
                self.apply(Op::Reset(Backlog::default()));
                self.apply(Op::Configure { config: self.replica.state.config.clone(), record_version });
            }
            Effect::TakeSnapshot { snapshot, .. } => self.take_snapshot(*snapshot, rejected).await?,
            _ => {}
        }
        Ok(())
    }

    async fn take_snapshot(&mut self, snapshot: u64, rejected: Option<&Rejected>) -> Result<(), EngineError> {
        self.expire().await?;
        let (log, mut unacked) = (&self.log, self.replica.unacked());
        unacked.insert_range(log.head..END);
        unacked.remove_all(&self.rejected_backlog(rejected).await?);
        let first = unacked.next(0).unwrap_or(END);
        let request = sql::InsertSnapshot { id: snapshot, topic: log.topic, first, unacked: encode(&unacked)? };
        log.connection.get().await?.call(request).run().await
    }

    /// The positions after the cursor that the filter rejected. It reads only those after the `known` ones, because the catalog
    /// is locked. If it needs earlier ones, it fails with [`EngineError::Stale`].
    async fn rejected_backlog(&self, known: Option<&Rejected>) -> Result<SeqSet, EngineError> {
        let Log { topic, queue, head, .. } = self.log;
        let connection = self.log.connection.get().await?;
        let mut start = self.replica.state.backlog.cursor().min(head);

        let mut rejected = SeqSet::default();
        if let Some(known) = known.filter(|known| start < known.range.end) {
            if !known.covers(connection, topic, start).await? {
                return Err(EngineError::Stale);
            }
            rejected.insert_all(&known.positions);
            start = known.range.end;
        }

        rejected.insert_all(&read_rejected(connection, topic, queue, start..head).await?);
        Ok(rejected)
    }

    /// Returns false if the snapshot does not exist.
    pub(super) async fn seek(
        &mut self,
        target: SeekTarget,
        skipped: &SeqSet,
        filter: Option<&Filter>,
    ) -> Result<bool, EngineError> {
        if self.replica.state.backlog.pending.is_empty() {
            return Ok(true);
        }
        self.log.connection.void_ticket(sql::VoidTicket { topic: self.log.topic }).await?;
        let (mut pending, time_ms) = match target {
            SeekTarget::Time(time_ms) => (self.reachable().await?, time_ms),
            SeekTarget::Snapshot(id) => {
                let request = sql::ReadSnapshot { id, topic: self.log.topic };
                let Some(unacked) = self.log.connection.get().await?.call(request).optional().await? else { return Ok(false) };
                (decode(&unacked)?, 0)
            }
        };
        pending.remove_range(0..self.log.locate(time_ms.max(self.live_since_ms())).await?);
        pending.remove_all(skipped);
        if let Some(filter) = filter {
            self.sift(&mut pending, filter).await?;
        }
        let passed = self.log.total().await? - self.log.count(&pending).await?;
        let mut retained = self.replica.state.backlog.retained.clone();
        if self.replica.state.config.retain_acked {
            retained.insert_all(&pending);
        }
        self.skip_lost_leases();
        self.apply(Op::Reset(Backlog { pending, passed, retained, ..Backlog::default() }));
        Ok(true)
    }

    /// Moves the lease counter, from which a seek takes its barrier, past the leases of any history that the store has lost. A
    /// lease of no messages does that on every node.
    fn skip_lost_leases(&mut self) {
        if let Some(lease) = lease_number_at(self.now_ms()).checked_sub(1) {
            self.apply(Op::Delivery(Delivery::Lease { lease, session: 0, deadline_at_ms: 0, sequences: Runs::default() }));
        }
    }

    /// What the subscription has not acknowledged, what it retains, and what its topic retains.
    pub(super) async fn reachable(&self) -> Result<SeqSet, EngineError> {
        let mut reachable = self.replica.unacked();
        reachable.insert_all(&self.replica.state.backlog.retained);
        let request = sql::LocateRetained { topic: self.log.topic, now_ms: self.now_ms() };
        if let Some(first) = self.log.connection.locate_retained(request).await? {
            reachable.insert_range(first..END);
        }
        Ok(reachable)
    }

    /// Removes the messages from before the subscription's creation that its filter rejects.
    async fn sift(&self, set: &mut SeqSet, filter: &Filter) -> Result<(), EngineError> {
        let rejects =
            |wire: &[u8]| EncodedMessage::scan_stored(Bytes::copy_from_slice(wire)).is_ok_and(|message| !filter(&message));
        let (mut from, end) = (0, self.replica.state.filtered_from);
        for _ in 0..MAX_SIFT_QUERIES {
            let positions: Vec<_> =
                set.iter_from(from).take_while(|at| *at < end).take(SIFT_MESSAGES).map(u64::cast_signed).collect();
            if positions.is_empty() {
                break;
            }
            for chunk in cache::fetch(self.log.connection.get().await?, self.log.topic, positions).await? {
                for position in chunk.positions.clone().filter(|position| chunk.message(*position).is_some_and(rejects)) {
                    set.remove(position);
                }
                from = chunk.positions.end;
            }
        }
        Ok(())
    }
}
