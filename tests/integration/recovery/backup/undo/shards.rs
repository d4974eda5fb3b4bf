//! Changes while a shard of a Redis Cluster is down.

use std::time::Duration;

use landline::api::proto::pubsub::{DeleteSubscriptionRequest, SeekRequest, seek_request::Target};
use serde_json::json;
use tonic::Code;

use super::{call, restored, subscribe, with_window};
use crate::{
    fixture::{Api, Backend, Fixture, eventually, redis::Redis, timestamp, wait::SOON},
    tests_on,
};

tests_on! {
    #[before_commit(RedisCluster)]
    [redis_cluster RedisCluster]
    a_change_that_is_retried_after_a_failover_is_kept
}
tests_on! {
    #[before_commit(RedisCluster)]
    [redis_cluster RedisCluster]
    a_spread_subscription_is_deleted_without_its_messages_only_after_a_long_outage
}
tests_on! {
    #[before_commit(RedisCluster)]
    [redis_cluster RedisCluster]
    a_spread_subscription_is_deleted_from_a_shard_that_rejects_commands
}

fn shards(fixture: &mut Fixture) -> &mut [Redis] {
    &mut fixture.cluster.as_mut().unwrap().nodes
}

/// Returns the ID and the shard of a subscription with two messages. That shard has no catalog, nor the topic if that is spread.
async fn place_subscription(fixture: &mut Fixture, api: &Api, placement: &str) -> (String, usize) {
    for shard in shards(fixture) {
        shard.command(&["CONFIG", "SET", "cluster-require-full-coverage", "no"]).unwrap();
    }
    let mut shard_of = |pattern: &str| shards(fixture).iter().position(|shard| !shard.keys(pattern).is_empty()).unwrap();

    for number in 0..100 {
        let topic = format!("orders-{number}");
        let id = format!("billing-{number}");
        call(api, "PUT", &format!("topics/{topic}"), json!({"labels": {"landline-placement": placement}})).await;
        subscribe(api, &id, &topic, json!({})).await;

        let shard = shard_of(&format!("gcp.sub.*/{id}[:}}]*"));
        let is_with_topic = shard == shard_of(&format!("gcp.topic.*/{topic}}}*"));
        if shard != shard_of("gcp.catalog.*") && is_with_topic == (placement == "colocated") {
            api.publish_texts(&api.topic(&topic), &["a", "b"]).await;
            return (id, shard);
        }
    }
    panic!("no name has a suitable slot");
}

async fn a_change_that_is_retried_after_a_failover_is_kept(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let (id, shard) = place_subscription(&mut fixture, &api, "colocated").await;
    let purge = SeekRequest { subscription: api.subscription(&id), target: Some(Target::Time(timestamp(3600))) };
    let deletion = DeleteSubscriptionRequest { subscription: api.subscription(&id) };

    shards(&mut fixture)[shard].kill();
    assert_eq!(api.fails(purge.clone()).await, Code::Unavailable);
    assert_eq!(api.fails(deletion.clone()).await, Code::Unavailable);

    shards(&mut fixture)[shard].restart();
    eventually("the purge", SOON, async || api.call(purge.clone()).await.is_ok()).await;
    assert_eq!(restored(&fixture, &format!("shop/{id}")), 2);

    api.call(deletion).await.unwrap();
    assert_eq!(restored(&fixture, &format!("shop/{id}")), 2);
}

async fn a_spread_subscription_is_deleted_without_its_messages_only_after_a_long_outage(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let (id, shard) = place_subscription(&mut fixture, &api, "spread").await;
    let name = api.subscription(&id);

    shards(&mut fixture)[shard].kill();
    let recovery = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        shards(&mut fixture)[shard].restart();
    };
    tokio::join!(api.delete_subscription(&name), recovery);
    assert_eq!(restored(&fixture, &format!("shop/{id}")), 2);

    shards(&mut fixture)[shard].kill();
    delete_with_short_deadlines(&fixture, &api, &name).await;
}

async fn a_spread_subscription_is_deleted_from_a_shard_that_rejects_commands(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let (id, shard) = place_subscription(&mut fixture, &api, "spread").await;

    let shard = &shards(&mut fixture)[shard];
    let slot = shard.command(&["CLUSTER", "KEYSLOT", &shard.keys(&format!("gcp.sub.*/{id}[:}}]*"))[0]]).unwrap();
    shard.command(&["CLUSTER", "DELSLOTS", slot.trim().trim_start_matches(':')]).unwrap();

    delete_with_short_deadlines(&fixture, &api, &api.subscription(&id)).await;
}

/// Each deadline is shorter than the wait for a failover.
async fn delete_with_short_deadlines(fixture: &Fixture, api: &Api, name: &str) {
    let is_deleted = async || {
        let deletion = api.call(DeleteSubscriptionRequest { subscription: name.into() });
        let response = tokio::time::timeout(Duration::from_secs(10), deletion).await;
        response.is_ok_and(|result| result.err().is_none_or(|failure| failure.code == Code::NotFound))
    };
    eventually("the deletion", SOON, is_deleted).await;
    assert!(fixture.nodes[0].log_tail().contains("its messages were not kept"));
}
