//! Which consumer gets a message after a nack, a purge or a change of policy.

use std::time::{Duration, Instant};

use landline::api::proto::pubsub::{DeadLetterPolicy, SeekRequest, seek_request::Target};

use crate::{
    fixture::{
        Backend, Fixture, message,
        message::{Build, texts},
        timestamp,
    },
    for_every_backend, tests_on,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes)]
    a_purge_spares_later_messages,
    a_nacked_message_returns_to_its_stream_after_a_grace_period_and_loses_no_attempt,
);

tests_on! {
    #[before_commit()]
    [postgres_two_nodes PostgresTwoNodes]
    a_nack_on_a_stream_costs_two_journal_commits
}

async fn a_nack_on_a_stream_costs_two_journal_commits(backend: Backend) {
    let server = Fixture::start(backend).await;
    let versions = "SELECT sum(v) FROM (SELECT max(version) v FROM landline.journal GROUP BY queue) q";
    let commits = || server.postgres.as_ref().unwrap().sql(versions).trim().parse::<u32>().unwrap();
    for ordered in [false, true] {
        let api = server.api().await;
        let (topic, subscription) = api.pair_with(|s| s.enable_message_ordering = ordered).await;
        api.publish(&topic, vec![message("job").key("k"); 3]).await;
        let mut stream = api.stream_with(&subscription, |request| request.stream_ack_deadline_seconds = 600).await;
        let mut held = stream.messages(3).await;
        let before = commits();
        for _ in 0..6 {
            api.nack(&subscription, &held).await;
            held = stream.messages(if ordered { 1 } else { 3 }).await;
        }
        // The grace periods of a batch can end a moment apart, which costs one more lease.
        assert!(commits() - before <= 6 * 3, "{} commits", commits() - before);
    }
}

async fn a_purge_spares_later_messages(backend: Backend) {
    let server = Fixture::start(backend).await;
    for api in server.apis().await {
        let (topic, subscription) = api.pair().await;
        for ahead in [3600, 900 * 365 * 86_400] {
            api.publish_texts(&topic, &["before"]).await;
            api.ok(SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(timestamp(ahead))) }).await;
            api.publish_texts(&topic, &["after"]).await;
            assert_eq!(texts(&api.pull_once(&subscription, 10).await), ["after"]);
        }
    }
}

async fn a_nacked_message_returns_to_its_stream_after_a_grace_period_and_loses_no_attempt(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let policy = DeadLetterPolicy { dead_letter_topic: api.create_topic("dead").await, max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|s| s.dead_letter_policy = Some(policy)).await;
    let mut stream = api.stream(&subscription).await;
    api.publish_texts(&topic, &["job"]).await;
    let mut held = stream.message().await;
    // With two nodes, one of the nacks goes to the node that does not serve the stream.
    for attempt in [2, 3] {
        let nacked_at = Instant::now();
        api.nack(&subscription, [&held]).await;
        held = stream.message().await;
        assert!(nacked_at.elapsed() >= Duration::from_millis(100), "redelivered after {:?}", nacked_at.elapsed());
        assert_eq!(held.delivery_attempt, attempt);
    }
}

/// Release 0.1.0 stored the time of a seek to the future in bytes 37 to 44 of the queue's state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn a_redis_subscription_stored_after_a_seek_to_the_future_receives_messages_again() {
    const STORE_SEEK_TIME: &str = "
        for _, key in ipairs(redis.call('KEYS', 'gcp.sub.*')) do
            local state = redis.pcall('HGET', key, 's')
            if type(state) == 'string' then
                redis.call('HSET', key, 's', state:sub(1, 36) .. struct.pack('<I8', 2 ^ 50) .. state:sub(45))
                return redis.status_reply('stored')
            end
        end";
    let server = Fixture::start(Backend::Redis).await;
    let api = server.api().await;
    let (topic, subscription) = api.pair().await;
    let reply = server.redis.as_ref().unwrap().command(&["EVAL", STORE_SEEK_TIME, "0"]).unwrap();
    assert!(reply.contains("stored"), "{reply}");
    api.publish_texts(&topic, &["after"]).await;
    assert_eq!(api.take(&subscription).await.text(), "after");
}
