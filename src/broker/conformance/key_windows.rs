//! The ordering keys of subscribers under [`AckOrder::ByKey`]: early acks, windows and attempts.

mod model;

use std::time::Duration;

pub use self::model::random_acks_and_failures_match_the_model;
use super::*;
use crate::broker::{DeliveryState, SeekTarget, engine::leasing::MAX_KEY_WINDOW};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            an_early_ack_counts_against_no_limit,
            early_acks_leave_with_the_earlier_message_by_any_route,
            an_early_ack_outlasts_every_deadline_and_ignores_its_token,
            a_seek_and_a_snapshot_keep_the_messages_of_early_acks,
            a_key_has_a_ceiling_that_its_early_acks_count_against,
            a_window_restarts_at_one_message_and_doubles,
            a_late_ack_before_any_redelivery_restores_the_window,
            only_the_first_of_the_leases_that_expire_together_uses_an_attempt,
            a_crash_that_loses_earlier_acks_makes_one_dead_letter,
            a_limit_of_one_delivers_each_message_after_the_last_has_left,
            random_acks_and_failures_match_the_model,
        );
    };
}
pub(crate) use tests;

fn demand(queue: &QueueRef, session: &Arc<Session>, max_messages: usize) -> Demand {
    Demand { key_windows: KeyWindows::Always, ..lease_request(queue, session, max_messages) }
}

async fn pull(rig: &Rig, queue: &QueueRef) -> Vec<Leased> {
    rig.broker.leased(demand(queue, &Session::new(next_session_id()), 1000)).await.unwrap()
}

/// Leases until the session gets nothing more.
async fn lease_all(rig: &Rig, demand: Demand) -> Vec<Leased> {
    let mut all = Vec::new();
    loop {
        let leased = rig.broker.leased(demand.clone()).await.unwrap();
        if leased.is_empty() {
            return all;
        }
        all.extend(leased);
    }
}

async fn ack(rig: &Rig, queue: &QueueRef, leased: &[Leased]) {
    let outcomes = rig.broker.acknowledge(queue, &tokens(leased), AckOrder::ByKey, Urgency::Now).await.unwrap();
    assert_eq!(outcomes, vec![Outcome::Done; leased.len()]);
}

/// A deadline of 0 is a nack.
async fn modify(rig: &Rig, queue: &QueueRef, leased: &[Leased], deadline_ms: u64) {
    let change = |token| DeadlineChange { token, deadline_ms, backoff: Backoff::Policy, max_life_ms: 0, order: AckOrder::ByKey };
    let changes: Vec<_> = tokens(leased).into_iter().map(change).collect();
    rig.broker.modify_deadlines(queue, &changes, Urgency::Now).await.unwrap();
}

/// The messages in the backlog, and the outstanding ones among them.
async fn counts(rig: &Rig, queue: &QueueRef) -> (u64, u64) {
    let stats = rig.broker.stats(queue).await.unwrap();
    (stats.undelivered_messages, stats.outstanding_messages)
}

async fn forward_dead_letters(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    let letters = rig.broker.dead_letters(queue, 1000, Duration::from_secs(60)).await.unwrap();
    let tokens: Vec<_> = letters.iter().map(|letter| letter.token).collect();
    rig.broker.settle_dead_letters(queue, &tokens, true).await.unwrap();

    let text = |letter: &DeadLetter| EncodedMessage::scan(letter.message.clone()).unwrap().data().to_vec();
    letters.iter().map(|letter| String::from_utf8(text(letter)).unwrap()).collect()
}

/// Publishes the texts "0", "1" and so on.
async fn publish_numbers(rig: &Rig, key: &str, count: usize) {
    let texts: Vec<_> = (0..count).map(|number| number.to_string()).collect();
    for texts in texts.chunks(300) {
        rig.publish_keyed(&texts.iter().map(|text| (text.as_str(), key)).collect::<Vec<_>>()).await;
    }
}

fn texts(leased: &[Leased]) -> Vec<String> {
    leased.iter().map(text).collect()
}

pub async fn an_early_ack_counts_against_no_limit(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let session = rig.session(&queue);
    let limited = Demand { max_inflight: 4, ..demand(&queue, &session, 10) };
    publish_numbers(&rig, "slow", 4).await;
    let slow = lease_all(&rig, limited.clone()).await;
    publish_numbers(&rig, "other", 5).await;

    ack(&rig, &queue, &slow[1..]).await;
    assert_eq!(counts(&rig, &queue).await, (9, 1));
    assert_eq!(texts(&lease_all(&rig, limited).await), ["0", "1", "2"]);
    assert_eq!(session.outstanding_messages(), 4);
}

pub async fn early_acks_leave_with_the_earlier_message_by_any_route(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts, c.retention_ms) = (true, Some(1), 600_000)).await;

    for route in ["ack", "ack in any order", "dead letter", "retention"] {
        rig.publish_keyed(&[("first", "k")]).await;
        rig.pass(if route == "retention" { 595_000 } else { 0 });
        rig.publish_keyed(&[("second", "k"), ("third", "k")]).await;
        let leased = pull(&rig, &queue).await;
        ack(&rig, &queue, &leased[2..]).await;
        ack(&rig, &queue, &leased[1..2]).await;
        assert_eq!(counts(&rig, &queue).await, (3, 1), "{route}");

        match route {
            "ack" => ack(&rig, &queue, &leased[..1]).await,
            "ack in any order" => _ = rig.ack(&queue, &leased[..1]).await,
            "dead letter" => {
                modify(&rig, &queue, &leased[..1], 0).await;
                assert_eq!(forward_dead_letters(&rig, &queue).await, ["first"]);
            }
            _ => rig.pass(6000),
        }
        assert_eq!(counts(&rig, &queue).await, (0, 0), "{route}");
    }
}

pub async fn an_early_ack_outlasts_every_deadline_and_ignores_its_token(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    publish_numbers(&rig, "k", 3).await;
    let leased = pull(&rig, &queue).await;
    ack(&rig, &queue, &leased[1..]).await;

    modify(&rig, &queue, &leased[1..], 1000).await;
    modify(&rig, &queue, &leased[1..2], 0).await;
    rig.broker.release(&queue, &tokens(&leased[2..])).await.unwrap();
    ack(&rig, &queue, &leased[1..]).await;
    for _ in 0..3 {
        modify(&rig, &queue, &leased[..1], 600_000).await;
        rig.pass(500_000);
        assert_eq!(counts(&rig, &queue).await, (3, 1));
    }

    let request = PeekRequest { queue: queue.clone(), from: 0, max_messages: 10, max_bytes: u64::MAX };
    let states: Vec<_> = rig.broker.peeked(request).await.unwrap().messages.iter().map(|peeked| peeked.standing).collect();
    let is_of_lease = |state| matches!(state, DeliveryState::Leased { began, .. } if began.lease == leased[0].token.lease);
    assert!(is_of_lease(states[0]) && states[1..] == [DeliveryState::InLine; 2], "{states:?}");

    ack(&rig, &queue, &leased[..1]).await;
    assert_eq!(counts(&rig, &queue).await, (0, 0));
}

pub async fn a_seek_and_a_snapshot_keep_the_messages_of_early_acks(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    publish_numbers(&rig, "k", 3).await;
    ack(&rig, &queue, &pull(&rig, &queue).await[1..]).await;
    rig.snapshot(9, &queue).await;

    for _ in 0..2 {
        rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
        let leased = pull(&rig, &queue).await;
        assert_eq!(texts(&leased), ["0", "1", "2"]);

        ack(&rig, &queue, &leased[..1]).await;
        assert_eq!(counts(&rig, &queue).await, (2, 2));
    }
}

pub async fn a_key_has_a_ceiling_that_its_early_acks_count_against(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let any = demand(&queue, &rig.session(&queue), 700);
    publish_numbers(&rig, "k", MAX_KEY_WINDOW + 5).await;

    let leased = lease_all(&rig, any.clone()).await;
    assert_eq!(leased.len(), MAX_KEY_WINDOW);
    ack(&rig, &queue, &leased[1..]).await;
    rig.publish_keyed(&[("other", "j")]).await;
    assert_eq!(texts(&lease_all(&rig, any.clone()).await), ["other"]);

    ack(&rig, &queue, &leased[..1]).await;
    assert_eq!(lease_all(&rig, any).await.len(), 5);
}

pub async fn a_window_restarts_at_one_message_and_doubles(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    publish_numbers(&rig, "k", 40).await;
    let revoked = pull(&rig, &queue).await;
    modify(&rig, &queue, &revoked[..1], 0).await;

    let mut next = 0;
    for size in [1, 2, 4, 8] {
        let leased = pull(&rig, &queue).await;
        assert_eq!((text(&leased[0]), leased.len()), (next.to_string(), size));
        next += size;

        ack(&rig, &queue, &revoked[1..]).await;
        ack(&rig, &queue, &leased).await;
    }

    modify(&rig, &queue, &pull(&rig, &queue).await, 0).await;
    assert_eq!(texts(&pull(&rig, &queue).await), ["15"]);
}

pub async fn a_late_ack_before_any_redelivery_restores_the_window(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
    let session = Session::new(next_session_id());
    rig.publish_keyed(&[("0", "k"), ("1", "k"), ("2", "k"), ("3", "k"), ("4", "k"), ("5", "k")]).await;
    let leased = rig.broker.leased(Demand { max_per_key: Some(2), ..demand(&queue, &session, 10) }).await.unwrap();

    rig.pass(11_000);
    ack(&rig, &queue, &leased).await;
    assert_eq!(texts(&pull(&rig, &queue).await), ["2", "3", "4", "5"]);
}

pub async fn only_the_first_of_the_leases_that_expire_together_uses_an_attempt(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let mut queues = Vec::new();
    for (id, once) in [(1, false), (2, true)] {
        queues.push(rig.queue(id, |c| (c.ordered, c.exactly_once, c.max_delivery_attempts) = (true, once, Some(3))).await);
    }
    rig.publish_keyed(&[("bad", "k"), ("1", "k")]).await;
    rig.publish_keyed(&[("2", "k")]).await;

    for queue in &queues {
        for attempt in 1..=3 {
            let attempts: Vec<_> = rig.pull(queue, 10).await.iter().map(|leased| leased.delivery_attempt).collect();
            assert_eq!(attempts, [attempt, 1, 1]);
            rig.pass(11_000);
        }

        assert_eq!(forward_dead_letters(&rig, queue).await, ["bad"]);
        let leased = rig.pull(queue, 10).await;
        assert_eq!(leased.iter().map(|l| (text(l), l.delivery_attempt)).collect::<Vec<_>>(), [("1".into(), 1), ("2".into(), 1)]);
    }
}

pub async fn a_crash_that_loses_earlier_acks_makes_one_dead_letter(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let mut queues = Vec::new();
    for (id, once) in [(1, false), (2, true)] {
        queues.push(rig.queue(id, |c| (c.ordered, c.exactly_once, c.max_delivery_attempts) = (true, once, Some(5))).await);
    }
    publish_numbers(&rig, "k", 6).await;

    for queue in &queues {
        let request = Demand { key_windows: KeyWindows::AfterExpiry, ..lease_request(queue, &rig.session(queue), 10) };
        rig.modify(queue, &lease_all(&rig, request.clone()).await, 0).await;

        let (mut batches, mut dead) = (Vec::new(), Vec::new());
        while counts(&rig, queue).await.0 > 0 {
            let leased = lease_all(&rig, request.clone()).await;
            batches.push(texts(&leased).concat());
            if texts(&leased).contains(&"2".to_owned()) {
                rig.pass(11_000);
            } else {
                rig.ack(queue, &leased).await;
            }
            dead.extend(forward_dead_letters(&rig, queue).await);
        }

        assert_eq!(dead, ["2"]);
        assert_eq!(batches, ["012345", "0", "12", "1", "23", "2", "2", "2", "3", "45"], "the nack has used one attempt of each");
    }
}

pub async fn a_limit_of_one_delivers_each_message_after_the_last_has_left(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let mut queues = Vec::new();
    for (id, once) in [(1, false), (2, true)] {
        queues.push(rig.queue(id, |c| (c.ordered, c.exactly_once, c.max_delivery_attempts) = (true, once, Some(2))).await);
    }
    publish_numbers(&rig, "k", 3).await;

    for queue in &queues {
        let one = Demand { max_per_key: Some(1), ..lease_request(queue, &rig.session(queue), 10) };
        for (expected, fails) in [("0", false), ("1", true), ("1", true), ("2", false)] {
            let leased = lease_all(&rig, one.clone()).await;
            assert_eq!(texts(&leased), [expected]);
            if fails { modify(&rig, queue, &leased, 0).await } else { ack(&rig, queue, &leased).await }
        }
    }
}
