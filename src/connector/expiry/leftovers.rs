//! Expires the subscriptions that a topic's labels select, after minutes instead of days.
//!
//! The time of last use that a broker stores is too coarse for that. So while a topic has the labels, the leader asks every node
//! in each round what it remembers, and deletes nothing unless all have replied. A node that stops takes its memory with it, and
//! its clients need time to reconnect, so such a *disturbance* starts a new period. They need much longer if they are
//! [*stranded*](crate::connector::cluster::stranding).

mod rounds;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

pub(super) use self::rounds::{Rounds, run};
use super::Expiry;
use crate::{
    broker::{EngineError, TopicRef},
    connector::{
        ConnectorError, SubscriptionEntry,
        catalog::topic_ref,
        cluster::liveness::Instance,
        observer::uses::UseReport,
        peers::Query,
        resources::{redis_stream, topics::StoredTopic},
    },
    model::{ExpirationPolicy, Subscription, SubscriptionName, TopicName, labels::INCOMPLETE_LABEL},
    rules::expiry::{ExpiryRule, Interruptions, LastUse},
};

/// A topic whose labels are in effect.
#[derive(Clone, PartialEq)]
struct Labelled {
    name: TopicName,
    reference: TopicRef,
    expiry: ExpiryRule,
}

impl Labelled {
    /// The subscriptions of an incomplete topic are still being restored.
    fn of(stored: &StoredTopic) -> Option<Self> {
        let topic = &stored.topic;
        let expiry = stored.expiry().filter(|_| !topic.labels.contains_key(INCOMPLETE_LABEL))?.clone();
        Some(Self { name: topic.name.clone(), reference: topic_ref(&topic.name, topic.incarnation), expiry })
    }

    fn selects(&self, name: &SubscriptionName) -> bool {
        name.project() == self.name.project() && self.expiry.matches(name.id())
    }
}

/// What the nodes remember of some subscriptions.
pub(crate) struct KnownUses {
    by_incarnation: HashMap<u64, LastUse>,
    interruptions: Interruptions,
    /// The other live nodes.
    nodes: BTreeSet<Instance>,
    /// A sentence for each node that has not said.
    pub gaps: Vec<String>,
}

impl KnownUses {
    pub fn of(&self, incarnation: u64) -> LastUse {
        self.by_incarnation.get(&incarnation).copied().unwrap_or_default()
    }
}

/// What a topic's labels will do.
pub(crate) struct Forecast {
    pub expiry: ExpiryRule,
    /// Each with its last use, and its deadline unless it is open or there are gaps.
    pub subscriptions: Vec<(SubscriptionName, LastUse, Option<u64>)>,
    pub disturbed_ms: u64,
    /// Nothing expires while there are any.
    pub gaps: Vec<String>,
}

fn can_expire(entry: &SubscriptionEntry) -> bool {
    let Subscription { push_config, labels, expiration_policy, .. } = &entry.subscription;
    let is_pulled = push_config.endpoint.is_empty() && entry.export.is_none() && !redis_stream::is_labelled(labels);

    is_pulled && !entry.controls.is_paused && *expiration_policy != ExpirationPolicy::Never
}

impl Expiry {
    pub(crate) async fn known_uses(&self, incarnations: Vec<u64>) -> Result<KnownUses, ConnectorError> {
        let (replies, nodes, vanished_ms) = self.peers.poll_live::<UseReport>(&Query::Uses(incarnations)).await?;
        self.membership.stranding.note_vanished(vanished_ms);

        let gap = |node: &String| match replies.unsupported.contains(node) {
            true => format!("Node {node} runs an earlier release."),
            false => format!("Node {node} did not reply."),
        };
        let mut gaps: Vec<_> = replies.unreachable.iter().map(gap).collect();
        if replies.received.len() + replies.unreachable.len() <= nodes.len() {
            gaps.push("A node is starting or stopping.".into());
        }

        let interruptions = Interruptions { disturbed_ms: 0, stranded_ms: vanished_ms };
        let mut known = KnownUses { by_incarnation: HashMap::new(), interruptions, nodes, gaps };
        for (_, report) in replies.received {
            let Interruptions { disturbed_ms, stranded_ms } = &mut known.interruptions;
            *disturbed_ms = report.disturbed_ms.max(*disturbed_ms);
            // Tests move the emulator's clock in order to see subscriptions expire.
            if !self.options.emulator {
                *stranded_ms = report.stranded_ms.max(*stranded_ms);
            }

            for (incarnation, last) in report.uses {
                known.by_incarnation.insert(incarnation, known.of(incarnation).merge(last));
            }
        }
        Ok(known)
    }

    /// The subscriptions to which a topic's labels apply.
    async fn candidates(&self, topic: &Labelled) -> Result<Vec<Arc<SubscriptionEntry>>, ConnectorError> {
        let route = match self.broker.route(&topic.reference).await {
            Err(EngineError::Gone) => return Ok(Vec::new()),
            route => route?,
        };

        let mut candidates = Vec::new();
        for attached in route.subscriptions {
            let name = SubscriptionName::parse(&attached.name)?;
            if !topic.selects(&name) {
                continue;
            }

            match self.resources.subscription(&name).await {
                Ok(entry) if entry.queue.incarnation == attached.incarnation && can_expire(&entry) => candidates.push(entry),
                // An unreadable record is left to the operator.
                Ok(_) | Err(ConnectorError::NotFound(_) | ConnectorError::Internal(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(candidates)
    }

    /// The period of its topic's labels, if they apply to a subscription.
    pub(crate) async fn expiry_period_ms(&self, name: &SubscriptionName) -> Option<u64> {
        let entry = self.resources.subscription(name).await.ok()?;
        let (stored, _) = self.resources.records.read_stored_topic(&entry.subscription.topic).await.ok()?;
        let topic = Labelled::of(&stored).filter(|_| stored.topic.incarnation == entry.subscription.topic_incarnation)?;

        (topic.selects(name) && can_expire(&entry)).then_some(topic.expiry.period_ms)
    }

    /// `None` if the topic's labels are not in effect. This does not count as use.
    pub(crate) async fn forecast_expiry(&self, stored: &StoredTopic) -> Result<Option<Forecast>, ConnectorError> {
        let Some(topic) = Labelled::of(stored) else { return Ok(None) };
        let candidates = self.candidates(&topic).await?;
        let known = self.known_uses(candidates.iter().map(|entry| entry.queue.incarnation).collect()).await?;

        let forecast = |entry: &Arc<SubscriptionEntry>| {
            let last = known.of(entry.queue.incarnation);
            let deadline_ms = topic.expiry.deadline_ms(last, known.interruptions).filter(|_| known.gaps.is_empty());
            (entry.subscription.name.clone(), last, deadline_ms)
        };
        let mut subscriptions: Vec<_> = candidates.iter().map(forecast).collect();
        subscriptions.sort_by_key(|(_, _, deadline_ms)| deadline_ms.unwrap_or(u64::MAX));

        let disturbed_ms = known.interruptions.disturbed_ms.max(known.interruptions.stranded_ms);
        Ok(Some(Forecast { expiry: topic.expiry, subscriptions, disturbed_ms, gaps: known.gaps }))
    }
}
