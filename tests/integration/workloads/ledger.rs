//! What a subscriber has done with each message.

use std::sync::Arc;

use parking_lot::Mutex;

use super::workload::{Outcome, Workload};

#[derive(Debug, Clone, Copy, Default)]
pub struct Entry {
    pub runs: usize,
    /// The failures and crashes that may use a delivery attempt.
    pub own_failures: usize,
    pub has_succeeded: bool,
}

#[derive(Clone)]
pub struct Ledger {
    workload: Workload,
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl Ledger {
    pub fn new(workload: &Workload) -> Self {
        Self { workload: *workload, entries: Arc::new(Mutex::new(vec![Entry::default(); workload.messages])) }
    }

    /// Runs the handler. A failure is not the message's own if the message has to return anyway, behind an earlier one.
    pub fn run(&self, message: usize, returns_anyway: bool) -> Outcome {
        let entry = &mut self.entries.lock()[message];
        let outcome = self.workload.outcome(message, entry.runs);

        entry.runs += 1;
        match outcome {
            Outcome::Success | Outcome::Hang => entry.has_succeeded = true,
            Outcome::Failure | Outcome::Crash => entry.own_failures += usize::from(!returns_anyway),
        }
        outcome
    }

    pub fn entries(&self) -> Vec<Entry> {
        self.entries.lock().clone()
    }
}

/// The messages that have not run, although they are not [behind trouble](Workload::behind_trouble).
pub fn starved(entries: &[Entry], is_behind: &[bool]) -> impl Iterator<Item = usize> {
    (0..entries.len()).filter(|message| entries[*message].runs == 0 && !is_behind[*message])
}
