//! Deterministic simulation: the real engine on a simulated disk and clock, on one thread, driven by one seed.
//!
//! `world` chooses among calls, background work and faults, `scheduling` runs them only when they are woken, `workload` makes the
//! calls, `oracle` knows which results are allowed, and `ending` checks liveness. `tests/support/steps/simulate` runs more seeds or
//! replays one.

mod duplicates;
mod ending;
mod oracle;
mod scheduling;
mod workload;
mod world;

use std::{collections::BTreeMap, ops::Range};

use self::world::World;
use crate::broker::{conformance::seed_count, embedded::log::Fault};

/// How often each kind of event happened.
type Counts = BTreeMap<&'static str, u64>;

/// Returns the counts and a digest of all disk writes.
fn run(seed: u64, planted: Option<Fault>, trace: bool) -> (Counts, u32) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(tokio::task::unconstrained(World::new(seed, planted, trace).run()))
}

/// Runs seeds until they are used up or there were enough crashes.
fn run_many(seeds: Range<u64>, crashes: u64, trace: bool) -> Counts {
    let mut total = Counts::from([("crashes", 0)]);
    for seed in seeds {
        let Ok((counts, _)) = std::panic::catch_unwind(|| run(seed, None, trace)) else {
            panic!(
                "seed {seed} failed after {} crashes; replay it with `tests/support/steps/simulate --seed {seed}`",
                total["crashes"]
            );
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
    const SEEDS: u32 = 70;
    let setting = |name| std::env::var(name).ok().map(|value: String| value.parse::<u64>().expect(name));
    if let Some(seed) = setting("LANDLINE_SIMULATION_SEED") {
        let crashes = setting("LANDLINE_SIMULATION_CRASHES");
        run_many(seed..u64::MAX, crashes.unwrap_or(0), crashes.is_none());
        return;
    }
    let seeds = seed_count(5, SEEDS);
    let counts = run_many(0..seeds.into(), u64::MAX, false);
    if seeds < SEEDS {
        return;
    }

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
fn rare_sequences_of_faults_pass() {
    // A page is rebuilt after an interrupted compaction.
    run(29_323_764_073_094, None, false);
    // A crash brings back freed segments on a full disk.
    run(29_323_764_076_215, None, false);
    // Crashes interrupt the checkpoints that would free the reserve, or leave no space for both of their copies.
    for seed in [71_000_002_025, 71_000_005_007, 72_000_001_944, 72_000_002_355, 72_000_003_015, 72_000_004_994] {
        run(seed, None, false);
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..4 {
        assert_eq!(run(seed, None, false), run(seed, None, false), "seed {seed}");
    }
}

/// The first seed at which a planted fault fails a check whose message contains one of `symptoms`.
fn first_seed_that_finds(fault: Fault, symptoms: &[&str]) -> Option<u64> {
    const MAX_SEEDS: u64 = 40;
    (0..MAX_SEEDS).find(|seed| {
        let Err(panic) = std::panic::catch_unwind(|| run(*seed, Some(fault), false)) else { return false };
        let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        message.is_some_and(|message| symptoms.iter().any(|symptom| message.contains(symptom)))
    })
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "some faults are found by debug assertions")]
fn planted_faults_are_found() {
    const UNSYNCED: &[&str] = &["is not on the disk"];
    const CORRUPT: &[&str] = &["does not start", "nothing was corrupted"];
    const STALL: &[&str] = &["the committer was blocked"];

    let mut missed = Vec::new();
    for (fault, symptoms) in [
        (Fault::ConfirmsBeforeSync, &["confirmed before it was durable"][..]),
        (Fault::ConfirmsBeforeSyncUnchecked, UNSYNCED),
        (Fault::SkipsSync, UNSYNCED),
        (Fault::SyncCoversLaterWrites, UNSYNCED),
        (Fault::MarksBeyondSynced, &["beyond the synced position"]),
        (Fault::WatermarkBeforeSync, CORRUPT),
        (Fault::MissesNotifications, STALL),
        (Fault::ConfirmsWithoutWaking, STALL),
        (Fault::WaitsWithoutDeadline, STALL),
        (Fault::FreesUnsyncedSegments, &["freed before the log was durable"]),
        (Fault::FreesBeforeCheckpoint, CORRUPT),
        (Fault::SpendsReserve, &["a publish used the reserve"]),
    ] {
        match first_seed_that_finds(fault, symptoms) {
            Some(seed) => println!("{fault:?} was found by seed {seed}"),
            None => missed.push(fault),
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}
