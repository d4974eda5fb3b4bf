//! Looking at a queue's messages without touching them.

use super::{Location, Place, Queue, bits::block_of, topic_log::TopicLog};
use crate::broker::{DeliveryState, LeaseStart};

/// A message as it lies in its queue.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    pub sequence: u64,
    pub standing: DeliveryState,
    /// Deliveries that failed.
    pub failures: u32,
    pub location: Location,
}

impl Queue {
    /// The first unacknowledged messages from a sequence on, up to a number and to a sum of bytes, and the sequence after
    /// the last that was looked at if there may be more.
    pub fn peek(&self, topic: &TopicLog, from: u64, max_messages: usize, max_bytes: u64) -> (Vec<Seen>, Option<u64>) {
        let (mut seen, mut bytes) = (Vec::new(), 0);
        for sequence in self.unacked.iter_from(from).take_while(|sequence| *sequence < topic.visible_end) {
            if seen.len() >= max_messages || (!seen.is_empty() && bytes >= max_bytes) || topic.is_unloaded(block_of(sequence)) {
                return (seen, Some(sequence));
            }
            let Some(entry) = topic.entry(sequence) else { continue };
            bytes += u64::from(entry.location.length);
            let retry = self.retry(sequence);
            let standing = self.standing(sequence, retry.map(|retry| retry.place), topic);
            let failures = retry.map_or(0, |retry| retry.failures);
            seen.push(Seen { sequence, standing, failures, location: entry.location });
        }
        (seen, None)
    }

    fn standing(&self, sequence: u64, place: Option<Place>, topic: &TopicLog) -> DeliveryState {
        if let Some(slot) = self.slot(sequence) {
            let lease = self.leases.get(slot);
            let began = LeaseStart { at_ms: lease.leased_at_ms, lease: lease.lease, session: lease.session as u32 };
            let leased = DeliveryState::Leased { deadline_at_ms: lease.deadline_at_ms, began };
            return if lease.is_acked_early() { DeliveryState::InLine } else { leased };
        }
        match place.or_else(|| self.schedule.wake_ms(sequence).map(Place::Delayed)) {
            Some(Place::Delayed(until_ms)) => DeliveryState::Delayed { until_ms },
            Some(Place::Dead) => DeliveryState::Dead,
            _ => {
                let key = self.key_of(sequence, topic);
                self.keys.standing(key, self.position_in_key(key, sequence, topic))
            }
        }
    }

    /// The state that a message with this ordering key would have if it were appended now.
    pub fn standing_of_next(&self, key: u64) -> DeliveryState {
        self.keys.standing(key, u64::MAX)
    }
}
