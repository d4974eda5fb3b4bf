//! A client that takes a snapshot of a backlog, acknowledges the backlog, and seeks to the snapshot to get it again.
//! Meanwhile it purges and deletes a sibling subscription that has the same backlog.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use landline::api::proto::pubsub::{
    CreateSnapshotRequest, DeleteSnapshotRequest, DeleteSubscriptionRequest, SeekRequest, Subscription, Topic,
    seek_request::Target,
};
use tonic::Code;

use super::script::Script;
use crate::{brokers::redis_placement::spread, fixture::Api};

const BACKLOG: usize = 3;

#[derive(Clone)]
pub struct Replay {
    api: Arc<Api>,
    topic: String,
    subscription: String,
}

impl Replay {
    pub async fn create(api: Api) -> Self {
        let (topic, subscription) = api.pair().await;
        Self { api: Arc::new(api), topic, subscription }
    }

    /// In a Redis Cluster, its subscriptions are in other hash slots than its topic.
    pub async fn create_spread(api: Api) -> Self {
        let topic = api.ok(spread(Topic { name: api.topic("spread"), ..Default::default() })).await.name;
        let subscription = api.create_subscription("spread", &topic).await;
        Self { api: Arc::new(api), topic, subscription }
    }

    pub fn start(&self, interval: Duration) -> Script {
        let Self { api, topic, subscription } = self.clone();
        Script::start("snapshot and seek", async move |steps| {
            loop {
                let sibling = api.subscription(&format!("sibling-{}", rand::random::<u64>()));
                let add = Subscription { name: sibling.clone(), topic: topic.clone(), ..Default::default() };
                steps.call(&api, add, Code::AlreadyExists).await;

                let texts = steps.publish(&api, &topic, BACKLOG).await;
                let (create, seek, delete) = snapshot_requests(&api, &subscription);

                // Each request is sent twice at once, like a retry that overtakes the first attempt.
                tokio::join!(
                    steps.call(&api, create.clone(), Code::AlreadyExists),
                    steps.call(&api, create, Code::AlreadyExists)
                );
                steps.consume(&api, &subscription, &texts).await;

                let purge = SeekRequest { subscription: sibling.clone(), target: Some(Target::Time(SystemTime::now().into())) };
                steps.call(&api, purge, Code::Ok).await;
                steps.call(&api, SeekRequest { subscription: sibling.clone(), ..seek.clone() }, Code::Ok).await;
                steps.call(&api, DeleteSubscriptionRequest { subscription: sibling }, Code::NotFound).await;

                tokio::join!(steps.call(&api, seek.clone(), Code::Ok), steps.call(&api, seek, Code::Ok));
                tokio::join!(steps.call(&api, delete.clone(), Code::NotFound), steps.call(&api, delete, Code::NotFound));
                steps.consume(&api, &subscription, &texts).await;

                if !steps.rest(interval).await {
                    return;
                }
            }
        })
    }
}

/// The requests for a snapshot with a new name.
pub fn snapshot_requests(api: &Api, subscription: &str) -> (CreateSnapshotRequest, SeekRequest, DeleteSnapshotRequest) {
    let snapshot = api.snapshot(&format!("snapshot-{}", rand::random::<u64>()));
    (
        CreateSnapshotRequest { name: snapshot.clone(), subscription: subscription.to_owned(), ..Default::default() },
        SeekRequest { subscription: subscription.to_owned(), target: Some(Target::Snapshot(snapshot.clone())) },
        DeleteSnapshotRequest { snapshot },
    )
}
