//! No sequence number is special. With `LANDLINE_TEST_FIRST_SEQUENCE`, the queues of all unit tests start at that number.

use super::{server::Server, *};

/// Adds the check of arguments, and the first sequence, to the library's source.
pub fn instrument(source: &str) -> String {
    let first = std::env::var("LANDLINE_TEST_FIRST_SEQUENCE").map_or(1, |text| text.parse::<u64>().unwrap());
    let check = include_str!("instrument.lua");
    format!(
        "{check}{source}
        local load_queue = modules.queue
        modules.queue = function(...)
            local queue = load_queue(...)
            local young_queue = queue.fresh_queue
            queue.fresh_queue = function(...)
                local q = young_queue(...)
                q.next_seq, q.cur = {first}, {first}
                return q
            end
            return queue
        end
        "
    )
}

/// Sets the sequence of an empty queue's next message.
fn age(server: &Server, queue: &QueueRef, next: u64) {
    let script = "local rest = string.sub(redis.call('HGET', KEYS[1], 's'), 17)
        return redis.call('HSET', KEYS[1], 's', struct.pack('<I8I8', ARGV[1], ARGV[1]) .. rest)";
    server.command::<()>(0, &["EVAL", script, "1", &keys::queue_key(queue), &next.to_string()]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn messages_at_round_sequences_are_delivered_retried_and_replayed() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    for round in (8..=15).map(|exponent| 10u64.pow(exponent)).chain([1 << 31, 1 << 32]) {
        let queue = rig.queue(round, |config| config.retain_acked = true).await;
        age(&server, &queue, round - 1);
        for text in ["a", "b", "c"] {
            rig.publish(&[text]).await;
        }
        assert_eq!(rig.pull(&queue, 5).await[1].token.sequence, round);

        rig.pass(11_000);
        let retried = rig.pull(&queue, 5).await;
        assert_eq!(rig.ack(&queue, &retried).await, [Outcome::Done; 3]);
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);

        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 5).await, ["a", "b", "c"], "{round}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn sequences_that_an_earlier_release_stored_with_an_exponent_are_read() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    for (sequence, name) in [(100_000_000, "1e+8"), (12_000_000_000, "1.2e+10")] {
        let queue = rig.queue(sequence, |_| {}).await;
        let key = keys::queue_key(&queue);
        age(&server, &queue, sequence);
        rig.publish(&["m"]).await;
        rig.modify(&queue, &rig.pull(&queue, 1).await, 0).await;

        let respell = "redis.call('HSET', KEYS[1] .. ':rt', ARGV[2], redis.call('HGET', KEYS[1] .. ':rt', ARGV[1]))
            redis.call('HDEL', KEYS[1] .. ':rt', ARGV[1])
            return redis.call('ZADD', KEYS[1] .. ':ls', 1, ARGV[2])";
        server.command::<()>(0, &["EVAL", respell, "1", &key, &sequence.to_string(), name]);
        rig.pass(11_000);

        let leased = rig.pull(&queue, 1).await;
        assert_eq!(leased[0].token.attempt, 2);
        rig.ack(&queue, &leased).await;
        assert_eq!(server.command::<u32>(0, &["EXISTS", &format!("{key}:rt"), &format!("{key}:ls")]), 0);
    }
}
