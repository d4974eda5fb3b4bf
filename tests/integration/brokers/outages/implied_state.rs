//! Responses that tell a client whether a resource exists, while a replica lacks that state.

use landline::api::proto::pubsub::{DeleteTopicRequest, ListSubscriptionsRequest, Subscription};
use tonic::Code;

use crate::fixture::{Backend, Fixture, eventually, redis::Redis, wait::SOON};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn no_response_reports_a_change_that_the_replica_lacks() {
    let directory = tempfile::tempdir().unwrap();
    let primary = Redis::start_with(directory.path(), &["--repl-diskless-sync-delay", "0"]);
    let replica = Redis::start_with(directory.path(), &["--replicaof", "127.0.0.1", &primary.port.to_string()]);
    let has_acked = |info: String| info.contains("state=online") && !info.contains(",offset=0,");
    primary.command(&["SET", "probe", "1"]).unwrap();
    eventually("the initial sync", SOON, async || {
        primary.command(&["INCR", "probe"]).is_ok() && primary.command(&["INFO", "replication"]).is_ok_and(has_acked)
    })
    .await;
    let fixture = Fixture::start_with(Backend::Embedded, &[("BROKER_URL", &primary.url()), ("DURABILITY", "replicas:1")]).await;
    let api = fixture.api().await;
    let (kept, deleted) = (api.create_topic("kept").await, api.create_topic("deleted").await);
    let create = Subscription { name: api.subscription("billing"), topic: kept.clone(), ..Default::default() };
    let delete = DeleteTopicRequest { topic: deleted.clone() };

    replica.pause();
    for attempt in 1..=2 {
        let codes = tokio::join!(api.fails(create.clone()), api.fails(delete.clone()));
        assert_eq!(codes, (Code::Unavailable, Code::Unavailable), "attempt {attempt}");
    }
    let list = ListSubscriptionsRequest { project: api.parent(), ..Default::default() };
    let (created, missing, listed) = tokio::join!(api.get_subscription(&create.name), api.get_topic(&deleted), api.fails(list));
    assert_eq!([created.unwrap_err().code, missing.unwrap_err().code, listed], [Code::Unavailable; 3]);
    api.get_topic(&kept).await.unwrap();

    replica.resume();
    eventually("the replica to catch up", SOON, async || api.fails(create.clone()).await == Code::AlreadyExists).await;
    assert_eq!(api.fails(delete).await, Code::NotFound);
}
