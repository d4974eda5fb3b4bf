//! Busy ordering keys and the other keys on the same stream.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::*;
use crate::broker::{Leased, QueueRef, Session, conformance::Shorthand};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            a_hot_key_does_not_delay_the_others,
            four_hot_keys_do_not_delay_the_others,
            a_stalled_key_takes_most_of_the_window_and_leaves_room_for_others,
            a_new_key_is_served_although_more_hot_keys_wait_than_the_window_holds,
            one_pull_finds_a_free_key_behind_the_backlog_of_a_held_one,
            waiting_consumers_do_not_split_the_batch_of_one_key,
            a_lease_can_take_one_message_of_each_key,
            a_lease_can_take_a_run_of_each_key,
        );
    };
}
pub(crate) use tests;

const WINDOW: u64 = 40;
/// The time to process one message.
const TICK_MS: u64 = 40;

/// A client that, like Google's, processes one message per key at a time.
struct Consumer {
    queue: QueueRef,
    session: std::sync::Arc<Session>,
    held: BTreeMap<String, VecDeque<Leased>>,
}

impl Consumer {
    fn new(rig: &Rig, queue: &QueueRef) -> Self {
        let session = rig.session(queue);
        Self { queue: queue.clone(), session, held: BTreeMap::new() }
    }

    async fn fill(&mut self, rig: &Rig) {
        while let room @ 1.. = WINDOW - self.session.outstanding_messages() {
            let leased = rig.lease_shared(&self.queue, &self.session, room as usize, Some(WINDOW)).await;
            if leased.is_empty() {
                return;
            }
            for leased in leased {
                let key = crate::model::EncodedMessage::scan(leased.message.clone()).unwrap().ordering_key().to_owned();
                self.held.entry(key).or_default().push_back(leased);
            }
        }
    }

    fn next_of_each_key(&mut self) -> Vec<(String, Leased)> {
        self.held.retain(|_, messages| !messages.is_empty());
        self.held.iter_mut().map(|(key, messages)| (key.clone(), messages.pop_front().unwrap())).collect()
    }
}

/// For ten seconds, each hot key gets 300 messages per second and other keys 400 in all, of which 0.1% always fail.
async fn other_keys_flow_beside(rigs: Rigs, hot_keys: usize) {
    const TICKS: usize = 250;
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
    let mut consumer = Consumer::new(&rig, &queue);
    let (mut prompt, mut hot_done) = (0, BTreeMap::<String, usize>::new());
    for tick in 0..TICKS + 25 {
        if tick < TICKS {
            let hot = (0..hot_keys).flat_map(|key| (0..12).map(move |n| ((tick * 12 + n).to_string(), format!("hot{key}"))));
            let body = |n| if n % 1000 == 500 { "poison".to_owned() } else { rig.now_ms().to_string() };
            let others = (tick * 16..(tick + 1) * 16).map(|n| (body(n), format!("customer{n}")));
            let messages: Vec<_> = hot.chain(others).collect();
            rig.publish_keyed(&messages.iter().map(|(text, key)| (text.as_str(), key.as_str())).collect::<Vec<_>>()).await;
        }
        consumer.fill(&rig).await;
        rig.pass(TICK_MS);
        let mut done = Vec::new();
        for (key, leased) in consumer.next_of_each_key() {
            let Ok(number) = text(&leased).parse::<u64>() else {
                rig.modify(&queue, &[leased], 0).await;
                continue;
            };
            if key.starts_with("hot") {
                let count = hot_done.entry(key).or_default();
                assert_eq!(number, *count as u64, "a hot key is out of order");
                *count += 1;
            } else {
                prompt += usize::from(rig.now_ms() - number <= 1000);
            }
            done.push(leased);
        }
        rig.ack(&queue, &done).await;
    }
    assert_eq!(prompt, 3996, "events processed within a second");
    assert!(hot_done.len() == hot_keys && hot_done.values().all(|count| *count >= TICKS * 4 / 5), "{hot_done:?}");
    let dead = rig.broker.dead_letters(&queue, 100, Duration::from_secs(60)).await.unwrap();
    assert_eq!(dead.iter().map(|letter| letter.attempts).collect::<Vec<_>>(), [5; 4]);
}

pub async fn a_hot_key_does_not_delay_the_others(rigs: Rigs) {
    other_keys_flow_beside(rigs, 1).await;
}

pub async fn four_hot_keys_do_not_delay_the_others(rigs: Rigs) {
    other_keys_flow_beside(rigs, 4).await;
}

pub async fn a_stalled_key_takes_most_of_the_window_and_leaves_room_for_others(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let mut consumer = Consumer::new(&rig, &queue);
    for _ in 0..10 {
        rig.publish_keyed(&[("m", "stalled"); 1000]).await;
    }
    consumer.fill(&rig).await;
    rig.publish_keyed(&[("m", "other"), ("m", "")]).await;
    consumer.fill(&rig).await;
    let held: Vec<_> = consumer.held.iter().map(|(key, messages)| (key.as_str(), messages.len())).collect();
    assert_eq!(held, [("", 1), ("other", 1), ("stalled", 35)]);
}

pub async fn a_new_key_is_served_although_more_hot_keys_wait_than_the_window_holds(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let mut consumer = Consumer::new(&rig, &queue);
    for key in 0..50 {
        rig.publish_keyed(&[("m", format!("hot{key}").as_str()); 100]).await;
    }
    rig.publish_keyed(&[("m", "new")]).await;
    let mut processed = 0;
    while !consumer.held.contains_key("new") {
        let done: Vec<_> = consumer.next_of_each_key().into_iter().map(|(_, leased)| leased).collect();
        processed += rig.ack(&queue, &done).await.len();
        assert!(processed < 1000, "the new key waits for the backlog of the others");
        consumer.fill(&rig).await;
    }
}

pub async fn one_pull_finds_a_free_key_behind_the_backlog_of_a_held_one(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    for _ in 0..50 {
        rig.publish_keyed(&[("held", "a"); 1000]).await;
    }
    rig.publish_keyed(&[("free", "b")]).await;
    assert_eq!(rig.texts(&queue, 1).await, ["held"]);
    assert_eq!(rig.texts(&queue, 100).await, ["free"]);
}

pub async fn waiting_consumers_do_not_split_the_batch_of_one_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("m", "key"); 300]).await;
    let sessions = [(); 4].map(|()| rig.session(&queue));

    for turn in 0..3 {
        let leased = rig.lease(&queue, &sessions[turn], 100).await;
        assert_eq!(leased.len(), 100, "turn {turn}");
        for other in sessions.iter().filter(|other| other.id != sessions[turn].id) {
            assert!(rig.lease(&queue, other, 100).await.is_empty());
        }
        rig.ack(&queue, &leased).await;
    }
}

pub async fn a_lease_can_take_one_message_of_each_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a1", "a"), ("a2", "a"), ("b1", "b"), ("none1", ""), ("b2", "b"), ("none2", "")]).await;
    rig.publish_keyed(&[("c1", "c"), ("c2", "c")]).await;
    rig.publish_keyed(&[("a3", "a")]).await;

    let sessions = [(); 2].map(|()| rig.session(&queue));
    let lease = async |session: usize, expected: &str| {
        let demand = Demand { run_length: Some(1), ..lease_request(&queue, &sessions[session], 100) };
        let mut leased = rig.broker.leased(demand).await.unwrap();
        leased.sort_by_key(text);
        assert_eq!(leased.iter().map(text).collect::<Vec<_>>().join(" "), expected);
        leased
    };

    let first = lease(0, "a1 b1 c1 none1 none2").await;
    rig.ack(&queue, &first[..1]).await;
    rig.modify(&queue, &first[1..2], 0).await;
    let second = lease(1, "a2 b1").await;

    rig.ack(&queue, &first[2..]).await;
    rig.ack(&queue, &second).await;
    rig.publish_keyed(&[("a4", "a"), ("c3", "c"), ("d1", "d"), ("d2", "d")]).await;
    let third = lease(0, "a3 b2 c2 d1").await;

    rig.ack(&queue, &third).await;
    lease(0, "a4 c3 d2").await;
}

pub async fn a_lease_can_take_a_run_of_each_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(5))).await;
    rig.publish_keyed(&[("a1", "a"), ("b1", "b"), ("a2", "a"), ("a3", "a"), ("a4", "a")]).await;
    rig.publish_keyed(&[("a5", "a"), ("a6", "a"), ("b2", "b")]).await;

    let sessions = [(); 2].map(|()| rig.session(&queue));
    let lease = async |session: usize, max_per_key: Option<usize>, expected: &str| {
        let demand = Demand { run_length: Some(3), max_per_key, ..lease_request(&queue, &sessions[session], 100) };
        let mut leased = rig.broker.leased(demand).await.unwrap();
        leased.sort_by_key(|leased| text(leased).as_bytes()[0]);
        let found: Vec<_> = leased.iter().map(|leased| format!("{}/{}", text(leased), leased.delivery_attempt)).collect();
        assert_eq!(found.join(" "), expected);
        leased
    };

    // The second message fails, and the third was not sent.
    let first = lease(0, None, "a1/1 a2/1 a3/1 b1/1 b2/1").await;
    rig.ack(&queue, &first[..1]).await;
    rig.modify(&queue, &first[1..2], 0).await;
    rig.broker.release(&queue, &[first[2].token]).await.unwrap();
    let second = lease(1, None, "a2/2 a3/1 a4/1").await;

    rig.ack(&queue, &second).await;
    lease(1, Some(1), "a5/1").await;
}
