//! Ordinary workloads, with bounds on the work that they cause. tests/README.md lists the bounds.

mod bounds;
mod endpoint;
mod ledger;
mod meter;
mod report;
mod subscriber;
mod table;
mod trial;
mod worker;
mod workload;

use self::{trial::Counts, workload::Workload};
use crate::{
    fixture::{Backend, Fixture, OWN_ADDRESS, wait::SOON, within},
    tests_on,
};

/// Short extensions let the leases of a crashed worker expire soon on the real clock too.
const SETTINGS: &[(&str, &str)] = &[("ADMIN_ADDRESS", OWN_ADDRESS), ("MIN_ACK_EXTENSION_SECONDS", "1")];

tests_on! {
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    [embedded Embedded, two_nodes TwoNodes, postgres_two_nodes PostgresTwoNodes]
    every_workload_keeps_its_bounds
}

/// `LANDLINE_WORKLOADS_BASELINE` names a second binary, whose counts are printed and not judged. Both then use the real clock.
async fn every_workload_keeps_its_bounds(backend: Backend) {
    let table: Vec<_> = table::rows().into_iter().filter(|row| row.nodes == 1 || backend != Backend::Embedded).collect();

    let (fixture, baseline) = match std::env::var("LANDLINE_WORKLOADS_BASELINE") {
        Ok(binary) => {
            let baseline = run(&start_binary(backend, &binary), &table).await;
            (Fixture::start_with(backend, SETTINGS).await, baseline)
        }
        Err(_) => (Fixture::start_held(backend, SETTINGS).await, Vec::new()),
    };
    let counts = run(&fixture, &table).await;

    println!("{backend:?}\n{}", report::render(&table, &counts, &baseline));
    let surprises: Vec<_> = table.iter().zip(&counts).flat_map(|(row, counts)| bounds::surprises(row, counts)).collect();
    assert!(surprises.is_empty(), "with the seed {}:\n{}", *workload::SEED, surprises.join("\n"));
}

/// The rows run in turn, because they share the clock and the count of the broker's calls.
async fn run(fixture: &Fixture, table: &[Workload]) -> Vec<Counts> {
    let mut counts = Vec::new();
    for row in table {
        counts.push(within(SOON, &row.to_string(), trial::run(fixture, row)).await);
    }
    counts
}

fn start_binary(backend: Backend, binary: &str) -> Fixture {
    // The shell ignores its last argument, which is the binary under test.
    let wrapper = ["sh", "-c", "exec \"$0\"", binary].map(str::to_owned);
    Fixture::try_start_in(backend, SETTINGS, |_| wrapper.to_vec()).unwrap_or_else(|error| panic!("start {binary}: {error}"))
}
