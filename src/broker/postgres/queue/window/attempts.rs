//! Failed deliveries by log position, for bulk export and import.

use std::collections::BTreeMap;

use super::Window;
use crate::broker::{engine::bulk::Attempts, queue::Need};

impl Window {
    pub fn attempts(&self) -> BTreeMap<u64, Attempts> {
        self.queue.attempts().filter_map(|(sequence, attempts)| Some((self.address(sequence)?.position, attempts))).collect()
    }

    pub fn set_attempts(&mut self, by_position: &BTreeMap<u64, Attempts>) {
        let find = |sequence| Some((sequence, *by_position.get(&self.address(sequence)?.position)?));
        let found: Vec<(u64, Attempts)> = self.queue.needed().iter_from(0).filter_map(find).collect();
        for (sequence, attempts) in found {
            self.prepare(Need::Replay(&[sequence]));
            self.queue.set_attempts(&self.index, sequence, attempts, self.now_ms);
        }
    }
}
