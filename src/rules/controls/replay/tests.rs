use super::*;

#[test]
fn a_stored_history_keeps_its_meaning() {
    let history: ReplayHistory = serde_json::from_str(include_str!("../../../../tests/formats/replay-history.json")).unwrap();
    assert_eq!([1999, 2000].map(|published_ms| history.bounds_of(published_ms, false)), [1200..=2500, 1200..=9000]);
    assert_eq!([1500, 1501].map(|time_ms| history.logged_before_ms(time_ms)), [1000, 0]);
}

#[test]
fn many_purges_keep_their_approximate_ages() {
    let mut history = ReplayHistory::default();
    for time_ms in 1..=1000 {
        history.add_purge(time_ms, time_ms, time_ms);
    }

    assert_eq!(history.purges.len(), MAX_PURGES);
    for time_ms in 1..=1000 {
        let age_ms = 1000 - time_ms;
        assert!((age_ms / 2..=age_ms).contains(&(1000 - history.purged_ms(time_ms - 1, false))), "{time_ms}");
    }
}

#[test]
fn a_repeated_replay_does_not_read_the_topic_again() {
    let mut history = ReplayHistory { topic_retention_ms: 1000, ..ReplayHistory::default() };
    history.forget_learned(99);
    history.add_replay(&history.clone(), 500, u64::MAX);
    assert_eq!([499, 500].map(|time_ms| history.logged_before_ms(time_ms)), [100, 0]);
}
