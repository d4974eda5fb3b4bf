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

/// How many deliveries fit into half of [`MAX_TIME`], at the speed of the latest ones.
#[derive(Default)]
pub(super) struct RunLength(AtomicUsize);

impl RunLength {
    pub fn get(&self) -> usize {
        self.0.load(Relaxed).clamp(1, MAX_LENGTH)
    }

    fn record(&self, deliveries: usize, elapsed: Duration) {
        let fitting = (MAX_TIME / 2).as_micros() * deliveries as u128 / elapsed.as_micros().max(1);
        self.0.store(fitting as usize, Relaxed);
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
        let began = Instant::now();
        let mut unsent = run.split_off(0);
        let mut verdicts = Vec::new();
        let mut deliveries = 0;

        while !unsent.is_empty() && verdicts.last().is_none_or(|verdict| *verdict == Verdict::Ack) {
            let later = unsent.split_off(1);
            let mut next = mem::replace(&mut unsent, later);
            let result = {
                let mut delivering = pin!(self.deliver(entry, &mut next));
                match timeout_at(began + MAX_TIME, &mut delivering).await {
                    Ok(result) => result,
                    Err(_) => {
                        self.run_length.record(0, MAX_TIME);
                        unsent.release();
                        join(delivering, write_verdicts(&self.state, &self.stop, run, mem::take(&mut verdicts))).await.0
                    }
                }
            };

            verdicts.push(result.first().copied().unwrap_or(Verdict::Release));
            run.append(next);
            deliveries += 1;
        }

        self.run_length.record(deliveries, began.elapsed());
        run.append(unsent);
        verdicts
    }
}

#[cfg(test)]
mod tests;
