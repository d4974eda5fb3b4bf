//! Delivers several messages of an ordering key, a *run*, from one lease.
//!
//! Otherwise each message of a key costs the broker a lease. The sink still gets one message at a time, and the next only after
//! the broker has the ack of the last. If the acks were written together, a crash would take the key back to an older message.

use std::{
    collections::HashMap,
    mem,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{Sink, concurrent::Shared, write_verdicts};
use crate::connector::{
    SubscriptionEntry,
    delivery::{
        batch::{LeaseBatch, Verdict},
        screen::key_of,
    },
};

pub(super) const MAX_LENGTH: usize = 10;
/// A lease for a whole window has room for this many keys. Failures shrink the window, and a key that always fails would fill it.
const MIN_KEYS: usize = 4;
/// After this long, a run releases its unsent messages. A slow delivery then holds only its own lease and memory.
pub(super) const MAX_TIME: Duration = Duration::from_millis(250);

/// The messages of one ordering key from a lease, or one message that has no order.
pub(super) struct Run {
    pub key: Option<u64>,
    pub batch: LeaseBatch,
}

/// The runs of one subscription.
#[derive(Default)]
pub(super) struct Runs {
    /// How many deliveries fit into half of [`MAX_TIME`], at the speed of the latest ones.
    length: AtomicUsize,
    /// By key, the lease of the run that may continue. A seek frees a key, so a later run can begin before an earlier one has ended.
    leases: Mutex<HashMap<u64, u64>>,
}

impl Runs {
    /// `window` is the number of deliveries that the sink accepts at once.
    pub fn length(&self, window: usize) -> usize {
        self.length.load(Relaxed).min(window / MIN_KEYS).clamp(1, MAX_LENGTH)
    }

    fn record(&self, deliveries: usize, elapsed: Duration) {
        let fitting = (MAX_TIME / 2).as_micros() * deliveries as u128 / elapsed.as_micros().max(1);
        self.length.store(fitting as usize, Relaxed);
    }

    fn is_current(&self, key: u64, lease: u64) -> bool {
        self.leases.lock().get(&key) == Some(&lease)
    }

    fn end(&self, key: u64, lease: u64) {
        let mut leases = self.leases.lock();
        if leases.get(&key) == Some(&lease) {
            leases.remove(&key);
        }
    }
}

/// Splits a lease into its runs. The first run comes last.
pub(super) fn split(mut batch: LeaseBatch, is_ordered: bool) -> Vec<Run> {
    let mut runs: Vec<(_, Vec<_>)> = Vec::new();
    let mut indexes = HashMap::new();
    for leased in batch.take() {
        let key = is_ordered.then(|| key_of(&leased.message)).filter(|key| *key != 0);
        let index = key.map_or(runs.len(), |key| *indexes.entry(key).or_insert(runs.len()));
        match runs.get_mut(index) {
            Some((_, messages)) => messages.push(leased),
            None => runs.push((key, vec![leased])),
        }
    }

    runs.into_iter().rev().map(|(key, messages)| Run { key, batch: batch.part(messages) }).collect()
}

impl<S: Sink> Shared<S> {
    /// Returns the verdicts that are yet to be written. Unsent messages have none, so they use no attempt.
    pub(super) async fn deliver_run(&self, entry: &SubscriptionEntry, key: u64, run: &mut LeaseBatch) -> Vec<Verdict> {
        let lease = run.messages[0].token.lease;
        self.runs.leases.lock().insert(key, lease);

        let began = Instant::now();
        let mut unsent = run.split_off(0);
        let mut deliveries = 0;

        let verdicts = loop {
            let later = unsent.split_off(1);
            *run = mem::replace(&mut unsent, later);
            let verdicts = {
                let mut delivering = pin!(self.deliver(entry, run));
                match timeout_at(began + MAX_TIME, &mut delivering).await {
                    Ok(verdicts) => verdicts,
                    Err(_) => {
                        self.runs.record(0, MAX_TIME);
                        unsent.release();
                        delivering.await
                    }
                }
            };

            deliveries += 1;
            if unsent.is_empty() || verdicts != [Verdict::Ack] {
                break verdicts;
            }

            write_verdicts(&self.state, &self.stop, run, verdicts).await;
            let is_acked = self.state.write_pending(run.session).await.is_ok();
            if !is_acked || began.elapsed() >= MAX_TIME || !self.runs.is_current(key, lease) {
                break Vec::new();
            }
        };

        self.runs.end(key, lease);
        self.runs.record(deliveries, began.elapsed());
        run.append(unsent);
        verdicts
    }
}

#[cfg(test)]
mod tests;
