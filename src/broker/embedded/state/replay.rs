//! Recovery: applies the records of the log to the state of the checkpoint.

use super::State;
use crate::broker::{
    LeaseToken,
    embedded::{
        keys::Recorded,
        log::{Location, LogError},
        op::Op,
    },
    queue::{EARLY_ACKS, Effects, Need, Queue, Removed, TRANSFER, bits::block_of, topic_log::TopicLog},
};

/// Lease numbers that are skipped after a restart, so that numbers whose records were lost with the power are not given out
/// again: more than any broker hands out between two syncs.
const LEASE_GAP: u64 = 1 << 20;

impl State {
    /// Repeats one record of the log. `bodies` are the places of an append's messages. Fails if an index page cannot be read.
    ///
    /// Records about unknown topics, queues or messages are ignored: a repair may have dropped earlier ones.
    pub fn replay(&mut self, op: Op, bodies: &[Location]) -> Result<(), LogError> {
        let mut fx = Effects::default();
        match op {
            Op::Append { now_ms, published_ms, topic, first_id, first_sequence, keys, filtered, recipients } => {
                self.tick(now_ms);
                if let Some(log) = self.topics.get_mut(&topic) {
                    log.skip_to(first_sequence);
                }
                self.next_message_id = self.next_message_id.max(first_id + bodies.len() as u64);
                let end = self.append(topic, &keys, &filtered, recipients.as_deref(), published_ms, bodies);
                if let Some(log) = self.topics.get_mut(&topic) {
                    log.visible_end = end;
                }
                if block_of(end) != block_of(first_sequence) {
                    self.shrink_caches();
                }
            }
            Op::Change { now_ms, kind, name, version, body, effect } => {
                self.tick(now_ms);
                self.prepare_change(&effect)?;
                self.change(kind, &name, version, body, &effect, &mut fx);
            }
            Op::Lease { now_ms, queue, lease: TRANSFER, session, deadline_at_ms: from, .. } => {
                self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| _ = q.transfer(from, session, fx))?;
            }
            Op::Lease { now_ms, queue, session: EARLY_ACKS, sequences, .. } => {
                self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| q.replay_early_acks(sequences.iter(), now_ms, fx))?;
            }
            Op::Lease { now_ms, queue, lease, session, deadline_at_ms, sequences } => {
                let sequences: Vec<u64> = sequences.iter().collect();
                // Block by block: the backlog of a blocked key may lie between two of the messages, and must not be loaded at once.
                for part in sequences.chunk_by(|a, b| block_of(*a) == block_of(*b)) {
                    self.replay_on(queue, Need::Replay(part), now_ms, |q, log, _| {
                        q.lease_again(log, part, lease, session, deadline_at_ms, now_ms);
                    })?;
                }
            }
            Op::Acknowledge { now_ms, queue, sequences, settled } => {
                let removed = Removed { sequences: sequences.iter().collect(), settled, early: Vec::new() };
                let need = Need::Settle(&removed.sequences);
                self.replay_on(queue, need, now_ms, |q, log, fx| q.apply_removal(log, &removed, now_ms, fx))?;
            }
            Op::Extend { now_ms, queue, leases, deadline_at_ms } => self.replay_on(queue, Need::Nothing, now_ms, |q, _, _| {
                for (sequence, lease) in leases {
                    q.set_deadline(token(sequence, lease), deadline_at_ms);
                }
            })?,
            Op::Nack { now_ms, queue, leases, backoff } => self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| {
                for (sequence, lease) in leases {
                    q.nack(token(sequence, lease), backoff, now_ms, fx);
                }
            })?,
            Op::Release { now_ms, queue, leases } => self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| {
                for (sequence, lease) in leases {
                    q.replay_release(token(sequence, lease), fx);
                }
            })?,
            Op::Defer { now_ms, queue, messages } => self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| {
                messages.into_iter().for_each(|deferred| q.defer(deferred, fx));
            })?,
            Op::Seek { now_ms, queue, target } => {
                self.replay_on(queue, target.into(), now_ms, |_, _, _| {})?;
                let _ = self.seek(queue, target, now_ms, &mut fx);
            }
            Op::Reschedule { now_ms, queue, change } => {
                self.replay_on(queue, Need::SeekTime(0), now_ms, |_, _, _| {})?;
                self.apply_rescheduling(queue, &change, &mut fx);
            }
            Op::CloseSnapshot { now_ms, snapshot } => {
                self.tick(now_ms);
                self.close_snapshot(snapshot);
            }
            Op::Gather { now_ms, topic, segments, blocks } => {
                self.tick(now_ms);
                self.gather(topic, &segments, &blocks, bodies)?;
            }
            Op::Revive { now_ms, queue, sequences } => {
                self.replay_on(queue, Need::Nothing, now_ms, |q, _, fx| q.revive_dead(sequences.iter(), fx))?;
            }
            Op::LeaveOut { now_ms, queue, sequences } => {
                let sequences: Vec<u64> = sequences.iter().collect();
                self.replay_on(queue, Need::Settle(&sequences), now_ms, |q, log, fx| q.leave_out(log, sequences.clone(), fx))?;
            }
            Op::Use { now_ms, queue } => self.replay_on(queue, Need::Nothing, now_ms, |_, _, _| {})?,
            Op::SetBack { now_ms, by_ms } => {
                self.catch_up_all(now_ms + by_ms)?;
                self.set_back(now_ms, by_ms);
            }
            Op::Pages => {}
            Op::Restore { now_ms, topic, sequences, holdings } => self.restore(topic, sequences, &holdings, now_ms)?,
        }
        Ok(())
    }

    /// Repeats the keys that came with a record.
    pub fn replay_keys(&mut self, recorded: &Recorded) {
        self.tick(recorded.now_ms);
        let end = recorded.keys.last().map_or(0, |(_, offset)| recorded.first_id + u64::from(*offset) + 1);
        self.next_message_id = self.next_message_id.max(end);
        if self.topics.get(&recorded.topic).is_some_and(|log| !log.closed) {
            self.keys.record(recorded);
        }
    }

    fn replay_on(
        &mut self,
        queue: u64,
        need: Need<'_>,
        now_ms: u64,
        apply: impl FnOnce(&mut Queue, &TopicLog, &mut Effects),
    ) -> Result<(), LogError> {
        self.tick(now_ms);
        let mut fx = Effects::default();
        while !self.prepare(queue, need, now_ms, &mut fx)? {}
        if let Ok((queue, log)) = self.queue(queue) {
            queue.active_ms = now_ms;
            apply(queue, log, &mut fx);
        }
        Ok(())
    }

    /// Ends recovery: leases keep their deadlines, and lease numbers go on well beyond those in the log.
    pub fn recovered(&mut self) {
        for slot in self.queues.values_mut() {
            slot.queue.skip_leases(LEASE_GAP);
            slot.first_lease = None;
            slot.queue.release_dead();
        }
        for queue in self.queues.keys().copied().collect::<Vec<_>>() {
            self.settle_effects(queue, Effects::default());
        }
        self.pack_throttled();
    }
}

fn token(sequence: u64, lease: u64) -> LeaseToken {
    LeaseToken { transaction: 0, sequence, lease, attempt: 0 }
}
