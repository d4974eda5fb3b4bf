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
use super::Delivery;
use crate::{
    broker::{Kind, Record},
    connector::{
        record,
        resources::redis_stream::is_labelled,
        supervisor::{Placement, Role, Supervisor},
    },
    model::{Topic, TopicName},
};

const BATCH_MESSAGES: usize = 250;
const BATCH_BYTES: usize = 1 << 20;

impl Delivery {
    /// Runs the bridge, if it is enabled, until the node drains.
    pub(crate) fn start_bridge(self: &Arc<Self>, supervisor: &Supervisor) {
        if self.node.options.redis_streams {
            supervisor.spawn_role(self, Bridge);
        }
    }
}

struct Bridge;

impl Role for Bridge {
    type Owner = Delivery;

    const NAME: &'static str = "redis_streams";
    const PLACEMENT: Placement = Placement::EveryNode;
    const KINDS: &'static [Kind] = &[Kind::Topic, Kind::Subscription];

    async fn select(&self, delivery: &Delivery, kind: Kind, records: Vec<Record>) -> Vec<String> {
        let is_bridged = |found: &Record| match kind {
            Kind::Topic => record::decode::<Topic>(found).is_ok_and(|topic| is_labelled(&topic.labels)),
            _ => record::decode(found).is_ok_and(|subscription| delivery.node.options.is_bridged(&subscription)),
        };
        records.into_iter().filter(is_bridged).map(|found| found.name).collect()
    }

    #[tracing::instrument(name = "redis_stream", skip_all, fields(resource = name))]
    async fn work(self: Arc<Self>, delivery: Arc<Delivery>, name: String, stop: CancellationToken) {
        let Ok(topic) = TopicName::parse(&name) else {
            delivery.drive_serially(&name, stop, |state| Outbound::open(delivery.clone(), state)).await;
            return;
        };
        if let Some(inbound) = Inbound::open(delivery, topic) {
            inbound.run(stop).await;
        }
    }
}
