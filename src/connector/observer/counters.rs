//! This node's counters of one resource, for the console to add up.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use super::Observer;
use crate::{broker::QueueRef, connector::observer::meters::PushAnswer};

/// By name. Nodes of different releases exchange them.
pub(crate) type Counters = BTreeMap<String, u64>;

impl Observer {
    /// `None` if the topic shares its counters with others.
    pub(in crate::connector) fn topic_counters(&self, channel: &str) -> Option<Counters> {
        let meter = self.meters.topics.own(&Arc::from(channel))?;
        let counters = [
            ("messages", meter.messages.load(Relaxed)),
            ("bytes", meter.bytes.load(Relaxed)),
            ("rejected", meter.invalid_requests.load(Relaxed) + meter.failed_requests.load(Relaxed)),
            ("duplicates", self.deduplication_meters.existing(channel).map_or(0, |meter| meter.duplicates.load(Relaxed))),
        ];
        Some(counters.into_iter().map(|(name, count)| (name.to_owned(), count)).collect())
    }

    /// `None` if the subscription shares its counters with others.
    pub(in crate::connector) async fn subscription_counters(&self, queue: &QueueRef) -> Option<Counters> {
        let meter = self.meters.subscriptions.own(&queue.channel)?;
        let expired = self.broker.stats(queue).await.ok().and_then(|stats| stats.expired_leases);
        let counters = [
            ("sent", meter.sent_by_type().map(|(_, (messages, _))| messages).sum::<u64>()),
            ("acknowledged", meter.acknowledged.load(Relaxed) + meter.pushed_so_far(PushAnswer::Acknowledged)),
            ("nacked", meter.nacked.load(Relaxed)),
            ("extended", meter.extended.load(Relaxed)),
            ("rejected", meter.refused.load(Relaxed)),
            ("pulls", meter.pulls.load(Relaxed)),
            ("dead_lettered", meter.dead_lettered.load(Relaxed)),
        ];
        let counters = counters.into_iter().chain(expired.map(|count| ("expired", count)));
        Some(counters.map(|(name, count)| (name.to_owned(), count)).collect())
    }
}
