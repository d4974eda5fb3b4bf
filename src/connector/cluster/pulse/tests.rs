//! Several nodes share one store in memory here, on a manual clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::*;
use crate::broker::{
    common::outages::GRACE_MS,
    conformance::START_MS,
    embedded::{Clock, Embedded},
};

struct Site {
    broker: Arc<dyn Engine>,
    clock: Arc<AtomicU64>,
}

impl Site {
    /// Returns a node that has served for longer than the grace of its own start.
    async fn start() -> (Self, Pulse) {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let site = Self { broker: Embedded::memory_with_clock(Clock::Manual(clock.clone())), clock };
        let mut node = site.node().await;
        site.serve(&mut [&mut node], 70).await;
        (site, node)
    }

    async fn node(&self) -> Pulse {
        let broker = self.broker.clone();
        let (stored, stage) = (Stored::default(), Stage::Interrupted);
        let mut node =
            Pulse { broker, is_shared: true, max_life_ms: 0, signing_id: String::new(), stored, version: ABSENT, stage };
        node.beat(true).await;
        node
    }

    /// Returns the new time.
    fn pass(&self, ms: u64) -> u64 {
        self.clock.fetch_add(ms, Relaxed) + ms
    }

    async fn serve(&self, nodes: &mut [&mut Pulse], seconds: u64) {
        for _ in 0..seconds {
            self.pass(1000);
            for node in nodes.iter_mut() {
                node.beat(true).await;
            }
        }
    }
}

fn outages_since(node: &Pulse, since_ms: u64) -> Vec<(u64, u64)> {
    let later = node.stored.outages.iter().filter(|outage| outage.ended_ms >= since_ms);
    later.map(|outage| (outage.began_ms, outage.ended_ms)).collect()
}

#[tokio::test]
async fn nodes_that_start_after_a_crash_agree_on_one_outage_however_short() {
    for length_ms in [100, 3000, 600_000] {
        let (site, _crashed) = Site::start().await;
        let (began_ms, ended_ms) = (site.pass(0), site.pass(length_ms));

        let (mut first, mut second) = (site.node().await, site.node().await);
        assert!(second.stage != Stage::Steady);
        site.serve(&mut [&mut first, &mut second], 6).await;

        for node in [first, second] {
            assert!(node.stage == Stage::Steady);
            assert_eq!(outages_since(&node, began_ms), [(began_ms, ended_ms)]);
        }
    }
}

#[tokio::test]
async fn a_restart_or_a_freeze_beside_a_serving_node_is_no_outage() {
    let (site, mut healthy) = Site::start().await;
    let since_ms = site.pass(0);

    let mut other = site.node().await;
    site.serve(&mut [&mut other, &mut healthy], 2).await;
    assert!(other.stage == Stage::Steady);

    site.serve(&mut [&mut healthy], 30).await;
    site.serve(&mut [&mut other, &mut healthy], 2).await;

    // The old node stops before its next beat.
    let mut successor = site.node().await;
    site.pass(100);
    healthy.stop().await;
    site.serve(&mut [&mut successor], 10).await;
    assert!(outages_since(&successor, since_ms).is_empty());
}

#[tokio::test]
async fn a_stopping_node_is_in_doubt_unless_another_serves() {
    let (site, mut stopping) = Site::start().await;
    let mut other = site.node().await;
    site.serve(&mut [&mut stopping, &mut other], 2).await;

    stopping.stop().await;
    stopping.beat(false).await;
    assert!(stopping.stage != Stage::Steady);

    site.serve(&mut [&mut other], 1).await;
    stopping.beat(false).await;
    assert!(stopping.stage == Stage::Steady);

    site.pass(500);
    other.stop().await;
    stopping.beat(false).await;
    assert!(stopping.stage != Stage::Steady);
}

#[tokio::test]
async fn a_step_of_the_clock_is_an_outage_only_if_it_goes_forward() {
    let (site, mut node) = Site::start().await;
    let (before_ms, after_ms) = (site.pass(0), site.pass(3_600_000));
    node.beat(true).await;
    assert_eq!(outages_since(&node, before_ms), [(before_ms, after_ms)]);

    site.clock.store(before_ms, Relaxed);
    site.serve(&mut [&mut node], 10).await;
    assert_eq!(outages_since(&node, before_ms), [(before_ms, after_ms)]);
    assert_eq!(node.stored.served_ms, site.pass(0));
}

#[test]
fn a_crash_loop_does_not_grow_the_record() {
    let mut stored = Stored::default();
    for began_ms in (START_MS..).step_by(5000).take(1000) {
        stored.add(Outage { began_ms, ended_ms: began_ms + 4000 }, began_ms + 4000);
    }
    assert!(stored.outages.len() as u64 <= 2 * GRACE_MS / 5000 + 1);
}

#[test]
fn the_record_matches_its_fixture() {
    let outages = vec![Outage { began_ms: START_MS, ended_ms: START_MS + 12_000 }];
    let stored = Stored { served_ms: START_MS + 20_000, is_last: false, outages, signing_id: String::new() };
    let fixture = std::fs::read_to_string("tests/formats/pulse.json").unwrap();
    assert_eq!(record::encode(&stored).unwrap(), fixture.trim_end());
}

#[test]
fn revision_2_of_the_record_matches_its_fixture() {
    let stored = Stored { served_ms: START_MS, signing_id: "9d2c8f8008c14e19".into(), ..Stored::default() };
    let fixture = std::fs::read_to_string("tests/formats/pulse-revision-2.json").unwrap();
    assert_eq!(record::encode(&stored).unwrap(), fixture.trim_end());
}
