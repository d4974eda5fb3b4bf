//! Delivers several messages of an ordering key, a *run*, from one lease and with one ack.
//!
//! Otherwise each message of a key costs the broker a lease and an ack. The sink still gets one message at a time, and the next
//! only after the last has succeeded.

use std::{
    collections::HashMap,
    mem,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use futures::future::join;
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

/// The deliveries of one key that a node's crash can repeat.
pub(super) const MAX_LENGTH: usize = 10;
/// After this long, a run writes its acks and releases its unsent messages. A slow delivery then holds only its own lease and memory.
pub(super) const MAX_TIME: Duration = Duration::from_millis(250);

/// The runs of one subscription.
#[derive(Default)]
pub(super) struct Runs {
    /// How many deliveries fit into half of [`MAX_TIME`], at the speed of the latest ones.
    length: AtomicUsize,
    /// By key, the lease of the run that may continue. A seek frees a key, so a later run can begin before an earlier one has ended.
    leases: Mutex<HashMap<u64, u64>>,
}

impl Runs {
    pub fn length(&self) -> usize {
        self.length.load(Relaxed).clamp(1, MAX_LENGTH)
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

/// Splits a lease into a run for each ordering key, and one for each message without a key. The first run comes last.
pub(super) fn split(mut batch: LeaseBatch) -> Vec<LeaseBatch> {
    let mut runs: Vec<Vec<_>> = Vec::new();
    let mut places = HashMap::new();
    for leased in batch.take() {
        let key = key_of(&leased.message);
        let place = if key == 0 { runs.len() } else { *places.entry(key).or_insert(runs.len()) };
        match runs.get_mut(place) {
            Some(run) => run.push(leased),
            None => runs.push(vec![leased]),
        }
    }

    let split_off = |mut run| {
        batch.messages.append(&mut run);
        batch.split_off(0)
    };
    runs.into_iter().rev().map(split_off).collect()
}

impl<S: Sink> Shared<S> {
    /// Returns the verdicts that are yet to be written. Unsent messages have none, so they use no attempt.
    pub(super) async fn deliver_run(&self, entry: &SubscriptionEntry, run: &mut LeaseBatch) -> Vec<Verdict> {
        let (key, lease) = (key_of(&run.messages[0].message), run.messages[0].token.lease);
        self.runs.leases.lock().insert(key, lease);

        let began = Instant::now();
        let mut unsent = run.split_off(0);
        let mut verdicts = Vec::new();
        let mut deliveries = 0;

        loop {
            let later = unsent.split_off(1);
            let mut next = mem::replace(&mut unsent, later);
            let is_retry = next.messages[0].token.attempt > 1;
            let result = {
                let mut delivering = pin!(self.deliver(entry, &mut next));
                match timeout_at(began + MAX_TIME, &mut delivering).await {
                    Ok(result) => result,
                    Err(_) => {
                        self.runs.record(0, MAX_TIME);
                        unsent.release();
                        join(delivering, write_verdicts(&self.state, &self.stop, run, mem::take(&mut verdicts))).await.0
                    }
                }
            };

            verdicts.push(result.first().copied().unwrap_or(Verdict::Release));
            run.append(next);
            deliveries += 1;

            // The ack of a retry must not wait, because a crash could use the message's last attempt.
            if unsent.is_empty() || result != [Verdict::Ack] || is_retry || !self.runs.is_current(key, lease) {
                break;
            }
        }

        self.runs.end(key, lease);
        self.runs.record(deliveries, began.elapsed());
        run.append(unsent);
        verdicts
    }
}

#[cfg(test)]
mod tests;
