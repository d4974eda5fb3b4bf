//! Deferred messages, and the limit on outstanding ones.

use std::{collections::HashMap, sync::mpsc};

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::broker::{
    Cutoff, Deferral, DeliveryState, Demand, Leased, Listing, Outcome, PeekRequest, QueueConfig, QueueRef, Reach, SeekTarget,
    Session, Target,
    conformance::{Shorthand, expect, lease_request, retry, text},
    next_session_id,
};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            a_deferred_message_returns_at_its_time_and_costs_nothing_meanwhile,
            a_waiting_session_is_woken_when_a_deferred_message_is_due,
            a_deferred_message_holds_back_only_the_later_ones_of_its_key,
            deferring_forgets_a_lease_that_expired_before_and_ignores_one_that_is_over,
            only_waking_offers_every_deferred_message,
            a_cutoff_reads_only_the_queues_messages_that_its_bounds_leave_open,
            times_from_an_outdated_record_are_not_applied,
            deferred_messages_are_in_snapshots_and_are_purged_and_expire_like_others,
            scattered_messages_arrive_once_each_and_none_late,
            a_session_at_the_limit_is_woken_by_the_ack_of_another,
            waking_offers_the_deferred_messages_and_leaves_backoffs,
            a_replay_keeps_the_earlier_messages_that_its_cutoff_spares,
            expiry_removes_what_its_cutoff_does_not_spare_wherever_it_is,
            expiry_does_not_read_a_deferred_key_and_spares_its_later_messages,
            a_lease_takes_a_limited_part_of_each_line,
            many_keys_with_one_time_all_return,
            many_deferred_messages_survive_a_replay_and_repeated_waking,
        );
    };
}
pub(crate) use tests;

const HOUR_MS: u64 = 3_600_000;

async fn defer(rig: &Rig, queue: &QueueRef, leased: &[Leased], by_ms: u64) {
    let deferral = |leased: &Leased| Deferral { token: leased.token, until_ms: rig.now_ms() + by_ms };
    rig.broker.defer(queue, &leased.iter().map(deferral).collect::<Vec<_>>(), 0).await.unwrap();
}

/// The unacknowledged and the scheduled messages, and the text of the first other one.
async fn state(rig: &Rig, queue: &QueueRef) -> (u64, u64, Option<String>) {
    let found = rig.broker.schedule_stats(queue, Listing::All).await.unwrap();
    let mut first = None;
    if let Some(from) = found.listed.next(0) {
        let peek = rig.broker.peeked(PeekRequest { queue: queue.clone(), from, max_messages: 1, max_bytes: 1 }).await.unwrap();
        let message = peek.messages.first().map(|peeked| crate::model::EncodedMessage::scan(peeked.message.clone()).unwrap());
        first = message.map(|message| String::from_utf8(message.data().to_vec()).unwrap());
    }
    (found.stats.undelivered_messages, found.unlisted, first)
}

pub async fn a_deferred_message_returns_at_its_time_and_costs_nothing_meanwhile(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.max_delivery_attempts, c.retry) = (Some(5), retry(600_000, 600_000))).await;
    let other = rig.queue(2, |_| {}).await;
    rig.publish(&["late", "soon", "now"]).await;
    let session = rig.session(&queue);
    let leased = rig.lease(&queue, &session, 2).await;
    defer(&rig, &queue, &leased[..1], 72 * HOUR_MS).await;
    defer(&rig, &queue, &leased[1..], 1000).await;
    assert_eq!(state(&rig, &queue).await, (3, 2, Some("now".into())));
    let stats = rig.broker.stats(&queue).await.unwrap();
    assert_eq!((stats.outstanding_messages, stats.delayed_messages), (0, 0));
    let request = PeekRequest { queue: queue.clone(), from: 0, max_messages: 1, max_bytes: 1 };
    let standing = rig.broker.peeked(request).await.unwrap().messages[0].standing;
    assert_eq!(standing, DeliveryState::Delayed { until_ms: rig.now_ms() + 72 * HOUR_MS });
    assert_eq!(rig.texts(&other, 10).await, ["late", "soon", "now"]);

    for (after_ms, expected) in [(999, Some("now")), (1, Some("soon")), (72 * HOUR_MS - 1001, None), (1, Some("late"))] {
        rig.pass(after_ms);
        let leased = rig.lease(&queue, &session, 10).await;
        assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), Vec::from_iter(expected));
        assert!(leased.iter().all(|leased| (leased.token.attempt, leased.delivery_attempt) == (1, 1)));
        rig.ack(&queue, &leased).await;
    }
    assert_eq!(state(&rig, &queue).await, (0, 0, None));
    while session.outstanding_messages() > 0 {
        expect("the session's credit", session.woken()).await;
    }
}

pub async fn a_waiting_session_is_woken_when_a_deferred_message_is_due(rigs: Rigs) {
    for key in ["", "k"] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |c| c.ordered = true).await;
        rig.publish_keyed(&[("a", key)]).await;
        defer(&rig, &queue, &rig.pull(&queue, 1).await, 50).await;
        let session = rig.session(&queue);
        session.woken().await;
        let mut leased = rig.lease(&queue, &session, 1).await;
        assert!(leased.is_empty());
        rig.pass(50);
        while leased.is_empty() {
            expect("a wake-up", session.woken()).await;
            leased = rig.lease(&queue, &session, 1).await;
        }
    }
}

pub async fn a_deferred_message_holds_back_only_the_later_ones_of_its_key(rigs: Rigs) {
    for exactly_once in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |c| (c.ordered, c.exactly_once) = (true, exactly_once)).await;
        rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("a3", "a")]).await;
        let session = rig.session(&queue);
        let first = rig.lease(&queue, &session, 3).await;
        defer(&rig, &queue, &first[1..2], HOUR_MS).await;
        rig.broker.release(&queue, &[first[2].token]).await.unwrap();
        rig.publish_keyed(&[("a4", "a"), ("b1", "b")]).await;
        let other = rig.lease(&queue, &session, 10).await;
        assert_eq!(other.iter().map(text).collect::<Vec<_>>(), ["b1"]);
        rig.ack(&queue, &other).await;
        assert_eq!(state(&rig, &queue).await.2, Some("a1".into()));
        assert_eq!(rig.broker.stats(&queue).await.unwrap().blocked_ordering_keys, 0);

        // The redelivery of an earlier message does not wait for the deferred one.
        rig.modify(&queue, &first[..1], 0).await;
        let again = rig.lease(&queue, &session, 2).await;
        assert_eq!(again.iter().map(text).collect::<Vec<_>>(), ["a1", "a2"]);
        defer(&rig, &queue, &again[1..], HOUR_MS).await;
        assert_eq!(rig.ack(&queue, &again[..1]).await, [Outcome::Done]);
        assert_eq!(state(&rig, &queue).await, (3, 3, None));
        rig.pass(HOUR_MS - 1);
        assert!(rig.pull(&queue, 10).await.is_empty());
        rig.pass(1);
        assert_eq!(rig.texts(&queue, 10).await, ["a2", "a3", "a4"]);
        assert_eq!(state(&rig, &queue).await, (3, 0, Some("a2".into())));
    }
}

pub async fn deferring_forgets_a_lease_that_expired_before_and_ignores_one_that_is_over(rigs: Rigs) {
    for key in ["", "k"] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
        rig.publish_keyed(&[("a", key)]).await;
        let expired = rig.pull(&queue, 1).await;
        rig.pass(11_000);
        let current = rig.pull(&queue, 1).await;
        assert_eq!(current[0].delivery_attempt, 2);
        defer(&rig, &queue, &expired, HOUR_MS).await;
        assert_eq!(state(&rig, &queue).await.1, 0);
        for _ in 0..2 {
            defer(&rig, &queue, &current, 1000).await;
        }
        assert_eq!(state(&rig, &queue).await, (1, 1, None));
        rig.pass(1000);
        assert_eq!(rig.pull(&queue, 10).await.iter().map(|leased| leased.delivery_attempt).collect::<Vec<_>>(), [1]);
    }
}

pub async fn only_waking_offers_every_deferred_message(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let messages: Vec<_> = (0..700).map(|n| ("m", if n == 0 { "k" } else { "" })).collect();
    rig.publish_keyed(&messages).await;
    defer(&rig, &queue, &rig.pull(&queue, 1000).await, 48 * HOUR_MS).await;
    rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
    assert_eq!(state(&rig, &queue).await, (700, 700, None), "another change wakes nothing");

    wake(&rig, QueueConfig { ordered: true, ..rig.config(1) }).await;
    assert_eq!(state(&rig, &queue).await.1, 0);
    let mut count = 0;
    while let leased @ [_, ..] = &rig.pull(&queue, 100).await[..] {
        count += leased.len();
        defer(&rig, &queue, leased, HOUR_MS).await;
    }
    assert_eq!((count, state(&rig, &queue).await), (700, (700, 700, None)));
}

pub async fn times_from_an_outdated_record_are_not_applied(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let outdated = rig.versions[&1];
    rig.publish(&["a"]).await;
    rig.queue(1, |c| c.retention_ms = HOUR_MS).await;
    for (version, scheduled) in [(outdated, 0), (rig.versions[&1], 1)] {
        let deferral = Deferral { token: rig.pull(&queue, 1).await[0].token, until_ms: rig.now_ms() + 1000 };
        rig.broker.defer(&queue, &[deferral], version).await.unwrap();
        assert_eq!(state(&rig, &queue).await.1, scheduled);
    }
}

pub async fn deferred_messages_are_in_snapshots_and_are_purged_and_expire_like_others(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.retention_ms) = (true, 2 * HOUR_MS)).await;
    rig.publish_keyed(&[("a", ""), ("b", "k")]).await;
    defer(&rig, &queue, &rig.pull(&queue, 10).await, HOUR_MS).await;
    rig.snapshot(9, &queue).await;
    rig.pass(1);
    rig.broker.seek(&queue, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
    assert_eq!(state(&rig, &queue).await, (0, 0, None));

    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    defer(&rig, &queue, &rig.pull(&queue, 10).await, 3 * HOUR_MS).await;
    assert_eq!(state(&rig, &queue).await, (2, 2, None));
    rig.pass(2 * HOUR_MS);
    assert_eq!(state(&rig, &queue).await, (0, 0, None));
    rig.pass(2 * HOUR_MS);
    assert!(rig.pull(&queue, 10).await.is_empty());
}

/// Acts as the connector does, with more messages than an engine keeps exact times for.
pub async fn scattered_messages_arrive_once_each_and_none_late(rigs: Rigs) {
    const COUNT: usize = 1500;
    const STEP_MS: u64 = 6 * HOUR_MS;
    let (mut rig, rng) = (rigs.start().await, &mut StdRng::seed_from_u64(1));
    let queue = rig.queue(1, |_| {}).await;
    let times: HashMap<String, u64> =
        (0..COUNT).map(|n| (n.to_string(), rig.now_ms() + rng.random_range(0..20 * STEP_MS))).collect();
    let texts: Vec<String> = (0..COUNT).map(|n| n.to_string()).collect();
    // Many chunks, as from single publishes.
    for part in texts[..1100].chunks(1).chain([&texts[1100..]]) {
        rig.publish(&part.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }
    let mut delivered = Vec::new();
    for _ in 0..=20 {
        while let leased @ [_, ..] = &rig.pull(&queue, 300).await[..] {
            let (due, early): (Vec<_>, Vec<_>) = leased.iter().cloned().partition(|leased| times[&text(leased)] <= rig.now_ms());
            let deferral = |leased: &Leased| Deferral { token: leased.token, until_ms: times[&text(leased)] };
            rig.broker.defer(&queue, &early.iter().map(deferral).collect::<Vec<_>>(), 0).await.unwrap();
            rig.ack(&queue, &due).await;
            delivered.extend(due.iter().map(text));
        }
        let waiting = times.values().filter(|time| **time > rig.now_ms()).count();
        assert_eq!((delivered.len(), state(&rig, &queue).await), (COUNT - waiting, (waiting as u64, waiting as u64, None)));
        let (mut peeked, mut next) = (0, Some(0));
        while let Some(from) = next.filter(|_| waiting > COUNT * 9 / 10) {
            let request = PeekRequest { queue: queue.clone(), from, max_messages: 500, max_bytes: u64::MAX };
            let page = rig.broker.peeked(request).await.unwrap();
            peeked += page.messages.len();
            next = page.next;
            assert!(next.is_some() || peeked == waiting, "{peeked} of {waiting} messages were shown");
        }
        rig.pass(STEP_MS);
    }
    delivered.sort();
    delivered.dedup();
    assert_eq!(delivered.len(), COUNT);
}

pub async fn a_session_at_the_limit_is_woken_by_the_ack_of_another(rigs: Rigs) {
    let mut rig = rigs.for_wakeups().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c"]).await;
    let lease = async |session, max_inflight| {
        rig.broker.leased(Demand { max_inflight, ..lease_request(&queue, session, 10) }).await.unwrap()
    };
    let (holder, waiter) = (Session::new(next_session_id()), rig.session(&queue));
    waiter.woken().await;
    assert!(lease(&holder, 0).await.is_empty());
    let held = lease(&holder, 2).await;
    let mut leased = lease(&waiter, 2).await;
    assert_eq!((held.len(), leased.len()), (2, 0));
    rig.ack(&queue, &held[..1]).await;
    while leased.is_empty() {
        expect("a wake-up", waiter.woken()).await;
        leased = lease(&waiter, 2).await;
    }
    assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["c"]);
}

async fn wake(rig: &Rig, config: QueueConfig) {
    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;
    let update = change(Kind::Subscription, "s1", Expect::Version(version), true, Effect::OpenQueue(config));
    rig.broker.change(update.waking_deferred()).await.unwrap();
}

/// A cutoff at the present that spares the messages whose text starts with a plus sign.
fn cutoff(rig: &Rig, reach: Reach) -> Cutoff {
    Cutoff::new(
        rig.now_ms(),
        reach,
        true,
        |message, (published_ms, _), _| if message.data()[0] == b'+' { u64::MAX } else { published_ms },
    )
}

/// Acknowledges all available messages, and returns their texts sorted.
async fn drain(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    let mut texts = Vec::new();
    while let leased @ [_, ..] = &rig.pull(queue, 700).await[..] {
        rig.ack(queue, leased).await;
        texts.extend(leased.iter().map(text));
    }
    texts.sort();
    texts
}

pub async fn waking_offers_the_deferred_messages_and_leaves_backoffs(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let config = QueueConfig { ordered: true, retry: retry(600_000, 600_000), ..rig.config(1) };
    let queue = rig.queue(1, |c| c.clone_from(&config)).await;
    rig.publish_keyed(&[("a", ""), ("b", "k"), ("c", ""), ("d", "l")]).await;
    let leased = rig.pull(&queue, 4).await;
    defer(&rig, &queue, &leased[..2], HOUR_MS).await;
    rig.modify(&queue, &leased[2..], 0).await;

    wake(&rig, config).await;
    assert_eq!(drain(&rig, &queue).await, ["a", "b"]);

    rig.pass(600_000);
    assert_eq!(drain(&rig, &queue).await, ["c", "d"]);
}

pub async fn a_replay_keeps_the_earlier_messages_that_its_cutoff_spares(rigs: Rigs) {
    for (retain_acked, topic_retention_ms) in [(false, None), (true, None), (false, Some(HOUR_MS))] {
        let mut rig = rigs.with_topic_retention(topic_retention_ms).await;
        let config = QueueConfig { ordered: true, retain_acked, ..rig.config(1) };
        let queue = rig.queue(1, |c| *c = config).await;
        rig.publish(&["acked", "+acked", "+deferred", "leased"]).await;
        let leased = rig.pull(&queue, 4).await;
        rig.ack(&queue, &leased[..2]).await;
        defer(&rig, &queue, &leased[2..3], HOUR_MS).await;
        rig.publish_keyed(&[("ahead", "k"), ("+unread", "k"), ("behind", "k"), ("other", "l")]).await;
        rig.pass(1000);
        rig.publish(&["later"]).await;

        rig.broker.replay(&queue, cutoff(&rig, Reach::Replay { logged_before_ms: u64::MAX }), None).await.unwrap();
        let is_retained = retain_acked || topic_retention_ms.is_some();
        let expected = &["+acked", "+deferred", "+unread", "behind", "later"][usize::from(!is_retained)..];
        assert_eq!(state(&rig, &queue).await.0, expected.len() as u64);
        assert_eq!(drain(&rig, &queue).await, expected);
    }
}

pub async fn expiry_removes_what_its_cutoff_does_not_spare_wherever_it_is(rigs: Rigs) {
    for is_keyed in [false, true] {
        let mut rig = rigs.start().await;
        let config = QueueConfig { ordered: true, retain_acked: true, retry: retry(5000, 5000), ..rig.config(1) };
        let queue = rig.queue(1, |c| *c = config).await;
        let texts = ["acked", "+acked", "failed", "+failed", "leased", "+leased", "woken", "+woken", "unread", "+unread"];
        rig.publish_keyed(&texts.map(|text| (text, if is_keyed { text } else { "" }))).await;
        let leased = rig.pull(&queue, 8).await;
        rig.ack(&queue, &leased[..2]).await;
        rig.modify(&queue, &leased[2..4], 0).await;
        defer(&rig, &queue, &leased[6..], 500).await;
        rig.publish(&["alone"]).await;
        rig.publish(&["next", "+next"]).await;
        rig.pass(1000);
        rig.publish(&["later"]).await;

        let expired = rig.broker.find_expired(&queue, cutoff(&rig, Reach::Held)).await.unwrap();
        for _ in 0..2 {
            rig.broker.discard(&queue, expired.clone()).await.unwrap();
            let stats = rig.broker.stats(&queue).await.unwrap();
            assert_eq!([stats.undelivered_messages, stats.outstanding_messages, stats.delayed_messages], [6, 1, 1]);
        }

        let spared = ["+acked", "+failed", "+leased", "+next", "+unread", "+woken", "later"];
        rig.pass(20_000);
        assert_eq!(drain(&rig, &queue).await, spared[1..]);
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(drain(&rig, &queue).await, spared);
    }
}

pub async fn expiry_does_not_read_a_deferred_key_and_spares_its_later_messages(rigs: Rigs) {
    for length in [1, 20] {
        let mut rig = rigs.start().await;
        let config = QueueConfig { ordered: true, retain_acked: true, ..rig.config(1) };
        let queue = rig.queue(1, |c| *c = config).await;
        rig.publish_keyed(&[("acked", "k")]).await;
        drain(&rig, &queue).await;
        rig.publish_keyed(&vec![("waiting", "k"); length]).await;
        defer(&rig, &queue, &rig.pull(&queue, 20).await, HOUR_MS).await;
        rig.publish_keyed(&[("behind", "k"), ("other", "l")]).await;
        rig.pass(1000);

        let cutoff = Cutoff::new(rig.now_ms(), Reach::Held, true, |message, (published_ms, _), custody| {
            assert_ne!(message.data(), b"waiting");
            assert_eq!(custody.is_unacked(), message.data() != b"acked");
            published_ms
        });
        assert_eq!(rig.broker.find_expired(&queue, cutoff).await.unwrap().len(), 2);
    }
}

pub async fn a_cutoff_reads_only_the_queues_messages_that_its_bounds_leave_open(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(HOUR_MS)).await;
    let config = QueueConfig { ordered: true, retain_acked: true, ..rig.config(1) };
    let queue = rig.queue(1, |c| *c = config).await;
    let start_ms = rig.now_ms();
    for message in [("early", "k"), ("late", "k"), ("behind", "k"), ("open", ""), ("deferred", "")] {
        rig.publish_filtered(&[message, ("rejected", "k")], vec![Target { queue: queue.clone(), filtered: vec![1] }]).await;
        rig.pass(1000);
    }
    let leased = rig.pull(&queue, 5).await;
    rig.ack(&queue, &leased[..4]).await;
    defer(&rig, &queue, &leased[4..], HOUR_MS).await;

    let (reads, read) = mpsc::channel();
    let cutoff = |reach| {
        let reads = reads.clone();
        let cutoff = Cutoff::new(rig.now_ms(), reach, true, move |message, (published_ms, _), _| {
            reads.send(String::from_utf8_lossy(message.data()).into_owned()).unwrap();
            published_ms
        });
        cutoff.with_bounds(move |published_ms, _| match (published_ms - start_ms) / 1000 {
            1 | 4 => u64::MAX..=u64::MAX,
            3 => 0..=u64::MAX,
            _ => 0..=published_ms,
        })
    };

    let scan = Reach::Scan { from_ms: start_ms + 2000 };
    for (reach, expected) in [(Reach::Acked, "open"), (Reach::Unacked, ""), (scan, "behind open deferred")] {
        rig.broker.find_expired(&queue, cutoff(reach)).await.unwrap();
        assert_eq!(read.try_iter().collect::<Vec<_>>().join(" "), expected);
    }

    rig.broker.replay(&queue, cutoff(Reach::Replay { logged_before_ms: 0 }), None).await.unwrap();
    assert_eq!(read.try_iter().collect::<Vec<_>>(), ["open"]);
    assert_eq!(drain(&rig, &queue).await, ["behind", "deferred", "late"]);
}

pub async fn a_lease_takes_a_limited_part_of_each_line(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a", "a"), ("b", "b")].repeat(5)).await;
    defer(&rig, &queue, &rig.pull(&queue, 10).await[..2], 1000).await;
    rig.pass(1000);

    let session = rig.session(&queue);
    for expected in ["aabb", "aabb", "ab"] {
        let demand = Demand { max_per_line: Some(2), ..lease_request(&queue, &session, 10) };
        let mut texts: Vec<_> = rig.broker.leased(demand).await.unwrap().iter().map(text).collect();
        texts.sort();
        assert_eq!(texts.concat(), expected);
    }
}

pub async fn many_keys_with_one_time_all_return(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let keys: Vec<String> = (1000..2500).map(|number| number.to_string()).collect();
    for part in keys.chunks(500) {
        rig.publish_keyed(&part.iter().map(|key| (key.as_str(), key.as_str())).collect::<Vec<_>>()).await;
        defer(&rig, &queue, &rig.pull(&queue, 500).await, HOUR_MS).await;
    }
    assert_eq!(state(&rig, &queue).await, (1500, 1500, None));

    rig.pass(HOUR_MS);
    assert_eq!(state(&rig, &queue).await, (1500, 0, Some("1000".into())));
    assert_eq!(drain(&rig, &queue).await, keys);
}

pub async fn many_deferred_messages_survive_a_replay_and_repeated_waking(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let config = QueueConfig { ordered: true, ..rig.config(1) };
    let queue = rig.queue(1, |c| c.clone_from(&config)).await;
    let texts: Vec<String> = (1000..3000).map(|number| format!("+{number}")).collect();
    for (part, is_keyed) in texts.chunks(250).zip([true, false, false, false].repeat(2)) {
        rig.publish_keyed(
            &part.iter().map(|text| (text.as_str(), if is_keyed { text.as_str() } else { "" })).collect::<Vec<_>>(),
        )
        .await;
    }
    let defer_some = async |count| defer(&rig, &queue, &rig.pull(&queue, count).await, HOUR_MS).await;

    defer_some(1900).await;
    rig.pass(1000);
    rig.broker.replay(&queue, cutoff(&rig, Reach::Replay { logged_before_ms: u64::MAX }), None).await.unwrap();

    for count in [2000, 100] {
        defer_some(count).await;
        wake(&rig, config.clone()).await;
    }
    assert_eq!(state(&rig, &queue).await.1, 0);
    assert_eq!(drain(&rig, &queue).await, texts);
}
