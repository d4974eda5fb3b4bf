//! Checks for stores that return to an earlier state, and for stores that are old. Each engine's tests bring that about.

use super::{Rig, text, tokens};
use crate::broker::{Engine, Leased, Outcome, QueueRef, SeekTarget};

/// Counters that [`deliver_across_a_boundary`] takes past the limits of 32-bit integers.
pub const OLD_COUNTERS: [u64; 2] = [(1 << 31) - 3, (1 << 32) - 3];

/// The state that the store will return to: a plain and an exactly-once queue with one message.
pub async fn before_the_copy<B: Engine>(rig: &mut Rig<B>) -> [QueueRef; 2] {
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |config| config.exactly_once = true).await];
    rig.publish(&["copied"]).await;
    rig.pass(1000);
    queues
}

/// Returns the deliveries that the store will forget.
pub async fn after_the_copy<B: Engine>(rig: &Rig<B>, queues: &[QueueRef; 2]) -> [Vec<Leased>; 2] {
    rig.publish(&["lost", "lost"]).await;
    let lost = [rig.pull(&queues[0], 3).await, rig.pull(&queues[1], 3).await];
    rig.pass(1000);
    lost
}

pub async fn lost_tokens_do_nothing<B: Engine>(rig: &Rig<B>, queues: &[QueueRef; 2], lost: &[Vec<Leased>; 2]) {
    rig.publish(&["leased", "waiting"]).await;
    for (queue, lost) in queues.iter().zip(lost) {
        assert_eq!(rig.texts(queue, 2).await, ["copied", "leased"]);
        rig.modify(queue, lost, 600_000).await;
        rig.modify(queue, lost, 0).await;
        rig.broker.release(queue, &tokens(lost)).await.unwrap();
        rig.ack(queue, &lost[1..]).await;
        assert_eq!(rig.texts(queue, 3).await, ["waiting"]);
    }
    assert_eq!(rig.ack(&queues[1], &lost[1]).await, [Outcome::Invalid; 3]);

    rig.pass(10_050);
    for queue in queues {
        assert_eq!(rig.texts(queue, 3).await, ["copied", "leased", "waiting"]);
    }
}

/// Follows [`lost_tokens_do_nothing`] and another restart.
pub async fn lost_tokens_still_do_nothing<B: Engine>(rig: &Rig<B>, queues: &[QueueRef; 2], lost: &[Vec<Leased>; 2]) {
    for (queue, lost) in queues.iter().zip(lost) {
        rig.ack(queue, &lost[1..]).await;
        assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 3);
    }
}

/// The seek must be the first call after the store has returned.
pub async fn lost_tokens_do_not_undo_a_seek<B: Engine>(rig: &Rig<B>, queues: &[QueueRef; 2], lost: &[Vec<Leased>; 2]) {
    for (queue, lost) in queues.iter().zip(lost) {
        rig.broker.seek(queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(rig.texts(queue, 3).await, ["copied"]);

        rig.ack(queue, lost).await;
        assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 1);
    }
}

/// Takes six messages through redelivery, a snapshot and a seek.
pub async fn deliver_across_a_boundary<B: Engine>(rig: &Rig<B>, queue: &QueueRef) {
    rig.publish(&["0", "1"]).await;
    rig.publish(&["2", "3", "4", "5"]).await;
    let leased = rig.pull(queue, 10).await;
    assert_eq!(leased.iter().map(text).collect::<String>(), "012345");

    rig.ack(queue, &leased[..1]).await;
    rig.ack(queue, &leased[4..5]).await;
    rig.snapshot(9, queue).await;
    rig.modify(queue, &leased[2..4], 0).await;
    assert_eq!(rig.texts(queue, 10).await, ["2", "3"]);

    rig.ack(queue, &leased).await;
    assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 0);
    rig.broker.seek(queue, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 4);
}
