//! Looking at a queue's messages without touching them.

use super::{Location, Place, Queue, bits::block_of, topic_log::TopicLog};
use crate::broker::Standing;

/// A message as it lies in its queue.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    pub sequence: u64,
    pub standing: Standing,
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
            let retry = self.retries.get(&sequence);
            let standing = self.standing(sequence, retry.map(|retry| retry.place), topic);
            let failures = retry.map_or(0, |retry| retry.failures);
            seen.push(Seen { sequence, standing, failures, location: entry.location });
        }
        (seen, None)
    }

    fn standing(&self, sequence: u64, place: Option<Place>, topic: &TopicLog) -> Standing {
        if let Some(slot) = self.slot(sequence) {
            return Standing::Leased { deadline_at_ms: self.leases.get(slot).deadline_at_ms };
        }
        match place {
            Some(Place::Delayed(until_ms)) => Standing::Delayed { until_ms },
            Some(Place::Dead) => Standing::Dead,
            Some(Place::Line) => {
                let backoff = self.keys.backoff_of(self.key_of(sequence, topic), sequence);
                backoff.map_or(Standing::InLine, |until_ms| Standing::Delayed { until_ms })
            }
            // What the cursor passed and nothing else is known of waits for its ordering key.
            None if sequence < self.cursor && self.key_of(sequence, topic) != 0 => Standing::InLine,
            _ => Standing::Waiting,
        }
    }
}
