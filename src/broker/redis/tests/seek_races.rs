//! A seek that takes several calls has the same result as if it had run at one instant.

use super::{proxy::Proxy, server::Server, *};
use crate::broker::Reach;

/// A seek makes these calls in this order, after it has begun to hold the index.
const STEPS: [&str; 4] = ["XREVRANGE", "landline_seek_push", "landline_seek_part", "landline_seek_switch"];

struct Race {
    server: Server,
    proxy: Proxy,
    slow: Arc<Redis>,
    rig: Rig,
    queue: QueueRef,
}

impl Race {
    async fn new(adjust: impl FnOnce(&mut QueueConfig)) -> Self {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let queue = rig.queue(1, adjust).await;

        let proxy = Proxy::start(server.port);
        let slow = quiet_node(&proxy.url(), &rig.clock).await;
        Self { server, proxy, slow, rig, queue }
    }

    async fn seek(&self, target: SeekTarget, step: &'static str, meanwhile: impl Future<Output = ()>) {
        self.proxy.overtake(step, self.slow.seek(&self.queue, target, None), meanwhile).await.unwrap();
    }

    /// A message that begins with `scheduled` is due after any target.
    async fn replay(&self, time_ms: u64, step: &'static str, meanwhile: impl Future<Output = ()>) {
        let cutoff =
            Cutoff::new(time_ms, Reach::Replay { logged_before_ms: u64::MAX }, false, |message, (published_ms, _), _| {
                if message.data().starts_with(b"scheduled") { u64::MAX } else { published_ms }
            });
        self.proxy.overtake(step, self.slow.replay(&self.queue, cutoff, None), meanwhile).await.unwrap();
    }

    /// Leases the backlog, and acknowledges the messages that begin with `acked`, one at a time.
    async fn consume(&self) {
        for leased in self.rig.pull(&self.queue, 100).await {
            if text(&leased).starts_with("acked") {
                assert_eq!(self.rig.ack(&self.queue, &[leased]).await, [Outcome::Done]);
            }
        }
    }

    async fn publish_and_consume(&self) {
        self.rig.publish(&["acked 4"]).await;
        self.rig.publish(&["acked 5", "late"]).await;
        self.consume().await;
    }

    async fn assert_backlog(&self, expected: &[&str], case: &str) {
        let Self { rig, queue, .. } = self;
        let leased = rig.pull(queue, 100).await;
        assert_eq!(Vec::from_iter(leased.iter().map(text)), expected, "{case}");

        rig.ack(queue, &leased).await;
        let stats = rig.broker.stats(queue).await.unwrap();
        assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (0, 0), "{case}");
        assert_eq!(self.keys_like("*:sg:*"), [""; 0], "{case}");
        verifying::assert_intact(&rig.broker).await;
    }

    fn keys_like(&self, pattern: &str) -> Vec<String> {
        self.server.command(0, &["KEYS", pattern])
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_ack_during_a_large_rewind_is_final() {
    let race = Race::new(|config| config.exactly_once = true).await;
    let Race { rig, queue, .. } = &race;
    let mut outstanding = Vec::new();
    for _ in 0..6 {
        rig.publish(&["m"; 1000]).await;
        let mut leased = rig.pull(queue, 1000).await;
        outstanding.extend(leased.pop());
        rig.ack(queue, &leased).await;
    }

    let ack = async { assert_eq!(rig.ack(queue, &outstanding[1..]).await, [Outcome::Done; 5]) };
    race.seek(SeekTarget::Time(0), "landline_seek_switch", ack).await;

    race.assert_backlog(&["m"], "rewind").await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_ack_during_a_replay_is_final_if_nothing_retains_the_message() {
    for step in STEPS {
        let race = Race::new(|config| config.exactly_once = true).await;
        race.rig.publish(&["acked 1"]).await;
        race.rig.publish(&["acked 2", "early", "acked 3"]).await;

        race.replay(0, step, race.publish_and_consume()).await;

        // This counts the backlog again, across the removed entries.
        if step == "landline_seek_switch" {
            race.rig.broker.seek(&race.queue, SeekTarget::Time(0), None).await.unwrap();
        }
        race.assert_backlog(&["early", "late"], step).await;
        assert_eq!(race.server.queued_payloads(), [""; 0], "{step}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_restores_the_retained_messages_that_are_acked_during_it() {
    for retainer in ["subscription", "snapshot", "topic"] {
        for step in ["XRANGE", "landline_seek_switch"] {
            let race = Race::new(|config| config.retain_acked = retainer == "subscription").await;
            race.rig.publish(&["acked 1"]).await;
            race.rig.pass(1);
            match retainer {
                "snapshot" => race.rig.snapshot(9, &race.queue).await,
                "topic" => race.rig.retain_by_topic(600_000).await,
                _ => {}
            }
            race.rig.publish(&["acked 2"]).await;

            match retainer {
                "snapshot" => race.seek(SeekTarget::Snapshot(9), step, race.publish_and_consume()).await,
                _ => race.replay(0, step, race.publish_and_consume()).await,
            }

            // The first message precedes the topic's retention.
            let all = ["acked 1", "acked 2", "acked 4", "acked 5", "late"];
            race.assert_backlog(&all[usize::from(retainer == "topic")..], &format!("{retainer}, {step}")).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replay_does_not_undo_a_late_ack_or_the_forwarding_of_a_dead_letter() {
    let race = Race::new(|config| config.max_delivery_attempts = Some(2)).await;
    let Race { rig, queue, .. } = &race;
    rig.publish(&["dead", "acked", "kept"]).await;
    rig.modify(queue, &rig.pull(queue, 1).await, 0).await;
    let nacked = rig.pull(queue, 2).await;
    rig.modify(queue, &nacked, 0).await;

    let settle = async {
        rig.ack(queue, &nacked[1..]).await;
        let dead = rig.broker.take_dead_letters(queue, 1, Duration::from_secs(10), Room::unlimited()).await.unwrap().value;
        rig.broker.settle_dead_letters(queue, &[dead[0].token], true).await.unwrap();
    };
    race.replay(0, "landline_seek_switch", settle).await;

    race.assert_backlog(&["kept"], "replay").await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replay_to_the_future_keeps_a_message_that_is_scheduled_during_it() {
    for retain_acked in [false, true] {
        let race = Race::new(|config| config.retain_acked = retain_acked).await;
        race.rig.publish(&["purged", "scheduled 1"]).await;

        let publish = async {
            race.rig.publish(&["acked", "scheduled 2"]).await;
            race.consume().await;
        };
        race.replay(race.rig.now_ms() + 1000, "landline_seek_switch", publish).await;

        race.assert_backlog(&["scheduled 1", "scheduled 2"], &format!("retain_acked: {retain_acked}")).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_message_that_expires_during_a_replay_does_not_stay_in_the_backlog() {
    let race = Race::new(|_| {}).await;
    let Race { rig, queue, .. } = &race;
    rig.publish(&["expired"]).await;
    let expire = async || {
        let cutoff = Cutoff::new(rig.now_ms() + 1, Reach::Held, false, |_, (published_ms, _), _| published_ms);
        rig.broker.discard(queue, rig.broker.find_expired(queue, cutoff).await.unwrap()).await.unwrap();
    };

    race.replay(0, "landline_seek_switch", expire()).await;
    expire().await;

    assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 0);
}
