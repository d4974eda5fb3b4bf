//! Quotas across nodes and restarts, and what they cost the broker.

use landline::api::proto::pubsub::Topic;
use tonic::Code;

use crate::{
    fixture::{Backend, Fixture, api::publish_request, eventually, message, wait::SOON},
    tests_on,
};

tests_on! { [embedded Embedded, two_nodes TwoNodes, redis_cluster RedisCluster, postgres_two_nodes PostgresTwoNodes]
    the_backlog_limit_holds_on_every_node_and_after_a_restart
    the_number_of_topics_is_limited_without_listing_them
}

async fn the_backlog_limit_holds_on_every_node_and_after_a_restart(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("LIMIT_BACKLOG_BYTES", "1000")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    // A topic without subscriptions, so that the probes add no backlog.
    let probe = publish_request(&api.create_topic("probes").await, [message("probe")]);

    fixture.api_of_node(0, &api).await.publish_texts(&topic, &[&"x".repeat(1000)]).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    eventually("the limit is reached", SOON, async || last.call(probe.clone()).await.is_err()).await;

    fixture.crash_and_restart();
    let first = fixture.api_of_node(0, &api).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    assert_eq!(last.fails(probe.clone()).await, Code::ResourceExhausted);

    first.ack(&subscription, [&first.take(&subscription).await]).await;
    eventually("publishes are accepted", SOON, async || last.call(probe.clone()).await.is_ok()).await;
}

async fn the_number_of_topics_is_limited_without_listing_them(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_TOPICS", "130")]).await;
    let [api, other_project] = fixture.apis().await;
    let first = fixture.api_of_node(0, &api).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    other_project.create_topic("orders").await;
    for number in 0..101 {
        first.create_topic(&format!("topic{number}")).await;
    }

    fixture.postgres.iter().for_each(|postgres| postgres.set("log_statement", "all"));
    for number in 101..111 {
        first.create_topic(&format!("topic{number}")).await;
    }
    if let Some(postgres) = &fixture.postgres {
        let log = postgres.log();
        assert!(log.contains("AS version FROM landline.changes"));
        assert!(log.matches("count(*) AS records").count() < 5);
    }
    if let Some(redis) = &fixture.redis {
        assert!(redis.responds(&["INFO", "commandstats"], "zlexcount:calls=112,"));
    }

    // The first node must notice the other's changes at once.
    for number in 111..130 {
        last.create_topic(&format!("topic{number}")).await;
    }
    assert_eq!(first.fails(Topic { name: api.topic("extra"), ..Topic::default() }).await, Code::ResourceExhausted);
    last.delete_topic(&api.topic("topic0")).await;
    first.create_topic("extra").await;
    other_project.create_topic("extra").await;
}
