//! Deterministic simulation: the real engine on a simulated disk and clock, on one thread, driven by one seed.
//!
//! `world` schedules calls, background work and faults, `workload` makes the calls, `oracle` knows which results are
//! allowed, and `ending` checks liveness. `tests/simulate` runs more seeds or replays one.

mod duplicates;
mod ending;
mod oracle;
mod workload;
mod world;

use std::{collections::BTreeMap, ops::Range};

use self::world::World;

/// How often each kind of event happened.
type Counts = BTreeMap<&'static str, u64>;

/// Returns the counts and a digest of all disk writes.
fn run(seed: u64, trace: bool) -> (Counts, u32) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(tokio::task::unconstrained(World::new(seed, trace).run()))
}

/// Runs seeds until they are used up or there were enough crashes.
fn run_many(seeds: Range<u64>, crashes: u64, trace: bool) -> Counts {
    let mut total = Counts::from([("crashes", 0)]);
    for seed in seeds {
        let Ok((counts, _)) = std::panic::catch_unwind(|| run(seed, trace)) else {
            panic!("seed {seed} failed after {} crashes; replay it with `tests/simulate --seed {seed}`", total["crashes"]);
        };
        counts.into_iter().chain([("seeds", 1)]).for_each(|(name, count)| *total.entry(name).or_default() += count);
        if total["crashes"] >= crashes {
            break;
        }
    }
    println!("{total:#?}");
    total
}

#[test]
fn the_engine_is_safe_under_faults_and_live_after_them() {
    const SEEDS: u64 = 70;
    let setting = |name| std::env::var(name).ok().map(|value: String| value.parse::<u64>().expect(name));
    if let Some(seed) = setting("LANDLINE_SIMULATION_SEED") {
        let crashes = setting("LANDLINE_SIMULATION_CRASHES");
        run_many(seed..u64::MAX, crashes.unwrap_or(0), crashes.is_none());
        return;
    }
    let counts = run_many(0..SEEDS, u64::MAX, false);
    let expected = [
        "power failures",
        "crashes during recovery",
        "I/O errors",
        "failed syncs",
        "bit flips",
        "destroyed index pages",
        "repairs",
        "clock jumps back",
        "publishes rejected as full",
        "messages delivered",
        "messages deferred",
        "duplicates",
        "duplicates of unconfirmed messages",
        "pages of keys recovered",
        "dead letters",
        "seeks to a snapshot",
        "seeks to a time",
    ];
    for event in expected {
        assert!(counts.get(event).is_some_and(|count| *count > 0), "the simulation had no {event}");
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..4 {
        assert_eq!(run(seed, false), run(seed, false), "seed {seed}");
    }
}
