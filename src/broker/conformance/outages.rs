//! An outage ends no lease. These tests tell the engine of outages, as a node does.

use super::*;
use crate::broker::{
    LeaseState, SeekTarget, UnreadAction,
    common::outages::{GRACE_MS, Outage, Service},
    next_node_session_id,
};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            a_lease_that_was_valid_gets_a_minute_and_uses_no_attempt,
            other_leases_expire_as_usual,
            a_lease_gets_a_second_grace_only_after_an_extension,
            acks_extensions_nacks_and_seeks_work_during_the_grace,
            the_grace_ends_at_the_longest_life,
            an_outage_from_before_the_clock_was_set_back_spares_nothing,
            a_spared_lease_holds_its_key,
            a_node_in_doubt_keeps_leases_until_it_knows,
        );
    };
}
pub(crate) use tests;

/// What a node has learned so far.
#[derive(Default)]
pub struct History {
    service: Service,
}

impl History {
    /// Lets time pass without service. Until the node knows that, it is in doubt.
    pub fn outage<B: Engine + ?Sized>(&mut self, rig: &Rig<B>, length_ms: u64) {
        self.begin_doubt(rig);
        rig.pass(length_ms);
        self.end_outage(rig);
    }

    fn begin_doubt<B: Engine + ?Sized>(&mut self, rig: &Rig<B>) {
        (self.service.served_ms, self.service.certain_until_ms) = (rig.now_ms(), rig.now_ms());
        rig.broker.outages().set(self.service.clone());
    }

    fn end_outage<B: Engine + ?Sized>(&mut self, rig: &Rig<B>) {
        self.service.outages.push(Outage { began_ms: self.service.served_ms, ended_ms: rig.now_ms() });
        self.end_doubt(rig);
    }

    fn end_doubt<B: Engine + ?Sized>(&mut self, rig: &Rig<B>) {
        self.service.certain_until_ms = u64::MAX;
        rig.broker.outages().set(self.service.clone());
    }
}

/// The available messages, in alphabetical order. They are acknowledged.
async fn take(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    let leased = rig.pull(queue, 10).await;
    rig.ack(queue, &leased).await;

    let mut texts: Vec<_> = leased.iter().map(text).collect();
    texts.sort();
    texts
}

pub async fn a_lease_that_was_valid_gets_a_minute_and_uses_no_attempt(rigs: Rigs) {
    // The deadlines pass during the outage, or soon after it.
    for length_ms in [3_600_000, 9000] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |config| config.max_delivery_attempts = Some(5)).await;
        rig.publish(&["read", "unread"]).await;
        let leased = rig.pull(&queue, 2).await;
        rig.modify(&queue, &leased[..1], 10_000).await;

        History::default().outage(&rig, length_ms);
        assert!(take(&rig, &queue).await.is_empty());

        rig.pass(GRACE_MS - 1100);
        let states = rig.broker.change_unread(&queue, &tokens(&leased), UnreadAction::Inspect).await.unwrap();
        assert_eq!(states, [LeaseState::Read, LeaseState::Unread]);

        rig.pass(1200);
        let attempts: Vec<_> = rig.pull(&queue, 10).await.iter().map(|leased| leased.delivery_attempt).collect();
        assert_eq!(attempts, [2, 2]);
    }
}

pub async fn other_leases_expire_as_usual(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["ended before", "longer", "pushed", "leased after"]).await;
    rig.modify(&queue, &rig.pull(&queue, 1).await, 1000).await;
    rig.modify(&queue, &rig.pull(&queue, 1).await, 600_000).await;
    rig.lease(&queue, &Session::new(next_node_session_id()), 1).await;

    rig.pass(2000);
    History::default().outage(&rig, 20_000);
    let leased = rig.pull(&queue, 10).await;
    assert_eq!(leased.len(), 3);

    rig.pass(10_100);
    assert_eq!(take(&rig, &queue).await, ["ended before", "leased after", "pushed"]);
    rig.pass(500_000);
    assert!(take(&rig, &queue).await.is_empty());
}

pub async fn a_lease_gets_a_second_grace_only_after_an_extension(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["alive", "dead and read", "dead and unread"]).await;
    let leased = rig.pull(&queue, 3).await;
    rig.modify(&queue, &leased[..2], 10_000).await;

    let mut history = History::default();
    let mut returned = Vec::new();
    for _ in 0..6 {
        history.outage(&rig, 13_000);
        returned.push(take(&rig, &queue).await.len());
        rig.modify(&queue, &leased[..1], 10_000).await;
        rig.pass(1000);
    }
    // The first grace lasts until the 73rd second, and the sixth outage ends in the 83rd.
    assert_eq!(returned, [0, 0, 0, 0, 0, 2]);
}

pub async fn acks_extensions_nacks_and_seeks_work_during_the_grace(rigs: Rigs) {
    for exactly_once in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |config| config.exactly_once = exactly_once).await;
        rig.publish(&["acked", "extended", "nacked", "sought"]).await;
        let leased = rig.pull(&queue, 4).await;

        History::default().outage(&rig, 20_000);
        assert_eq!(rig.ack(&queue, &leased[..1]).await, [Outcome::Done]);
        assert_eq!(rig.modify(&queue, &leased[1..2], 600_000).await, [Outcome::Done]);
        assert_eq!(rig.modify(&queue, &leased[2..3], 0).await, [Outcome::Done]);
        assert_eq!(take(&rig, &queue).await, ["nacked"]);

        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(take(&rig, &queue).await, ["extended", "sought"]);
    }
}

pub async fn the_grace_ends_at_the_longest_life(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["read", "unread"]).await;
    rig.modify(&queue, &rig.pull(&queue, 2).await[..1], 10_000).await;

    History { service: Service { max_life_ms: 30_000, ..Service::default() } }.outage(&rig, 20_000);
    rig.pass(9900);
    assert!(take(&rig, &queue).await.is_empty());
    rig.pass(200);
    assert_eq!(take(&rig, &queue).await, ["read", "unread"]);
}

pub async fn an_outage_from_before_the_clock_was_set_back_spares_nothing(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let outages = vec![Outage { began_ms: 0, ended_ms: rig.now_ms() + 3_600_000 }];
    History { service: Service { outages, ..Service::default() } }.end_doubt(&rig);

    rig.publish(&["m"]).await;
    rig.pull(&queue, 1).await;
    rig.pass(10_100);
    assert_eq!(take(&rig, &queue).await, ["m"]);
}

pub async fn a_spared_lease_holds_its_key(rigs: Rigs) {
    for is_in_doubt in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |config| config.ordered = true).await;
        rig.publish_keyed(&[("k1", "k"), ("k2", "k"), ("k3", "k")]).await;
        let leased = rig.pull(&queue, 2).await;

        let mut history = History::default();
        history.begin_doubt(&rig);
        rig.pass(20_000);
        if !is_in_doubt {
            history.end_outage(&rig);
        }
        assert!(take(&rig, &queue).await.is_empty());

        rig.modify(&queue, &leased[..1], 0).await;
        assert_eq!(rig.texts(&queue, 10).await, ["k1", "k2", "k3"]);
    }
}

pub async fn a_node_in_doubt_keeps_leases_until_it_knows(rigs: Rigs) {
    for was_outage in [false, true] {
        let mut rig = rigs.start().await;
        let queue = rig.queue(1, |_| {}).await;
        rig.publish(&["m"]).await;
        rig.pull(&queue, 1).await;

        let mut history = History::default();
        history.begin_doubt(&rig);
        for _ in 0..6 {
            rig.pass(3000);
            assert!(take(&rig, &queue).await.is_empty());
        }

        if was_outage {
            history.end_outage(&rig);
        } else {
            history.end_doubt(&rig);
        }
        rig.pass(2100);
        assert_eq!(take(&rig, &queue).await.is_empty(), was_outage);
    }
}
