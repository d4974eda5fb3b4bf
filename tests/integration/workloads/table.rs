//! The workloads. They cover each value of each input and the risky pairs, not every combination.

use super::{
    worker::MAX_BATCH,
    workload::{
        Delivery::{Pull, Push, Stream},
        Handler::{AcksOutOfOrder, Crashes, Fails, Hangs, RejectsOne},
        Outcome, Workload,
    },
};
use crate::fixture::sized;

pub fn rows() -> Vec<Workload> {
    let row = Workload::new;
    let (short, long) = (20, sized(210, 1000));

    vec![
        // Plain
        row(Pull, Fails(25), long).dead_letters(),
        row(Stream, Fails(10), short).retry_policy(),
        row(Pull, RejectsOne, short).retry_policy().dead_letters().two_nodes(),
        row(Pull, Crashes, short).dead_letters(),
        row(Stream, Hangs, 4).limit(10).idle_subscriptions(12),
        // Ordered, with short keys
        row(Stream, Fails(1), long).ordered(30).dead_letters(),
        row(Pull, Fails(25), short).ordered(4).retry_policy().dead_letters(),
        row(Pull, RejectsOne, short).ordered(5).dead_letters().two_nodes(),
        row(Pull, AcksOutOfOrder, long).ordered(100),
        // Ordered, with long keys
        row(Pull, Fails(10), long).ordered(long).dead_letters(),
        row(Stream, Fails(25), long).ordered(long).two_nodes(),
        row(Pull, Hangs, short).ordered(10).limit(10),
        // A limit below eight reserves nothing for other keys. `Trial::is_full_of_acks` needs the second key to be short.
        row(Stream, Hangs, 12).ordered(7).limit(7),
        row(Pull, AcksOutOfOrder, MAX_BATCH + 10).ordered(MAX_BATCH + 10).two_nodes(),
        row(Pull, Crashes, short).ordered(10).dead_letters(),
        row(Pull, Crashes, short).ordered(10).exactly_once().dead_letters().two_nodes(),
        // Exactly-once
        row(Stream, Fails(25), short).exactly_once().retry_policy().dead_letters().two_nodes(),
        row(Pull, Fails(10), long).ordered(long).exactly_once().dead_letters(),
        row(Stream, Hangs, short).ordered(10).exactly_once().limit(10),
        // Push
        row(Push, Fails(25), short).retry_policy().dead_letters().two_nodes(),
        row(Push, Fails(10), short).ordered(10).retry_policy(),
        row(Push, Crashes, short).ordered(10).dead_letters(),
        row(Push, Hangs, 4).ordered(2).idle_subscriptions(12),
    ]
}

#[test]
fn the_seed_makes_a_run_fail_in_every_row_with_random_failures() {
    for row in rows().iter().filter(|row| matches!(row.handler, Fails(_))) {
        assert!((0..row.messages).any(|message| row.outcome(message, 0) == Outcome::Failure), "{row}");
    }
}
