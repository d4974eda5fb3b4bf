//! Dead letters: messages at their last delivery attempt, waiting to be forwarded.

use super::{Dead, Effects, Location, Queue, Removed, topic_log::TopicLog};
use crate::broker::LeaseToken;

impl Queue {
    pub fn list_dead(&self, max: usize) -> Vec<u64> {
        self.dead.keys().copied().take(max).collect()
    }

    /// Takes up to `max` dead letters that nobody holds, until they have `max_bytes`.
    pub fn take_dead(
        &mut self,
        topic: &TopicLog,
        max: usize,
        max_bytes: u64,
        held_until_ms: u64,
        now_ms: u64,
    ) -> Vec<(LeaseToken, u32, Location)> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        for (sequence, dead) in self.dead.iter_mut().filter(|(_, d)| d.held_until_ms <= now_ms).take(max) {
            let Some(entry) = topic.entry(*sequence) else { continue };
            let (failures, counted) = self.retries.get(sequence).map_or((0, 0), |r| (r.failures, r.counted));
            *dead = Dead { lease: self.next_lease, held_until_ms, ..*dead };
            self.dead_due_ms = Some(self.dead_due_ms.unwrap_or(u64::MAX).min(held_until_ms));
            self.next_lease += 1;
            let token = LeaseToken { transaction: entry.published_ms, sequence: *sequence, lease: dead.lease, attempt: failures };
            taken.push((token, counted, entry.location));
            bytes += u64::from(entry.location.length);
            if bytes >= max_bytes {
                break;
            }
        }
        taken
    }

    /// Which of these dead letters are still the caller's, as the removal that forwarding them causes.
    pub fn held_dead(&self, tokens: &[LeaseToken]) -> Removed {
        let held = |t: &&LeaseToken| self.dead.get(&t.sequence).is_some_and(|d| d.lease == t.lease);
        let sequences: Vec<u64> = tokens.iter().filter(held).map(|t| t.sequence).collect();
        let settled = sequences.iter().filter(|_| self.config.exactly_once).map(|sequence| (*sequence, 0)).collect();
        Removed { sequences, settled, early: Vec::new() }
    }

    /// Puts dead letters back for another delivery.
    pub fn revive_dead(&mut self, sequences: impl IntoIterator<Item = u64>, fx: &mut Effects) {
        for sequence in sequences {
            if let Some(dead) = self.dead.remove(&sequence) {
                self.put_back(sequence, dead.key, false, fx);
                self.pack(sequence, false);
            }
        }
    }

    /// Makes the next [`advance`](Self::advance) report any dead letters again.
    pub fn announce_dead(&mut self) {
        self.dead_due_ms = (!self.dead.is_empty()).then_some(0);
    }

    /// Offers all dead letters again, after a restart of the only process that could have taken them.
    pub fn release_dead(&mut self) {
        self.dead.values_mut().for_each(|dead| *dead = Dead { key: dead.key, ..Dead::default() });
        self.announce_dead();
    }
}
