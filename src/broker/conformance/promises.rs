//! One promise of the port a test.

use std::collections::BTreeMap;

use super::*;
use crate::broker::{
    AckOrder, Deferral, Event, Holders, LeaseState, Placement, QueueHolder, Renewal, SeekTarget, UnreadAction, Urgency,
};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            every_queue_gets_every_message_in_order,
            an_expired_lease_is_redelivered_with_the_next_attempt,
            leases_that_run_out_are_counted,
            a_nack_without_policy_is_redelivered_at_once_and_does_not_starve_the_rest,
            backoff_grows_and_holds_only_its_message,
            extensions_move_the_deadline_both_ways,
            a_late_ack_counts_on_an_ordinary_queue_and_not_on_an_exactly_once_queue,
            a_returned_message_comes_again_uncounted,
            the_last_attempt_makes_a_dead_letter,
            exactly_once_delivery_confirms_no_ack_of_a_dead_letter,
            a_nack_may_be_repeated_with_exactly_once_delivery,
            attempts_count_only_under_a_dead_letter_policy,
            a_key_stays_with_its_session_and_in_order,
            a_nack_brings_the_keys_later_messages_back_behind_it,
            a_nack_counts_though_the_message_was_taken_back_meanwhile,
            messages_of_a_key_that_fail_together_all_count,
            exactly_once_delivery_leaves_the_leases_of_a_key_where_one_fails,
            a_dead_letter_frees_its_key,
            a_dead_letter_that_can_not_be_forwarded_comes_back_into_its_key,
            an_expiry_behind_an_earlier_message_does_not_use_the_last_attempt,
            a_late_ack_ends_the_backoff_of_its_key,
            a_superseded_ack_frees_its_key_only_when_the_later_lease_ends,
            a_postponed_removal_revokes_no_later_message_of_its_key,
            keys_stay_with_their_sessions_after_a_seek,
            a_large_publish_reaches_a_new_queue_whole,
            filtered_messages_are_not_backlog,
            held_bytes_count_what_the_holders_keep_about_once,
            a_seek_back_replays_what_is_retained_and_voids_old_leases,
            retention_that_begins_later_brings_nothing_back_from_before,
            a_seek_to_the_future_purges_only_what_is_retained_at_that_moment,
            backoff_ends_when_the_retry_policy_is_removed,
            a_detached_queue_reports_how_long_it_has_been_idle,
            a_snapshot_brings_back_exactly_what_was_unacked_and_came_later,
            deleting_a_snapshot_leaves_the_others_and_the_retained_messages_whole,
            a_seek_to_anothers_snapshot_brings_what_the_filter_lets_pass_and_once,
            what_a_filter_drops_stays_away_however_often_the_topic_is_sought,
            a_topic_retains_what_comes_after_its_retention_begins,
            seeks_at_once_take_turns,
            a_seek_to_anothers_snapshot_keeps_the_order_of_keys,
            what_comes_back_by_the_topics_retention_comes_once,
            what_is_acknowledged_once_retention_is_on_again_is_retained,
            a_snapshot_misses_nothing_that_is_published_meanwhile,
            a_seek_to_the_future_takes_effect_at_one_point_among_concurrent_publishes,
            topic_retention_lets_a_new_queue_look_back,
            messages_beyond_retention_vanish_even_under_lease,
            budgets_and_the_inflight_cap_bound_a_lease,
            transferred_leases_count_against_the_clients_next_session_until_they_end,
            a_transfer_leaves_ordering_keys_blocked,
            only_read_messages_are_found_and_transferred,
            only_leases_that_no_client_has_extended_are_renewed_or_released,
            a_renewal_and_an_extension_keep_their_meaning_at_the_longest_life,
            unread_messages_of_an_ordering_key_return_in_order,
            a_transfer_counts_the_sessions_own_messages_once,
            room_under_the_inflight_cap_goes_to_whoever_waits_for_it,
            purged_messages_that_are_retained_return_with_an_earlier_seek,
            waiting_sessions_are_woken_and_budgets_freed_by_any_caller,
            a_stale_route_is_refused_and_a_closed_queue_is_gone,
            a_deleted_topic_is_reopened_under_its_queues,
            an_update_of_the_topic_makes_its_route_stale,
            attached_queues_are_listed_a_page_at_a_time,
            use_of_a_queue_is_noted_and_looking_at_it_is_not_use,
            what_was_acknowledged_does_not_come_back_once_it_is_retained_no_longer,
            ack_order_tells_which_acks_would_overtake_their_key,
            an_ack_in_order_waits_for_the_earlier_messages_of_its_key,
            late_acks_in_order_are_accepted,
            a_late_ack_in_order_is_ignored_if_its_message_must_follow_another,
            a_message_that_is_always_acknowledged_late_is_no_dead_letter,
            an_ack_in_order_does_not_wait_for_a_returned_dead_letter,
            an_ack_in_order_does_not_wait_after_its_deadline,
        );
    };
}
pub(crate) use tests;

pub async fn every_queue_gets_every_message_in_order(rigs: Rigs) {
    let mut rig = rigs.start().await;
    rig.publish(&["lost"]).await;
    let (a, b) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
    let ids = rig.publish(&["one", "two"]).await;
    assert_eq!(ids[1], ids[0] + 1);
    assert_eq!(rig.texts(&a, 10).await, ["one", "two"]);
    assert_eq!(rig.texts(&b, 1).await, ["one"]);
    assert_eq!(rig.texts(&b, 10).await, ["two"]);
}

pub async fn an_expired_lease_is_redelivered_with_the_next_attempt(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.max_delivery_attempts = Some(5)).await;
    rig.publish(&["m"]).await;
    let first = rig.pull(&queue, 1).await;
    assert_eq!((first[0].token.attempt, first[0].delivery_attempt), (1, 1));
    rig.pass(9_999);
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(51);
    let second = rig.pull(&queue, 1).await;
    assert_eq!((second[0].token.attempt, second[0].delivery_attempt), (2, 2));
}

pub async fn leases_that_run_out_are_counted(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c"]).await;
    let leased = rig.pull(&queue, 3).await;
    rig.modify(&queue, &leased[..1], 0).await;
    let expired = async || rig.broker.stats(&queue).await.unwrap().expired_leases;
    assert_eq!(expired().await, Some(0), "a nack is no expiry");
    rig.pass(10_050);
    assert_eq!(expired().await, Some(2));
    assert_eq!(expired().await, Some(2));
}

pub async fn a_nack_without_policy_is_redelivered_at_once_and_does_not_starve_the_rest(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["bad", "good1", "good2"]).await;
    let mut seen = Vec::new();
    for _ in 0..6 {
        let leased = rig.pull(&queue, 1).await;
        seen.push(text(&leased[0]));
        if seen.last().unwrap() == "bad" {
            rig.modify(&queue, &leased, 0).await;
        } else {
            rig.ack(&queue, &leased).await;
        }
    }
    assert!(seen.contains(&"good1".into()) && seen.contains(&"good2".into()), "{seen:?}");
    assert_eq!(rig.texts(&queue, 1).await, ["bad"]);
}

pub async fn backoff_grows_and_holds_only_its_message(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retry = retry(1000, 3000)).await;
    rig.publish(&["bad", "good"]).await;
    for wait in [1000, 2000, 3000, 3000] {
        let leased = rig.pull(&queue, 1).await;
        assert_eq!(text(&leased[0]), "bad");
        rig.modify(&queue, &leased, 0).await;
        if wait == 1000 {
            let good = rig.pull(&queue, 5).await;
            assert_eq!(good.iter().map(text).collect::<Vec<_>>(), ["good"]);
            rig.ack(&queue, &good).await;
        }
        rig.pass(wait - 1);
        assert!(rig.pull(&queue, 1).await.is_empty(), "{wait}");
        rig.pass(1);
    }
}

pub async fn extensions_move_the_deadline_both_ways(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let leased = rig.pull(&queue, 1).await;
    rig.pass(8_000);
    assert_eq!(rig.modify(&queue, &leased, 30_000).await, [Outcome::Done]);
    rig.pass(29_999);
    assert!(rig.pull(&queue, 1).await.is_empty());
    assert_eq!(rig.modify(&queue, &leased, 10_000).await, [Outcome::Done]);
    rig.pass(10_050);
    assert_eq!(rig.texts(&queue, 1).await, ["m"]);
}

pub async fn a_late_ack_counts_on_an_ordinary_queue_and_not_on_an_exactly_once_queue(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let (plain, strict) = (rig.queue(1, |_| {}).await, rig.queue(2, |c| c.exactly_once = true).await);
    rig.publish(&["m"]).await;
    let (old_plain, old_strict) = (rig.pull(&plain, 1).await, rig.pull(&strict, 1).await);
    rig.pass(10_050);
    let new_strict = rig.pull(&strict, 1).await;
    assert_eq!(rig.ack(&plain, &old_plain).await, [Outcome::Done]);
    assert_eq!(rig.ack(&strict, &old_strict).await, [Outcome::Invalid]);
    assert!(rig.pull(&plain, 1).await.is_empty());
    assert_eq!(rig.ack(&strict, &new_strict).await, [Outcome::Done]);
    assert_eq!(rig.ack(&strict, &new_strict).await, [Outcome::Done], "a repeat");
    assert_eq!(rig.ack(&strict, &old_strict).await, [Outcome::Invalid]);
    assert_eq!(rig.modify(&strict, &new_strict, 10_000).await, [Outcome::Invalid]);
    rig.pass(3_600_000);
    assert!(rig.pull(&plain, 1).await.is_empty() && rig.pull(&strict, 1).await.is_empty());
}

pub async fn a_returned_message_comes_again_uncounted(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.max_delivery_attempts = Some(5)).await;
    rig.publish(&["a", "b"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.broker.release(&queue, &[leased[0].token]).await.unwrap();
    let again = rig.pull(&queue, 2).await;
    assert_eq!((text(&again[0]).as_str(), again[0].delivery_attempt, again.len()), ("a", 1, 1));
}

pub async fn the_last_attempt_makes_a_dead_letter(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.max_delivery_attempts = Some(2)).await;
    let mut events = rig.broker.events();
    rig.publish(&["m"]).await;
    let first = rig.pull(&queue, 1).await;
    rig.modify(&queue, &first, 0).await;
    let second = rig.pull(&queue, 1).await;
    assert_eq!(second[0].delivery_attempt, 2);
    rig.pass(10_050);
    assert!(rig.pull(&queue, 1).await.is_empty());
    while events.recv().await.unwrap() != Event::DeadLetters(queue.clone()) {}
    let hold = Duration::from_secs(30);
    let dead = rig.broker.dead_letters(&queue, 10, hold).await.unwrap();
    assert_eq!((dead.len(), dead[0].attempts), (1, 2));
    assert!(rig.broker.dead_letters(&queue, 10, hold).await.unwrap().is_empty());
    assert_eq!(rig.broker.list_dead_letters(&queue, 10).await.unwrap(), [dead[0].token.sequence]);
    rig.broker.settle_dead_letters(&queue, &[dead[0].token], false).await.unwrap();
    assert!(rig.broker.list_dead_letters(&queue, 10).await.unwrap().is_empty());
    let third = rig.pull(&queue, 1).await;
    assert_eq!(third[0].delivery_attempt, 3);
    rig.modify(&queue, &third, 0).await;
    let dead = rig.broker.dead_letters(&queue, 10, hold).await.unwrap();
    rig.broker.settle_dead_letters(&queue, &[dead[0].token], true).await.unwrap();
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
}

pub async fn exactly_once_delivery_confirms_no_ack_of_a_dead_letter(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig
        .queue(1, |c| {
            c.exactly_once = true;
            c.max_delivery_attempts = Some(2);
        })
        .await;
    rig.publish(&["m"]).await;
    let first = rig.pull(&queue, 1).await;
    rig.modify(&queue, &first, 0).await;
    let second = rig.pull(&queue, 1).await;
    rig.modify(&queue, &second, 0).await;
    let dead = rig.broker.dead_letters(&queue, 10, Duration::from_secs(10)).await.unwrap();
    rig.broker.settle_dead_letters(&queue, &[dead[0].token], true).await.unwrap();
    assert_eq!(rig.ack(&queue, &first).await, [Outcome::Invalid]);
    assert_eq!(rig.ack(&queue, &second).await, [Outcome::Invalid]);
}

pub async fn a_nack_may_be_repeated_with_exactly_once_delivery(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.exactly_once = true).await;
    rig.publish(&["m"]).await;
    let first = rig.pull(&queue, 1).await;
    // A client repeats what was answered with a failure that may pass, though it may have been carried out.
    assert_eq!(rig.modify(&queue, &first, 0).await, [Outcome::Done]);
    assert_eq!(rig.modify(&queue, &first, 0).await, [Outcome::Done]);
    let second = rig.pull(&queue, 1).await;
    assert_eq!(second[0].token.attempt, 2);
    // By now it is as late as any other.
    assert_eq!(rig.modify(&queue, &first, 0).await, [Outcome::Invalid]);
    assert_eq!(rig.modify(&queue, &second, 0).await, [Outcome::Done]);
    assert_eq!(rig.modify(&queue, &first, 0).await, [Outcome::Invalid]);
}

pub async fn attempts_count_only_under_a_dead_letter_policy(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let leased = rig.pull(&queue, 1).await;
    assert_eq!(leased[0].delivery_attempt, 0);
    rig.modify(&queue, &leased, 0).await;
    rig.queue(1, |c| c.max_delivery_attempts = Some(5)).await;
    let leased = rig.pull(&queue, 1).await;
    assert_eq!(leased[0].delivery_attempt, 1);
}

pub async fn a_key_stays_with_its_session_and_in_order(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("j1", "j"), ("free", "")]).await;
    let (a, b) = (rig.session(&queue), rig.session(&queue));
    let first = rig.lease(&queue, &a, 1).await;
    assert_eq!(text(&first[0]), "k1");
    let others = rig.lease(&queue, &b, 10).await;
    assert_eq!(others.iter().map(text).collect::<Vec<_>>(), ["j1", "free"]);
    let more = rig.lease(&queue, &a, 10).await;
    assert_eq!(more.iter().map(text).collect::<Vec<_>>(), ["k2"]);
    rig.ack(&queue, &first).await;
    rig.ack(&queue, &more).await;
    rig.publish_keyed(&[("k3", "k")]).await;
    assert_eq!(rig.lease(&queue, &b, 10).await.iter().map(text).collect::<Vec<_>>(), ["k3"]);
}

pub async fn a_nack_brings_the_keys_later_messages_back_behind_it(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| {
        c.ordered = true;
        c.retry = retry(1000, 1000);
    });
    let queue = queue.await;
    rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("k3", "k"), ("j1", "j")]).await;
    let session = rig.session(&queue);
    let leased = rig.lease(&queue, &session, 10).await;
    assert_eq!(leased.len(), 4);
    rig.ack(&queue, &leased[1..2]).await;
    rig.modify(&queue, &leased[..1], 0).await;
    rig.publish_keyed(&[("k4", "k"), ("j2", "j")]).await;
    let other = rig.session(&queue);
    assert_eq!(rig.lease(&queue, &session, 10).await.iter().map(text).collect::<Vec<_>>(), ["j2"]);
    rig.pass(1000);
    let again = rig.lease(&queue, &other, 10).await;
    assert_eq!(again.iter().map(text).collect::<Vec<_>>(), ["k1", "k3", "k4"]);
    assert_eq!(again.iter().map(|l| l.token.attempt).collect::<Vec<_>>(), [2, 1, 1]);
}

pub async fn a_nack_counts_though_the_message_was_taken_back_meanwhile(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| {
        c.ordered = true;
        c.max_delivery_attempts = Some(5);
    });
    let queue = queue.await;
    rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("k3", "k")]).await;
    let leased = rig.pull(&queue, 10).await;
    for failed in [&leased[..1], &leased[1..2], &leased[1..2]] {
        rig.modify(&queue, failed, 0).await;
    }
    let again = rig.pull(&queue, 10).await;
    assert_eq!(again.iter().map(|l| l.delivery_attempt).collect::<Vec<_>>(), [2, 2, 1]);
    // All in one call.
    rig.modify(&queue, &again, 0).await;
    let again = rig.pull(&queue, 10).await;
    assert_eq!(again.iter().map(|l| l.delivery_attempt).collect::<Vec<_>>(), [3, 3, 2]);
}

pub async fn messages_of_a_key_that_fail_together_all_count(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig
        .queue(1, |c| {
            c.ordered = true;
            c.max_delivery_attempts = Some(2);
        })
        .await;
    rig.publish_keyed(&[("a", "k"), ("b", "k"), ("c", "k")]).await;
    for expected in [3, 3, 0] {
        let leased = rig.pull(&queue, 5).await;
        assert_eq!(leased.len(), expected);
        rig.modify(&queue, &leased, 0).await;
    }
    assert_eq!(rig.broker.stats(&queue).await.unwrap().dead_letters, 3);
}

pub async fn exactly_once_delivery_leaves_the_leases_of_a_key_where_one_fails(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| {
        c.ordered = true;
        c.exactly_once = true;
    });
    let queue = queue.await;
    let (one, other) = (rig.session(&queue), rig.session(&queue));
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    rig.publish_keyed(&[("k3", "k"), ("k4", "k")]).await;
    let held = rig.lease(&queue, &one, 10).await;
    rig.publish_keyed(&[("k5", "k")]).await;
    // Twice in one call is once.
    let twice = [held[0].clone(), held[0].clone()];
    assert_eq!(rig.modify(&queue, &twice, 0).await, [Outcome::Done; 2]);
    let first = rig.lease(&queue, &other, 10).await;
    assert_eq!(first.iter().map(text).collect::<Vec<_>>(), ["k1"]);
    assert!(rig.lease(&queue, &one, 10).await.is_empty(), "the key is with two sessions");
    assert_eq!(rig.ack(&queue, &held[1..3]).await, [Outcome::Done; 2]);
    assert_eq!(rig.modify(&queue, &[held[3].clone(), first[0].clone()], 0).await, [Outcome::Done; 2]);
    let rest = rig.lease(&queue, &other, 10).await;
    assert_eq!(rest.iter().map(text).collect::<Vec<_>>(), ["k1", "k4", "k5"]);
    // One that expires leaves the others too.
    rig.modify(&queue, &rest[1..], 60_000).await;
    rig.pass(20_000);
    assert_eq!(rig.lease(&queue, &one, 10).await.iter().map(text).collect::<Vec<_>>(), ["k1"]);
    assert_eq!(rig.ack(&queue, &rest[1..]).await, [Outcome::Done; 2]);
}

pub async fn a_dead_letter_frees_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| {
        c.ordered = true;
        c.max_delivery_attempts = Some(1);
    });
    let queue = queue.await;
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    let leased = rig.pull(&queue, 1).await;
    rig.modify(&queue, &leased, 0).await;
    assert_eq!(rig.texts(&queue, 5).await, ["k2"]);
}

pub async fn a_dead_letter_that_can_not_be_forwarded_comes_back_into_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(1))).await;
    rig.publish_keyed(&[("k1", "k")]).await;
    let leased = rig.pull(&queue, 1).await;
    rig.modify(&queue, &leased, 0).await;
    let dead = rig.broker.dead_letters(&queue, 10, Duration::from_secs(30)).await.unwrap();
    rig.broker.settle_dead_letters(&queue, &[dead[0].token], false).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["k1"]);
}

pub async fn an_expiry_behind_an_earlier_message_does_not_use_the_last_attempt(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(2))).await;
    let session = rig.session(&queue);
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    let leased = rig.lease(&queue, &session, 10).await;
    rig.modify(&queue, &leased[1..], 0).await;
    assert_eq!(rig.lease(&queue, &session, 10).await[0].delivery_attempt, 2);
    rig.pass(10_050);
    assert_eq!(rig.texts(&queue, 10).await, ["k1", "k2"]);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().dead_letters, 0);
}

pub async fn a_late_ack_ends_the_backoff_of_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.retry) = (true, retry(600_000, 600_000))).await;
    let session = rig.session(&queue);
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    let first = rig.lease(&queue, &session, 1).await;
    rig.pass(10_050);
    assert!(rig.lease(&queue, &session, 10).await.is_empty());
    rig.ack(&queue, &first).await;
    assert_eq!(rig.texts(&queue, 10).await, ["k2"]);
}

pub async fn a_superseded_ack_frees_its_key_only_when_the_later_lease_ends(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let ends = ["ack", "nack", "release", "deferral", "expiry"];
    for (number, (end, max_attempts)) in (1..).zip(ends.into_iter().flat_map(|end| [(end, None), (end, Some(2))])) {
        let queue = rig
            .queue(number, |config| {
                config.ordered = true;
                config.retry = retry(1000, 600_000);
                config.max_delivery_attempts = max_attempts;
            })
            .await;
        rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
        let first = rig.pull(&queue, 1).await;
        rig.pass(12_000);
        let session = rig.session(&queue);
        let second = rig.lease(&queue, &session, 1).await;
        assert_eq!(text(&second[0]), "k1");

        assert_eq!(rig.ack(&queue, &first).await, [Outcome::Done]);
        rig.modify(&queue, &second, 30_000).await;
        rig.pass(20_000);
        assert!(rig.pull(&queue, 10).await.is_empty(), "the key was freed during the second delivery");
        assert_eq!(session.outstanding_messages(), 1);

        let deferral = Deferral { token: second[0].token, until_ms: rig.now_ms() + 600_000 };
        match end {
            "ack" => drop(rig.ack(&queue, &second).await),
            "nack" => drop(rig.modify(&queue, &second, 0).await),
            "release" => rig.broker.release(&queue, &tokens(&second)).await.unwrap(),
            "deferral" => rig.broker.defer(&queue, &[deferral], 0).await.unwrap(),
            _ => rig.pass(10_050),
        }
        assert_eq!(rig.texts(&queue, 10).await, ["k2"], "after the {end}");
        let stats = rig.broker.stats(&queue).await.unwrap();
        assert_eq!(
            (stats.undelivered_messages, stats.dead_letters, session.outstanding_messages()),
            (1, 0, 0),
            "after the {end}"
        );
    }
}

pub async fn a_postponed_removal_revokes_no_later_message_of_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    for (number, end) in (1..).zip(["nack", "release", "expiry"]) {
        let queue = rig
            .queue(number, |config| {
                config.ordered = true;
                config.retry = retry(1000, 600_000);
            })
            .await;
        rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("k3", "k")]).await;
        let first = rig.pull(&queue, 1).await;
        rig.pass(12_000);
        let session = rig.session(&queue);
        let second = rig.lease(&queue, &session, 2).await;
        assert_eq!(second.iter().map(text).collect::<Vec<_>>(), ["k1", "k2"]);

        rig.ack(&queue, &first).await;
        rig.modify(&queue, &second[1..], 60_000).await;
        match end {
            "nack" => drop(rig.modify(&queue, &second[..1], 0).await),
            "release" => rig.broker.release(&queue, &tokens(&second[..1])).await.unwrap(),
            _ => rig.pass(10_050),
        }
        assert!(rig.pull(&queue, 10).await.is_empty(), "the {end} took the key from its session");
        // Reading the statistics also brings the session's node up to date, if another node handled the expiry.
        let backlog = rig.broker.stats(&queue).await.unwrap().undelivered_messages;
        assert_eq!((backlog, session.outstanding_messages()), (2, 1), "after the {end}");

        rig.ack(&queue, &second[1..]).await;
        assert_eq!(rig.texts(&queue, 10).await, ["k3"], "after the {end}");
    }
}

pub async fn keys_stay_with_their_sessions_after_a_seek(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let (one, other) = (rig.session(&queue), rig.session(&queue));
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    assert_eq!(rig.lease(&queue, &one, 1).await.len(), 1);
    assert!(rig.lease(&queue, &other, 10).await.is_empty());
    assert_eq!(rig.lease(&queue, &one, 10).await.iter().map(text).collect::<Vec<_>>(), ["k2"]);
}

pub async fn a_large_publish_reaches_a_new_queue_whole(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let texts: Vec<String> = (0..1000).map(|n| n.to_string()).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    rig.publish(&texts).await;
    let gone = change(Kind::Subscription, "s1", Expect::Version(rig.versions[&1]), false, Effect::CloseQueue(queue));
    rig.change(gone).await.unwrap();
    let queue = rig.queue(2, |_| {}).await;
    rig.publish(&texts[..100]).await;
    assert_eq!(rig.texts(&queue, 1000).await, texts[..100]);
}

pub async fn filtered_messages_are_not_backlog(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    let target = Target { queue: queue.clone(), filtered: vec![0, 2] };
    rig.publish_filtered(&[("no", ""), ("yes", ""), ("no", "")], vec![target]).await;
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 1);
    let leased = rig.pull(&queue, 5).await;
    assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["yes"]);
    rig.ack(&queue, &leased).await;
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["yes"]);
}

pub async fn a_seek_back_replays_what_is_retained_and_voids_old_leases(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let kept = rig.queue(1, |c| c.retain_acked = true).await;
    let bare = rig.queue(2, |_| {}).await;
    rig.publish(&["a"]).await;
    rig.pass(10);
    let at = rig.now_ms();
    rig.publish(&["b", "c"]).await;
    for queue in [&kept, &bare] {
        let leased = rig.pull(queue, 2).await;
        rig.ack(queue, &leased).await;
        let open = rig.pull(queue, 1).await;
        rig.broker.seek(queue, SeekTarget::Time(at), None).await.unwrap();
        rig.ack(queue, &open).await;
    }
    assert_eq!(rig.texts(&kept, 5).await, ["b", "c"]);
    assert_eq!(rig.texts(&bare, 5).await, ["c"]);
}

pub async fn retention_that_begins_later_brings_nothing_back_from_before(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["acked", "open"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.ack(&queue, &leased[..1]).await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    let again = rig.pull(&queue, 5).await;
    assert_eq!(again.iter().map(text).collect::<Vec<_>>(), ["open"]);
    rig.ack(&queue, &again).await;
    // The topic's own.
    rig.retain_by_topic(600_000).await;
    rig.publish(&["later"]).await;
    let new = rig.queue(2, |_| {}).await;
    rig.broker.seek(&new, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(rig.texts(&new, 5).await, ["later"]);
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["open", "later"]);
}

pub async fn a_seek_to_the_future_purges_only_what_is_retained_at_that_moment(rigs: Rigs) {
    for retain_acked in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |c| c.retain_acked = retain_acked).await;
        rig.publish(&["old"]).await;
        rig.broker.seek(&queue, SeekTarget::Time(START_MS + 5000), None).await.unwrap();
        rig.publish(&["early"]).await;
        rig.pass(5000);
        rig.publish(&["late"]).await;
        assert_eq!(rig.texts(&queue, 5).await, ["early", "late"]);
    }
}

pub async fn backoff_ends_when_the_retry_policy_is_removed(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let with_policy = |c: &mut crate::broker::QueueConfig| (c.ordered, c.retry) = (true, retry(600_000, 600_000));
    let queue = rig.queue(1, with_policy).await;
    rig.publish_keyed(&[("keyed", "k"), ("plain", "")]).await;
    rig.modify(&queue, &rig.pull(&queue, 2).await, 0).await;
    rig.queue(1, with_policy).await;
    assert!(rig.pull(&queue, 2).await.is_empty(), "an update that keeps the policy keeps the backoff");
    rig.queue(1, |c| c.ordered = true).await;
    let mut texts = rig.texts(&queue, 2).await;
    texts.sort();
    assert_eq!(texts, ["keyed", "plain"]);
}

pub async fn a_detached_queue_reports_how_long_it_has_been_idle(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let record = rig.broker.list(Kind::Subscription, "", "", 1).await.unwrap().remove(0);
    let detach =
        change(Kind::Subscription, &record.name, Expect::Version(record.version), true, Effect::DetachQueue(queue.clone()));
    rig.change(detach).await.unwrap();
    for _ in 0..2 {
        rig.pass(86_400_000);
        assert!(rig.broker.dead_letters(&queue, 1, Duration::from_secs(20)).await.unwrap().is_empty());
        assert_eq!(rig.broker.stats(&queue).await.unwrap().last_active_ms, START_MS);
    }
}

pub async fn a_snapshot_brings_back_exactly_what_was_unacked_and_came_later(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c"]).await;
    let leased = rig.pull(&queue, 3).await;
    rig.ack(&queue, &leased[1..2]).await;
    rig.snapshot(77, &queue).await;
    rig.ack(&queue, &leased).await;
    let texts: Vec<String> = (0..3000).map(|n| n.to_string()).collect();
    rig.publish(&texts.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let later = rig.pull(&queue, 5000).await;
    assert_eq!(later.len(), 3000);
    rig.ack(&queue, &later).await;
    rig.broker.seek(&queue, SeekTarget::Snapshot(77), None).await.unwrap();
    let back = rig.texts(&queue, 5000).await;
    assert_eq!(back[..2], ["a", "c"]);
    assert_eq!(back[2..], texts);
    assert_eq!(rig.broker.seek(&queue, SeekTarget::Snapshot(78), None).await, Err(EngineError::Gone));
}

/// A queue that takes every other message, and one that takes all.
async fn every_other(rig: &mut Rig, adjust: impl FnOnce(&mut crate::broker::QueueConfig)) -> (QueueRef, QueueRef) {
    let (some, all) = (rig.queue(1, adjust).await, rig.queue(2, |_| {}).await);
    let messages: Vec<(String, &str)> = (0..6).map(|n| (n.to_string(), "k")).collect();
    let messages: Vec<(&str, &str)> = messages.iter().map(|(text, key)| (text.as_str(), *key)).collect();
    rig.publish_filtered(&messages, vec![Target { queue: some.clone(), filtered: vec![1, 3, 5] }]).await;
    (some, all)
}

/// What its filter says.
fn even() -> Option<crate::broker::Filter> {
    Some(Arc::new(|message: &EncodedMessage| message.data()[0].is_multiple_of(2)))
}

pub async fn a_seek_to_anothers_snapshot_brings_what_the_filter_lets_pass_and_once(rigs: Rigs) {
    for retain in [false, true] {
        let mut rig = rigs.start().await;
        let (some, all) = every_other(&mut rig, |c| c.retain_acked = retain).await;
        rig.snapshot(9, &all).await;
        for _ in 0..3 {
            rig.broker.seek(&some, SeekTarget::Snapshot(9), even()).await.unwrap();
            assert_eq!(rig.broker.stats(&some).await.unwrap().undelivered_messages, 3);
        }
        assert_eq!(drain(&rig, &some).await, ["0", "2", "4"]);
        rig.broker.seek(&some, SeekTarget::Time(0), even()).await.unwrap();
        assert_eq!(drain(&rig, &some).await.len(), if retain { 3 } else { 0 });
    }
}

pub async fn what_a_filter_drops_stays_away_however_often_the_topic_is_sought(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(3_600_000)).await;
    rig.publish(&["0", "1", "2", "3"]).await;
    let queue = rig.queue(1, |_| {}).await;
    for _ in 0..3 {
        rig.broker.seek(&queue, SeekTarget::Time(0), even()).await.unwrap();
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 2);
    }
    assert_eq!(drain(&rig, &queue).await, ["0", "2"]);
}

pub async fn a_topic_retains_what_comes_after_its_retention_begins(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let first = rig.queue(1, |_| {}).await;
    // It keeps what follows, but for itself.
    rig.snapshot(9, &first).await;
    rig.publish(&["before"]).await;
    rig.pass(10);
    rig.retain_by_topic(600_000).await;
    rig.publish(&["after"]).await;
    let new = rig.queue(2, |_| {}).await;
    rig.broker.seek(&new, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(drain(&rig, &new).await, ["after"]);
}

pub async fn seeks_at_once_take_turns(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(3_600_000)).await;
    let queue = rig.queue(1, |_| {}).await;
    for n in 0..100 {
        rig.publish(&[&n.to_string()]).await;
    }
    rig.snapshot(9, &queue).await;
    for _ in 0..5 {
        let seeks =
            [SeekTarget::Time(0), SeekTarget::Snapshot(9), SeekTarget::Time(0)].map(|to| rig.broker.seek(&queue, to, None));
        futures::future::try_join_all(seeks).await.unwrap();
        assert_eq!(drain(&rig, &queue).await.len(), 100);
    }
}

pub async fn a_seek_to_anothers_snapshot_keeps_the_order_of_keys(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let (ordered, plain) = (rig.queue(1, |c| c.ordered = true).await, rig.queue(2, |_| {}).await);
    rig.publish_keyed(&["0", "1", "2", "3", "4", "5"].map(|text| (text, "k"))).await;
    rig.snapshot(9, &plain).await;
    drain(&rig, &ordered).await;
    rig.broker.seek(&ordered, SeekTarget::Snapshot(9), None).await.unwrap();
    let leased = rig.pull(&ordered, 3).await;
    rig.modify(&ordered, &leased, 0).await;
    assert_eq!(drain(&rig, &ordered).await, ["0", "1", "2", "3", "4", "5"]);
}

pub async fn what_comes_back_by_the_topics_retention_comes_once(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(3_600_000)).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c", "d"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.ack(&queue, &leased).await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    for _ in 0..2 {
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(drain(&rig, &queue).await, ["a", "b", "c", "d"]);
    }
}

pub async fn what_is_acknowledged_once_retention_is_on_again_is_retained(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    rig.publish(&["acked", "off", "on"]).await;
    let leased = rig.pull(&queue, 3).await;
    rig.ack(&queue, &leased[..1]).await;
    rig.queue(1, |_| {}).await;
    rig.ack(&queue, &leased[1..2]).await;
    rig.queue(1, |c| c.retain_acked = true).await;
    rig.ack(&queue, &leased[2..]).await;
    rig.pass(1000);
    rig.broker.stats(&queue).await.unwrap();
    for _ in 0..2 {
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(drain(&rig, &queue).await, ["on"]);
    }
}

/// Publishes one message after the other while `work` is under way. Answers their texts too.
async fn publish_during<T>(rig: &Rig, name: &str, work: impl Future<Output = T>) -> (T, Vec<String>) {
    let over = std::cell::Cell::new(false);
    let publish = async {
        let mut texts = Vec::new();
        while !over.get() {
            texts.push(format!("{name} {}", texts.len()));
            rig.publish(&[&texts[texts.len() - 1]]).await;
            tokio::task::yield_now().await;
        }
        texts
    };
    let work = async {
        let done = work.await;
        over.set(true);
        done
    };
    tokio::join!(work, publish)
}

/// Acknowledges all there is.
async fn drain(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        let leased = rig.pull(queue, 1000).await;
        if leased.is_empty() {
            return texts;
        }
        texts.extend(leased.iter().map(text));
        assert_eq!(rig.ack(queue, &leased).await, vec![Outcome::Done; leased.len()]);
    }
}

/// Snapshots and seeks while messages are published, of which each begins with `text`.
pub async fn snapshots_miss_nothing(rig: &mut Rig, text: &str) {
    let queue = rig.queue(1, |_| {}).await;
    for round in 0..10 {
        // What a snapshot has of messages that are gone from the queue since.
        let (first, second) = (2 * round, 2 * round + 1);
        let ((), mut sent) = publish_during(rig, &format!("{text} 1"), rig.snapshot(first, &queue)).await;
        assert!(drain(rig, &queue).await == sent);
        rig.broker.seek(&queue, SeekTarget::Snapshot(first), None).await.unwrap();
        // And what becomes of those that are on their way when it is sought.
        let seek = async {
            rig.snapshot(second, &queue).await;
            rig.broker.seek(&queue, SeekTarget::Snapshot(second), None).await.unwrap();
        };
        sent.extend(publish_during(rig, &format!("{text} 2"), seek).await.1);
        let back = drain(rig, &queue).await;
        assert!(back == sent, "{} of {} messages came back in round {round}", back.len(), sent.len());
    }
}

pub async fn deleting_a_snapshot_leaves_the_others_and_the_retained_messages_whole(rigs: Rigs) {
    for retention_ms in [None, Some(600_000)] {
        let mut rig = rigs.with_topic_retention(retention_ms).await;
        let queue = rig.queue(1, |config| config.ordered = true).await;
        rig.publish_keyed(&[("0", "key")]).await;
        for snapshot in 1..=4 {
            rig.snapshot(snapshot, &queue).await;
            rig.ack(&queue, &rig.pull(&queue, 10).await).await;
            rig.publish_keyed(&[(&snapshot.to_string(), "key")]).await;
        }

        rig.delete_snapshot(3).await;
        rig.delete_snapshot(1).await;

        rig.broker.seek(&queue, SeekTarget::Snapshot(4), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 10).await, ["3", "4"]);
        rig.broker.seek(&queue, SeekTarget::Snapshot(2), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 10).await, ["1", "2", "3", "4"]);

        if retention_ms.is_some() {
            let other = rig.queue(2, |_| {}).await;
            rig.broker.seek(&other, SeekTarget::Time(0), None).await.unwrap();
            assert_eq!(rig.texts(&other, 10).await, ["0", "1", "2", "3", "4"]);
        }
    }
}

pub async fn a_snapshot_misses_nothing_that_is_published_meanwhile(rigs: Rigs) {
    snapshots_miss_nothing(&mut rigs.start().await, "").await;
}

pub async fn a_seek_to_the_future_takes_effect_at_one_point_among_concurrent_publishes(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(3_600_000)).await;
    for n in 1..=10 {
        let queue = rig.queue(n, |_| {}).await;
        rig.publish(&["before"]).await;
        let (sought, during) =
            publish_during(&rig, "during", rig.broker.seek(&queue, SeekTarget::Time(START_MS + 5000), None)).await;
        sought.unwrap();
        rig.publish(&["after"]).await;
        let mut delivered = drain(&rig, &queue).await;
        assert_eq!(delivered.pop().as_deref(), Some("after"));
        assert!(during.ends_with(&delivered), "{delivered:?} of {during:?}");
    }
}

pub async fn topic_retention_lets_a_new_queue_look_back(rigs: Rigs) {
    let mut rig = rigs.with_topic_retention(Some(3_600_000)).await;
    rig.publish(&["a", "b"]).await;
    let queue = rig.queue(1, |_| {}).await;
    assert!(rig.pull(&queue, 5).await.is_empty());
    rig.broker.seek(&queue, SeekTarget::Time(START_MS), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["a", "b"]);
}

pub async fn messages_beyond_retention_vanish_even_under_lease(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retention_ms = 600_000).await;
    rig.publish(&["a", "b"]).await;
    let session = rig.session(&queue);
    assert_eq!(rig.lease(&queue, &session, 1).await.len(), 1);
    rig.pass(600_001);
    assert!(rig.pull(&queue, 5).await.is_empty());
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
    assert_eq!(session.outstanding_messages(), 0);
}

pub async fn budgets_and_the_inflight_cap_bound_a_lease(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["aaaaaaaaaa", "b", "c", "d"]).await;
    let session = rig.session(&queue);
    let request = Demand { max_bytes: 1, max_inflight: 3, ..crate::broker::conformance::lease_request(&queue, &session, 10) };
    assert_eq!(rig.broker.leased(request.clone()).await.unwrap().len(), 1);
    let request = Demand { max_bytes: u64::MAX, ..request };
    assert_eq!(rig.broker.leased(request.clone()).await.unwrap().len(), 2);
    assert!(rig.broker.leased(request).await.unwrap().is_empty());
    assert_eq!(session.outstanding_messages(), 3);
}

pub async fn transferred_leases_count_against_the_clients_next_session_until_they_end(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |config| config.exactly_once = true).await;
    rig.publish(&["a", &"b".repeat(5000), "c", "d", "other"]).await;
    let (first, _) = rig.client_session(&queue, "worker").await;
    let mut leased = rig.lease(&queue, &first, 3).await;
    rig.modify(&queue, &leased, 10_000).await;
    let (stranger, found) = rig.client_session(&queue, "stranger").await;
    assert!(found.is_empty());
    rig.broker.detach(&queue, &first);

    let (second, found) = rig.client_session(&queue, "worker").await;
    assert_eq!(found, [first.id]);
    assert!(rig.broker.transfer_leases(&queue, first.id, &second).await.unwrap());
    assert_eq!(second.outstanding_messages(), 3);
    leased.extend(rig.lease(&queue, &second, 1).await);
    rig.modify(&queue, &leased[3..], 10_000).await;
    rig.lease(&queue, &stranger, 1).await;
    rig.broker.detach(&queue, &second);

    let (third, found) = rig.client_session(&queue, "worker").await;
    assert_eq!(found, [second.id]);
    assert!(!rig.broker.transfer_leases(&queue, first.id, &third).await.unwrap());
    assert!(rig.broker.transfer_leases(&queue, second.id, &third).await.unwrap());
    assert_eq!(third.outstanding_messages(), 4);
    assert!((5000..5500).contains(&third.outstanding_bytes()));

    assert_eq!(rig.ack(&queue, &leased[1..2]).await, [Outcome::Done]);
    assert!(third.outstanding_messages() == 3 && third.outstanding_bytes() < 500);
    assert_eq!(rig.modify(&queue, &leased[..1], 0).await, [Outcome::Done]);
    assert_eq!(rig.modify(&queue, &leased[2..3], 60_000).await, [Outcome::Done]);
    assert_eq!(third.outstanding_messages(), 2);

    rig.pass(10_050);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().outstanding_messages, 1);
    assert_eq!(third.outstanding_messages(), 1);
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(rig.broker.stats(&queue).await.unwrap().outstanding_messages, 0);
    assert_eq!((third.outstanding_messages(), third.outstanding_bytes()), (0, 0));
}

pub async fn a_transfer_counts_the_sessions_own_messages_once(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c"]).await;
    let (first, _) = rig.client_session(&queue, "worker").await;
    let mut leased = rig.lease(&queue, &first, 1).await;
    rig.modify(&queue, &leased, 10_000).await;
    let (second, _) = rig.client_session(&queue, "worker").await;
    leased.extend(rig.lease(&queue, &second, 2).await);
    rig.broker.detach(&queue, &first);

    for has_moved in [true, false] {
        assert_eq!(rig.broker.transfer_leases(&queue, first.id, &second).await.unwrap(), has_moved);
        assert_eq!(second.outstanding_messages(), 3);
    }

    rig.ack(&queue, &leased).await;
    assert_eq!((second.outstanding_messages(), second.outstanding_bytes()), (0, 0));
}

pub async fn only_read_messages_are_found_and_transferred(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["read", "unread", "untagged"]).await;
    let (first, _) = rig.client_session(&queue, "worker").await;
    let untagged = rig.session(&queue);
    let leased = [rig.lease(&queue, &first, 2).await, rig.lease(&queue, &untagged, 1).await].concat();
    let holders = async |session| rig.broker.join_client(&queue, session, Duration::from_secs(60)).await.unwrap();

    let (second, found) = rig.client_session(&queue, "worker").await;
    assert!(found.is_empty() && holders(&first).await.is_empty() && holders(&untagged).await.is_empty());

    rig.modify(&queue, &[leased[0].clone(), leased[2].clone()], 60_000).await;
    assert_eq!(
        [holders(&first).await, holders(&second).await, holders(&untagged).await],
        [[first.id], [first.id], [untagged.id]]
    );

    rig.broker.detach(&queue, &first);
    assert!(rig.broker.transfer_leases(&queue, first.id, &second).await.unwrap());
    assert_eq!(second.outstanding_messages(), 1);
    assert_eq!(holders(&first).await, [second.id]);
}

/// The client may not have received what its closed stream was given.
pub async fn a_transfer_leaves_ordering_keys_blocked(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |config| config.ordered = true).await;
    rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
    let (first, _) = rig.client_session(&queue, "worker").await;
    let leased = rig.lease(&queue, &first, 1).await;
    rig.modify(&queue, &leased, 10_000).await;
    rig.broker.detach(&queue, &first);

    let (second, _) = rig.client_session(&queue, "worker").await;
    assert!(rig.broker.transfer_leases(&queue, first.id, &second).await.unwrap());
    assert!(rig.lease(&queue, &second, 10).await.is_empty());

    rig.ack(&queue, &leased).await;
    assert_eq!(rig.lease(&queue, &second, 10).await.iter().map(text).collect::<Vec<_>>(), ["k2"]);
}

async fn change_unread(rig: &Rig, queue: &QueueRef, leased: &[Leased], action: UnreadAction) -> Vec<LeaseState> {
    let tokens: Vec<_> = leased.iter().map(|leased| leased.token).collect();
    rig.broker.change_unread(queue, &tokens, action).await.unwrap()
}

pub async fn only_leases_that_no_client_has_extended_are_renewed_or_released(rigs: Rigs) {
    use LeaseState::{Ended, Read, Unread};
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |config| config.max_delivery_attempts = Some(5)).await;
    rig.publish(&["acked", "read", "read later", "unread"]).await;
    let session = rig.session(&queue);
    let leased = rig.lease(&queue, &session, 4).await;

    // This extension leaves the deadline where it was.
    rig.ack(&queue, &leased[..1]).await;
    rig.modify(&queue, &leased[1..2], 10_000).await;
    assert_eq!(change_unread(&rig, &queue, &leased, UnreadAction::Inspect).await, [Ended, Read, Unread, Unread]);

    let renew = UnreadAction::Renew(Renewal { deadline_ms: 10_000, max_life_ms: 0 });
    rig.pass(7300);
    assert_eq!(change_unread(&rig, &queue, &leased, renew).await, [Ended, Read, Unread, Unread]);
    rig.pass(9900);
    assert_eq!(change_unread(&rig, &queue, &leased, renew).await, [Ended, Ended, Unread, Unread]);

    rig.modify(&queue, &leased[2..3], 10_000).await;
    assert_eq!(change_unread(&rig, &queue, &leased, UnreadAction::Release).await, [Ended, Ended, Read, Unread]);
    assert_eq!(session.outstanding_messages(), 1);

    let again = rig.pull(&queue, 10).await;
    let attempts = BTreeMap::from_iter(again.iter().map(|leased| (text(leased), leased.delivery_attempt)));
    assert_eq!(attempts, BTreeMap::from([("read".into(), 2), ("unread".into(), 1)]));
    assert_eq!(change_unread(&rig, &queue, &leased[3..], UnreadAction::Release).await, [Ended]);
}

pub async fn a_renewal_and_an_extension_keep_their_meaning_at_the_longest_life(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["read", "unread"]).await;
    let leased = rig.pull(&queue, 2).await;

    let (deadline_ms, max_life_ms) = (60_000, 20_000);
    let extension =
        DeadlineChange { token: leased[0].token, deadline_ms, max_life_ms, backoff: Backoff::Policy, order: AckOrder::Any };
    rig.broker.modify_deadlines(&queue, &[extension], Urgency::Now).await.unwrap();
    change_unread(&rig, &queue, &leased, UnreadAction::Renew(Renewal { deadline_ms, max_life_ms })).await;

    rig.pass(19_900);
    assert_eq!(change_unread(&rig, &queue, &leased, UnreadAction::Inspect).await, [LeaseState::Read, LeaseState::Unread]);
    rig.pass(200);
    assert_eq!(change_unread(&rig, &queue, &leased, UnreadAction::Inspect).await, [LeaseState::Ended; 2]);
}

pub async fn unread_messages_of_an_ordering_key_return_in_order(rigs: Rigs) {
    for exactly_once in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |config| (config.ordered, config.exactly_once) = (true, exactly_once)).await;
        rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("k3", "k")]).await;
        let session = rig.session(&queue);
        let mut leased = rig.lease(&queue, &session, 3).await;
        rig.modify(&queue, &leased[..1], 60_000).await;
        rig.broker.detach(&queue, &session);

        leased.reverse();
        change_unread(&rig, &queue, &leased, UnreadAction::Release).await;
        assert!(rig.pull(&queue, 10).await.is_empty());

        rig.ack(&queue, &leased[2..]).await;
        assert_eq!(rig.texts(&queue, 10).await, ["k2", "k3"]);
    }
}

pub async fn room_under_the_inflight_cap_goes_to_whoever_waits_for_it(rigs: Rigs) {
    let mut rig = rigs.for_wakeups().await;
    let queue = rig.queue(1, |c| c.retry = retry(60_000, 60_000)).await;
    rig.publish(&["a", "b", "c", "d"]).await;
    let (one, other) = (rig.session(&queue), rig.session(&queue));
    let capped = |session| Demand { max_inflight: 2, ..crate::broker::conformance::lease_request(&queue, session, 10) };
    let leased = rig.broker.leased(capped(&one)).await.unwrap();
    assert_eq!(leased.len(), 2);
    other.woken().await;
    assert!(rig.broker.leased(capped(&other)).await.unwrap().is_empty());
    // By an ack, and by an expiry into a long backoff.
    rig.ack(&queue, &leased[..1]).await;
    expect("a wakeup after the ack", other.woken()).await;
    assert_eq!(rig.broker.leased(capped(&other)).await.unwrap().len(), 1);
    assert!(rig.broker.leased(capped(&other)).await.unwrap().is_empty());
    rig.pass(10_050);
    rig.broker.stats(&queue).await.unwrap();
    expect("a wakeup after the expiry", other.woken()).await;
}

pub async fn purged_messages_that_are_retained_return_with_an_earlier_seek(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    let begun = rig.now_ms();
    rig.publish(&["purged"]).await;
    rig.broker.seek(&queue, SeekTarget::Time(begun + 5_000), None).await.unwrap();
    rig.publish(&["after"]).await;
    assert_eq!(rig.texts(&queue, 5).await, ["after"]);
    rig.broker.seek(&queue, SeekTarget::Time(begun), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["purged", "after"]);
}

pub async fn waiting_sessions_are_woken_and_budgets_freed_by_any_caller(rigs: Rigs) {
    let mut rig = rigs.for_wakeups().await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    session.woken().await;
    assert!(rig.lease(&queue, &session, 5).await.is_empty());
    rig.publish(&["a"]).await;
    expect("a wakeup after the publish", session.woken()).await;
    let leased = rig.lease(&queue, &session, 5).await;
    assert_eq!(session.outstanding_messages(), 1);
    rig.ack(&queue, &leased).await;
    assert_eq!(session.outstanding_messages(), 0);
    expect("a wakeup after the ack", session.woken()).await;
}

pub async fn a_stale_route_is_refused_and_a_closed_queue_is_gone(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let version = rig.broker.route(&rig.topic).await.unwrap().version;
    let queue = rig.queue(1, |_| {}).await;
    let append = Append::new(rig.topic.clone(), vec![EncodedMessage::encode(b"x", [], "")], Vec::new(), version);
    assert_eq!(rig.broker.append(append).await, Err(EngineError::Stale));
    let record = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap();
    let close = change(Kind::Subscription, "s1", Expect::Version(record.version), false, Effect::CloseQueue(queue.clone()));
    rig.change(close).await.unwrap();
    assert_eq!(rig.broker.stats(&queue).await, Err(EngineError::Gone));
    assert_eq!(rig.broker.get(Kind::Subscription, "s1").await.unwrap(), None);
}

pub async fn a_deleted_topic_is_reopened_under_its_queues(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let kept = rig.queue(1, |config| config.ordered = true).await;
    let detached = rig.queue(2, |_| {}).await;
    let detach = change(Kind::Subscription, "s2", Expect::Version(rig.versions[&2]), true, Effect::DetachQueue(detached));
    rig.change(detach).await.unwrap();
    let mut last_id = rig.publish(&["leased", "waiting"]).await[1];
    let leased = rig.pull(&kept, 1).await;

    // A snapshot keeps the closed log of the second round.
    for text in ["first", "second"] {
        rig.delete(Kind::Topic, "topic", Effect::CloseTopic(rig.topic.clone())).await;
        if text == "second" {
            rig.snapshot(1, &kept).await;
        }
        let effect = Effect::OpenTopic(TopicConfig { topic: rig.topic.clone(), retention_ms: None });
        rig.broker.change(change(Kind::Topic, "topic", Expect::Absent, true, effect).placed(Placement::Former)).await.unwrap();

        let route = rig.broker.route(&rig.topic).await.unwrap();
        assert_eq!(route.subscriptions.iter().map(|attached| attached.incarnation).collect::<Vec<_>>(), [1]);
        let id = rig.publish(&[text]).await[0];
        assert!(id > std::mem::replace(&mut last_id, id));
    }

    assert_eq!(rig.ack(&kept, &leased).await, [Outcome::Done]);
    let rest = rig.pull(&kept, 10).await;
    assert_eq!(rest.iter().map(text).collect::<Vec<_>>(), ["waiting", "first", "second"]);
    rig.ack(&kept, &rest).await;

    rig.broker.seek(&kept, SeekTarget::Snapshot(1), None).await.unwrap();
    assert_eq!(rig.texts(&kept, 10).await, ["leased", "waiting", "first", "second"]);
}

pub async fn an_update_of_the_topic_makes_its_route_stale(rigs: Rigs) {
    let rig = rigs.start().await;
    let route_version = rig.broker.route(&rig.topic).await.unwrap().version;
    let messages = vec![EncodedMessage::encode(b"x", [], "")];
    let append = Append::new(rig.topic.clone(), messages, Vec::new(), route_version);

    rig.retain_by_topic(600_000).await;

    assert_eq!(rig.broker.append(append).await, Err(EngineError::Stale));
}

pub async fn attached_queues_are_listed_a_page_at_a_time(rigs: Rigs) {
    let mut rig = rigs.start().await;
    for number in [3, 1, 20, 2] {
        rig.queue(number, |_| {}).await;
    }

    for (after, expected) in [("", &["s1", "s2"][..]), ("s1", &["s2", "s20"]), ("s25", &["s3"]), ("s3", &[])] {
        assert_eq!(rig.broker.list_attached(&rig.topic, after, 2).await.unwrap(), expected, "after '{after}'");
    }

    let mut missing = rig.topic.clone();
    missing.incarnation += 1;
    assert_eq!(rig.broker.list_attached(&missing, "", 2).await, Err(EngineError::Gone));
}

pub async fn use_of_a_queue_is_noted_and_looking_at_it_is_not_use(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let active = async |rig: &Rig| rig.broker.stats(&queue).await.unwrap().last_active_ms - START_MS;
    rig.pass(1000);
    assert_eq!(active(&rig).await, 0);
    rig.pull(&queue, 1).await;
    assert_eq!(active(&rig).await, 1000);
    let session = rig.session(&queue);
    rig.pass(1000);
    assert_eq!(active(&rig).await, 2000);
    rig.broker.detach(&queue, &session);
    rig.pass(1000);
    assert_eq!(active(&rig).await, 2000);
    rig.broker.touch(&queue).await.unwrap();
    assert_eq!(active(&rig).await, 3000);
}

pub async fn what_was_acknowledged_does_not_come_back_once_it_is_retained_no_longer(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.retain_acked = true).await;
    rig.publish(&["a", "b", "c"]).await;
    // More publishes than are looked at in one go.
    for n in 0..1100 {
        rig.publish(&[&format!("m{n}")]).await;
    }
    let leased = rig.pull(&queue, 2000).await;
    assert_eq!(leased.len(), 1103);
    let (kept, rest): (Vec<_>, Vec<_>) = leased.into_iter().partition(|l| ["b", "m500", "m1099"].contains(&text(l).as_str()));
    rig.ack(&queue, &rest).await;
    rig.broker.seek(&queue, SeekTarget::Time(1), None).await.unwrap();
    let leased = rig.pull(&queue, 2000).await;
    assert_eq!(leased.len(), 1103);
    let rest: Vec<_> = leased.into_iter().filter(|l| !kept.iter().any(|k| text(k) == text(l))).collect();
    rig.ack(&queue, &rest).await;

    rig.queue(1, |c| c.retain_acked = false).await;
    rig.broker.seek(&queue, SeekTarget::Time(1), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 2000).await, ["b", "m500", "m1099"]);
}

pub async fn held_bytes_count_what_the_holders_keep_about_once(rigs: Rigs) {
    const BYTES: u64 = 70_000;
    let mut rig = rigs.start().await;
    let retaining = rig.queue(1, |c| c.retain_acked = true).await;
    let mut backlogs = Vec::new();
    for n in 2..5 {
        backlogs.push(rig.queue(n, |_| {}).await);
    }
    let publish = async |count: usize| {
        for _ in 0..count {
            rig.publish(&[&"x".repeat(BYTES as usize)]).await;
        }
    };

    publish(3).await;
    rig.ack(&retaining, &rig.pull(&retaining, 3).await).await;
    rig.snapshot(8, &retaining).await;
    rig.snapshot(9, &backlogs[0]).await;
    publish(2).await;
    rig.retain_by_topic(600_000).await;
    publish(1).await;

    let messages = async |retention_ms: Option<u64>, snapshots: &[u64], queues: &[QueueRef]| {
        let mut holders = Holders { retention_ms, snapshots: snapshots.to_vec(), ..Holders::none(rig.topic.clone()) };
        for queue in queues {
            let backlog_bytes = rig.broker.stats(queue).await.unwrap().backlog_bytes;
            let retains_acked = *queue == retaining;
            holders.queues.push(QueueHolder { queue: queue.clone(), filter: String::new(), backlog_bytes, retains_acked });
        }
        rig.broker.held_bytes(&holders).await.unwrap() / BYTES
    };

    assert_eq!(messages(None, &[], &[]).await, 0);
    assert_eq!(messages(None, &[], &backlogs).await, 6);
    assert_eq!(messages(None, &[], std::slice::from_ref(&retaining)).await, 6);
    assert_eq!(messages(None, &[8], &[]).await, 3);
    assert_eq!(messages(None, &[9], &[]).await, 6);
    assert_eq!(messages(Some(600_000), &[9], &backlogs).await, 6);
    // Redis does not tell the messages that it has logged for a snapshot from the retained ones.
    assert!((1..=3).contains(&messages(Some(600_000), &[], &[]).await));
}

pub async fn ack_order_tells_which_acks_would_overtake_their_key(rigs: Rigs) {
    use Outcome::{Done, Invalid, Retry};
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("b1", "b")]).await;
    rig.publish_keyed(&[("a3", "a"), ("plain", "")]).await;
    let leased = rig.pull(&queue, 5).await;
    let order = async |indexes: &[usize]| {
        let tokens: Vec<_> = indexes.iter().map(|&at| leased[at].token).collect();
        rig.broker.ack_order(&queue, &tokens).await.unwrap()
    };
    assert_eq!(order(&[1, 2, 3, 4]).await, [Retry, Done, Retry, Done]);
    assert_eq!(order(&[0, 3]).await, [Done, Retry]);
    assert_eq!(order(&[3, 1, 0]).await, [Done; 3]);
    rig.modify(&queue, &leased[1..2], 0).await;
    assert_eq!(order(&[0, 1, 3]).await, [Done, Invalid, Invalid]);
}

async fn ack_in_order(rig: &Rig, queue: &QueueRef, leased: &[Leased], indexes: &[usize]) -> Vec<Outcome> {
    let tokens: Vec<_> = indexes.iter().map(|&at| leased[at].token).collect();
    rig.broker.acknowledge(queue, &tokens, AckOrder::ByKey, Urgency::Now).await.unwrap()
}

/// Ends the leases at one moment, so that none revokes another.
async fn expire_together(rig: &Rig, queue: &QueueRef, leased: &[Leased]) {
    rig.modify(queue, leased, 1000).await;
    rig.pass(2000);
}

pub async fn an_ack_in_order_waits_for_the_earlier_messages_of_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("b1", "b")]).await;
    rig.publish_keyed(&[("a3", "a"), ("plain", ""), ("a4", "a"), ("a5", "a")]).await;
    let leased = rig.pull(&queue, 7).await;

    for (indexes, backlog) in [(&[1, 2, 3, 4][..], 5), (&[3, 0], 2), (&[6, 3, 1, 0], 2)] {
        ack_in_order(&rig, &queue, &leased, indexes).await;
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, backlog);
    }

    rig.modify(&queue, &leased[5..6], 0).await;
    assert_eq!(ack_in_order(&rig, &queue, &leased, &[6]).await, [Outcome::Done]);
    assert_eq!(rig.texts(&queue, 7).await, ["a4", "a5"]);
}

pub async fn late_acks_in_order_are_accepted(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("a3", "a"), ("a4", "a"), ("a5", "a"), ("a6", "a")]).await;
    let first = rig.pull(&queue, 5).await;
    expire_together(&rig, &queue, &first).await;
    ack_in_order(&rig, &queue, &first, &[0]).await;
    ack_in_order(&rig, &queue, &first, &[2, 1]).await;

    // These two are outstanding again when their acks arrive.
    let second = rig.pull(&queue, 2).await;
    assert_eq!(tokens(&second)[0].sequence, first[3].token.sequence);
    ack_in_order(&rig, &queue, &first, &[3]).await;
    ack_in_order(&rig, &queue, &first, &[4]).await;
    expire_together(&rig, &queue, &second).await;
    assert_eq!(rig.texts(&queue, 6).await, ["a6"]);
}

pub async fn a_late_ack_in_order_is_ignored_if_its_message_must_follow_another(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("a3", "a")]).await;
    let first = rig.pull(&queue, 3).await;
    expire_together(&rig, &queue, &first).await;

    // The earlier message is unacknowledged, and then it has been delivered last.
    ack_in_order(&rig, &queue, &first, &[1, 2]).await;
    let second = rig.pull(&queue, 1).await;
    ack_in_order(&rig, &queue, &second, &[0]).await;
    ack_in_order(&rig, &queue, &first, &[0, 1, 2]).await;
    let third = rig.pull(&queue, 3).await;
    assert_eq!(third.len(), 2);

    // A delivery that a nack has revoked does not stand for the next one.
    rig.modify(&queue, &third[..1], 0).await;
    let fourth = rig.pull(&queue, 3).await;
    ack_in_order(&rig, &queue, &fourth, &[0]).await;
    ack_in_order(&rig, &queue, &third, &[1]).await;
    rig.modify(&queue, &fourth[1..], 0).await;
    assert_eq!(rig.texts(&queue, 3).await, ["a3"]);
}

pub async fn a_message_that_is_always_acknowledged_late_is_no_dead_letter(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
    rig.publish_keyed(&[("bad", "a"), ("good", "a")]).await;

    for attempt in 1..=5 {
        let leased = rig.pull(&queue, 2).await;
        assert_eq!(leased.len(), 2, "attempt {attempt}");
        expire_together(&rig, &queue, &leased).await;
        ack_in_order(&rig, &queue, &leased, &[1]).await;
    }
    let stats = rig.broker.stats(&queue).await.unwrap();
    assert_eq!((stats.undelivered_messages, stats.dead_letters), (1, 1));
}

pub async fn an_ack_in_order_does_not_wait_for_a_returned_dead_letter(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(2))).await;
    rig.publish_keyed(&[("bad", "a"), ("good", "a")]).await;
    rig.modify(&queue, &rig.pull(&queue, 2).await[..1], 0).await;
    let leased = rig.pull(&queue, 2).await;
    rig.modify(&queue, &leased[..1], 0).await;

    let dead = rig.broker.dead_letters(&queue, 10, Duration::from_secs(10)).await.unwrap();
    rig.broker.settle_dead_letters(&queue, &[dead[0].token], false).await.unwrap();
    assert_eq!(ack_in_order(&rig, &queue, &leased, &[1]).await, [Outcome::Done]);
    assert_eq!(rig.texts(&queue, 2).await, ["bad"]);
}

pub async fn an_ack_in_order_does_not_wait_after_its_deadline(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a")]).await;
    let leased = rig.pull(&queue, 2).await;

    // The engine has not noticed the expiry yet, or has rounded the deadline up.
    rig.modify(&queue, &leased[1..], 1010).await;
    rig.pass(1020);
    rig.modify(&queue, &leased[..1], 0).await;
    assert_eq!(ack_in_order(&rig, &queue, &leased, &[1]).await, [Outcome::Done]);
    rig.pass(100);
    assert_eq!(rig.texts(&queue, 2).await, ["a1", "a2"]);
}
