//! Tells which confirmed acks of an ordering key are final. One that overtakes an earlier message of its key is not.

use std::collections::BTreeMap;

/// The messages of one key on one subscription, by their numbers.
#[derive(Debug, Default)]
pub struct FinalAcks {
    /// The delivered messages without a final ack. Each has the ack ID that can give it one, unless that lease may be revoked.
    open: BTreeMap<u64, Option<String>>,
    /// The acks up to this message are final.
    last: u64,
}

impl FinalAcks {
    /// Returns whether the message had a final ack.
    pub fn delivered(&mut self, number: u64, ack_id: &str) -> bool {
        let was_final = number <= self.last;
        self.failed(number);
        self.open.insert(number, Some(ack_id.to_owned()));
        was_final
    }

    /// A failed delivery revokes the later ones.
    pub fn failed(&mut self, number: u64) {
        self.open.range_mut(number..).for_each(|(_, ack_id)| *ack_id = None);
        self.last = self.last.min(number.saturating_sub(1));
    }

    pub fn acked(&mut self, number: u64, ack_id: &str) {
        if self.open.first_key_value().is_some_and(|(first, id)| *first == number && id.as_deref() == Some(ack_id)) {
            self.open.pop_first();
            self.last = number;
        }
    }
}
