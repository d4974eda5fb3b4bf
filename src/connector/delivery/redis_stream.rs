//! The bridge between labelled topics and subscriptions and plain Redis streams.
//!
//! Every node runs a worker for each labelled resource, and the one that holds the stream's lock is active.

mod entry;
mod inbound;
mod lock;
mod outbound;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use self::{inbound::Inbound, outbound::Outbound};
use crate::{
    broker::{Kind, Record},
    connector::{
        Connector, Error, record,
        supervisor::{Placement, Role},
    },
    model::{Subscription, Topic, TopicName, resource::Labels},
};

const LABEL: &str = "redis-stream";
const BATCH_MESSAGES: usize = 250;
const BATCH_BYTES: usize = 1 << 20;

pub(in crate::connector) fn is_labelled(labels: &Labels) -> bool {
    labels.get(LABEL).is_some_and(|value| value == "true")
}

/// The setting that rules out delivery to a stream, if any.
fn conflict(subscription: &Subscription) -> Option<&'static str> {
    let push = (!subscription.push_config.endpoint.is_empty()).then_some("a push endpoint");
    push.or(subscription.enable_exactly_once_delivery.then_some("exactly-once delivery"))
}

impl Connector {
    /// Runs the bridge, if it is enabled, until the node drains.
    pub(crate) fn start_bridge(self: &Arc<Self>) {
        if self.options.redis_streams {
            self.supervise_until_drain(Bridge);
        }
    }

    /// Whether the subscription is delivered to a Redis stream.
    pub(crate) fn is_bridged(&self, subscription: &Subscription) -> bool {
        let is_eligible = !subscription.detached && conflict(subscription).is_none();
        self.options.redis_streams && is_eligible && is_labelled(&subscription.labels)
    }

    pub(in crate::connector) fn check_bridge(&self, subscription: &Subscription) -> Result<(), Error> {
        match conflict(subscription) {
            Some(setting) if self.options.redis_streams && is_labelled(&subscription.labels) => {
                Err(Error::Text(format!("A subscription with the label {LABEL}=true cannot have {setting}.")))
            }
            _ => Ok(()),
        }
    }
}

struct Bridge;

impl Role for Bridge {
    const NAME: &'static str = "redis_streams";
    const PLACEMENT: Placement = Placement::EveryNode;
    const KINDS: &'static [Kind] = &[Kind::Topic, Kind::Subscription];

    async fn select(&self, connector: &Connector, kind: Kind, records: Vec<Record>) -> Vec<String> {
        let is_bridged = |found: &Record| match kind {
            Kind::Topic => record::decode::<Topic>(found).is_ok_and(|topic| is_labelled(&topic.labels)),
            _ => record::decode(found).is_ok_and(|subscription| connector.is_bridged(&subscription)),
        };
        records.into_iter().filter(is_bridged).map(|found| found.name).collect()
    }

    #[tracing::instrument(name = "redis_stream", skip_all, fields(resource = name))]
    async fn work(self: Arc<Self>, connector: Arc<Connector>, name: String, stop: CancellationToken) {
        let Ok(topic) = TopicName::parse(&name) else {
            return connector.clone().drive(&name, stop, |channel| Outbound::open(connector, channel)).await;
        };
        if let Some(inbound) = Inbound::open(connector, topic) {
            inbound.run(stop).await;
        }
    }
}
