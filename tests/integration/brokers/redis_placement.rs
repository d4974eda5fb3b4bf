//! The topic label that decides where a Redis Cluster puts new subscriptions.

use landline::api::proto::pubsub::{Topic, UpdateTopicRequest};
use tonic::Code;

use crate::{
    fixture::{Api, Backend, Failure, Fixture, mask, redis::RedisCluster},
    for_every_backend,
};

for_every_backend!(the_label_is_validated_and_applies_to_later_subscriptions);

const LABEL: &str = "landline-placement";

/// Gives a topic the label that spreads its subscriptions over the shards.
pub fn spread(mut topic: Topic) -> Topic {
    topic.labels.insert(LABEL.into(), "spread".into());
    topic
}

/// Whether a subscription has the hash tag of its topic.
fn is_colocated(cluster: &RedisCluster, api: &Api, id: &str) -> bool {
    let pattern = format!("gcp.sub.{{*}}:{}/{id}:*", api.project);
    cluster.nodes.iter().any(|server| server.command(&["KEYS", &pattern]).unwrap().contains("gcp.sub."))
}

fn labelled(name: String, value: &str) -> Topic {
    Topic { name, labels: [(LABEL.into(), value.into())].into(), ..Default::default() }
}

async fn relabel(api: &Api, topic: &str, value: &str) -> Result<Topic, Failure> {
    api.call(UpdateTopicRequest { topic: Some(labelled(topic.into(), value)), update_mask: Some(mask(&["labels"])) }).await
}

async fn the_label_is_validated_and_applies_to_later_subscriptions(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let topic = api.create_topic("orders").await;
        for value in ["", "true", "spread-"] {
            let created = api.failure(labelled(api.topic("other"), value)).await;
            for failure in [created, relabel(&api, &topic, value).await.unwrap_err()] {
                assert!(failure.code == Code::InvalidArgument && failure.message.contains(LABEL), "{value}: {failure:?}");
            }
        }
        let mut subscriptions = vec![api.create_subscription("unlabelled", &topic).await];
        for value in ["spread", "colocated"] {
            relabel(&api, &topic, value).await.unwrap();
            subscriptions.push(api.create_subscription(value, &topic).await);
        }
        if let Some(cluster) = &fixture.cluster {
            assert_eq!(["unlabelled", "spread", "colocated"].map(|id| is_colocated(cluster, &api, id)), [true, false, true]);
        }
        api.publish_texts(&topic, &["for all"]).await;
        for subscription in &subscriptions {
            assert_eq!(api.take(subscription).await.text(), "for all");
        }
    }
}
