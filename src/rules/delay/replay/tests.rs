use serde_json::{Value, json};

use super::*;

#[test]
fn a_stored_history_keeps_its_meaning() {
    let history: ReplayHistory = serde_json::from_str(include_str!("../../../../tests/formats/replay-history.json")).unwrap();
    assert_eq!([1999, 2000].map(|published_ms| history.bounds_of(published_ms, false, 10_000)), [1200..=2500, 1200..=9000]);
    assert_eq!([1500, 1501].map(|time_ms| history.logged_before_ms(time_ms)), [1000, 0]);
}

#[test]
fn a_stored_intent_and_an_exempt_range_keep_their_meaning() {
    let stored = include_str!("../../../../tests/formats/replay-history-intent.json");
    let mut history: ReplayHistory = serde_json::from_str(stored).unwrap();
    let due_ms = |history: &ReplayHistory, now_ms| [6, 7, 8].map(|id| history.acked_due_ms((1000, id), 9000, false, now_ms));
    assert_eq!(due_ms(&history, 9000), [2000, 9000, 2000]);
    assert_eq!(due_ms(&history, 8999), [2000, 2000, 2000]);
    assert_eq!(history.bounds_of(1000, false, 9000), 1000..=u64::MAX);

    let written = |history: &ReplayHistory| serde_json::to_value(history).unwrap();
    let ceilings = json!([
        {"published_before_ms": 1000, "before_id": 7, "latest_ms": 2000},
        {"published_before_ms": 1000, "before_id": 8, "latest_ms": u64::MAX},
        {"published_before_ms": 2000, "before_id": null, "latest_ms": 2000},
    ]);
    assert_eq!(written(&history)["purges"], ceilings);
    assert_eq!(serde_json::from_value::<ReplayHistory>(written(&history)).unwrap(), history);

    history.set_ceilings(history.intent.unwrap());
    assert_eq!(due_ms(&history, 9000), [2000, 2999, 2000]);
    assert_eq!(written(&history)["purges"][1]["latest_ms"], 2999);
    assert_eq!(history.intent, None);
}

#[test]
fn later_purges_apply_only_after_a_marker() {
    let mut stored: Value = serde_json::from_str(include_str!("../../../../tests/formats/replay-history-intent.json")).unwrap();
    let after_replay = json!([]);
    let after_purge = json!([{"published_before_ms": 0, "latest_ms": 2000}, {"published_before_ms": 3000, "latest_ms": 3000}]);

    for (purges, purged_ms) in [(after_replay, u64::MAX), (after_purge, 3000)] {
        stored["purges"] = purges;
        let history: ReplayHistory = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!([7, 8].map(|id| history.purged_ms((1000, id))), [purged_ms; 2]);
    }
}

#[test]
fn a_repeated_replay_does_not_read_the_topic_again() {
    let mut history = ReplayHistory { topic_retention_ms: 1000, ..ReplayHistory::default() };
    history.forget_learned(99);
    let operation = Operation::Replay { time_ms: 500, logged_before_ms: 100 };
    history.set_ceilings(Intent { operation, at_ms: 900, barrier: None });
    assert_eq!([499, 500].map(|time_ms| history.logged_before_ms(time_ms)), [100, 0]);
}
