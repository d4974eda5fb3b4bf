//! The bounds on the broker's calls.
//!
//! A node also calls its broker on timers, and when the test reads its metrics. A slow machine has more of both, so the bounds
//! include an allowance for the real time that has passed and for each scrape.

use super::{Bound, Check};
use crate::workloads::{
    meter::{Broker, Usage},
    worker::MAX_BATCH,
    workload::{Delivery, Handler, Outcome, Workload},
};

/// Round trips for loading a subscription at its first use, and for forwarding its dead letters.
const OVERHEAD: usize = 2;
/// A node reads each backlog that may have changed this often.
const SAMPLE_SECONDS: f64 = 5.0;
/// What a scrape or a sample reads in addition to the workload's backlogs, such as the bystander's.
const OTHER_READS: usize = 6;

/// The calls that a broker is allowed: about twice what it usually needs, because nodes that compete repeat some.
struct Prices {
    /// For a lease, an ack and a nack.
    round_trip: usize,
    /// For a publish, or a Pull that finds nothing.
    request: usize,
    /// For the timers of one node, whatever its subscriptions.
    second: f64,
}

impl Prices {
    fn of(broker: Broker) -> Self {
        match broker {
            Broker::Embedded => Self { round_trip: 4, request: 2, second: 2.0 },
            Broker::Redis => Self { round_trip: 8, request: 3, second: 16.0 },
            Broker::Postgres => Self { round_trip: 30, request: 6, second: 30.0 },
        }
    }
}

pub fn while_working(workload: &Workload, usage: &Usage) -> Check {
    let prices = Prices::of(usage.broker);
    let round_trips = workload.subscriptions * (round_trips(workload) + OVERHEAD);
    let publishes = workload.messages.div_ceil(workload.per_key.unwrap_or(MAX_BATCH).min(MAX_BATCH));
    // The test pulls once in vain before each look at the backlog.
    let empty_pulls = if workload.delivery == Delivery::Pull { usage.scrapes } else { 0 };

    let most = prices.round_trip * round_trips + prices.request * (publishes + empty_pulls) + background(workload, usage);
    Check { bound: Bound::Calls, what: "calls", count: usage.calls, most }
}

pub fn while_idle(workload: &Workload, usage: &Usage) -> Check {
    // A scrape's calls precede the count that it reports, so those of the first scrapes are not in the period.
    let usage = Usage { scrapes: usage.scrapes - usage.nodes, ..*usage };
    Check { bound: Bound::IdleCalls, what: "calls while idle", count: usage.calls, most: background(workload, &usage) }
}

/// The batches that a subscriber needs.
fn round_trips(workload: &Workload) -> usize {
    let runs: Vec<_> = (0..workload.messages).map(|message| workload.needed_runs(message)).collect();
    if workload.delivery == Delivery::Push {
        return runs.iter().sum();
    }

    // A hung job takes one place of the limit.
    let batch = workload.limit.map_or(MAX_BATCH, |limit| limit - usize::from(workload.handler == Handler::Hangs));
    let batches = workload.messages.div_ceil(batch) * runs.iter().max().unwrap();
    if workload.handler == Handler::AcksOutOfOrder {
        // Each batch is acknowledged in several requests.
        return 2 * batches;
    }
    if workload.per_key.is_none() {
        return batches;
    }

    // After its first failure, a key may proceed one message at a time.
    let is_behind = workload.behind_trouble();
    let is_slowed = |message: &usize| is_behind[*message] || workload.outcome(*message, 0) != Outcome::Success;
    batches + (0..workload.messages).filter(is_slowed).map(|message| runs[message]).sum::<usize>()
}

fn background(workload: &Workload, usage: &Usage) -> usize {
    let seconds = usage.elapsed.as_secs_f64();
    let timers = usage.nodes * (Prices::of(usage.broker).second * (seconds + 1.0)) as usize;
    let samples = usage.nodes * (seconds / SAMPLE_SECONDS).ceil() as usize;

    timers + (samples + usage.scrapes) * (workload.subscriptions + OTHER_READS)
}
