//! Streams that make no broker call when the outage begins.

use std::{collections::HashMap, time::Duration};

use landline::api::proto::pubsub::StreamingPullRequest;
use tonic::Code;

use crate::{
    fixture::{
        Backend, Fixture,
        stream::{Stream, first},
        wait::SOON,
    },
    tests_on,
};

tests_on! { [redis Redis, postgres Postgres] a_waiting_stream_ends_when_its_node_loses_the_broker }

tests_on! { [redis_cluster RedisCluster] a_waiting_stream_ends_when_its_node_loses_its_shard }

/// Longer than two checks of the broker.
const QUIET: Duration = Duration::from_secs(7);

async fn a_waiting_stream_ends_when_its_node_loses_the_broker(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["held"]).await;

    let request = StreamingPullRequest { max_outstanding_messages: 1, stream_ack_deadline_seconds: 600, ..first(&subscription) };
    let mut full = Stream::open(api.channel(), request).await.unwrap();
    assert_eq!(full.message().await.text(), "held");

    let mut empty = api.stream(&subscription).await;
    assert!(empty.try_message(QUIET).await.is_none());

    fixture.redis.iter_mut().for_each(|redis| redis.kill());
    fixture.postgres.iter_mut().for_each(|postgres| postgres.kill());
    for stream in [&mut empty, &mut full] {
        assert_eq!(stream.end(SOON).await.map(|failure| failure.code), Some(Code::Unavailable));
    }
}

async fn a_waiting_stream_ends_when_its_node_loses_its_shard(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let shards = &mut fixture.cluster.as_mut().unwrap().nodes;
    let shard_of = |pattern: &str| shards.iter().position(|shard| !shard.keys(pattern).is_empty()).unwrap();

    let mut streams = HashMap::new();
    for id in (0..).map(|number| format!("orders-{number}")) {
        let topic = api.create_topic(&id).await;
        let subscription = api.create_subscription(&id, &topic).await;
        streams.insert(shard_of(&format!("gcp.sub.*/{id}:*")), (topic, api.stream(&subscription).await));
        if streams.len() == shards.len() {
            break;
        }
    }
    for (topic, stream) in streams.values_mut() {
        api.publish_texts(topic, &["before"]).await;
        let received = stream.message().await;
        stream.ack(&received);
    }

    // The other shards keep serving.
    let lost = (shard_of("gcp.catalog.*") + 1) % shards.len();
    for shard in shards.iter() {
        shard.command(&["CONFIG", "SET", "cluster-require-full-coverage", "no"]).unwrap();
    }
    let (_, mut cut_off) = streams.remove(&lost).unwrap();
    let (topic, mut other) = streams.into_values().next().unwrap();
    // A killed shard would close its connections, and that alone ends a stream that has room for a message.
    shards[lost].pause();

    assert_eq!(cut_off.end(SOON).await.map(|failure| failure.code), Some(Code::Unavailable));
    api.publish_texts(&topic, &["after"]).await;
    while other.message().await.text() != "after" {}
}
