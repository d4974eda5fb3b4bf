//! Follows the messages that are published to a topic or subscription, without consuming them.

use std::{collections::HashMap, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use tokio::time::Instant;

use super::Operations;
use crate::{
    connector::{
        ConnectorError,
        observer::taps::{TAP_LIFETIME, TapReply, TapRequest, TapScope},
        peers::Query,
        resources::Resources,
        selector::{Criteria, Selector},
    },
    model::{EncodedMessage, Subscription, SubscriptionName, TopicName},
};

pub(crate) enum Source {
    Topic(TopicName),
    Subscription(SubscriptionName),
}

impl Source {
    pub fn name(&self) -> &str {
        match self {
            Self::Topic(name) => name.as_str(),
            Self::Subscription(name) => name.as_str(),
        }
    }

    async fn resolve(&self, resources: &Resources) -> Result<TapScope, ConnectorError> {
        match self {
            Self::Topic(name) => {
                Ok(TapScope { topic: resources.topic(name).await?.topic.incarnation, queue: None, filter: String::new() })
            }
            Self::Subscription(name) => {
                let entry = resources.subscription(name).await?;
                let subscription = &entry.subscription;
                if subscription.detached {
                    return Err(ConnectorError::Detached(name.id().to_owned()));
                }
                check_topic(resources, subscription).await?;
                Ok(TapScope {
                    topic: subscription.topic_incarnation,
                    queue: Some(subscription.incarnation),
                    filter: subscription.filter.clone(),
                })
            }
        }
    }
}

/// Fails if the subscription can receive nothing more, because its topic was deleted.
async fn check_topic(resources: &Resources, subscription: &Subscription) -> Result<(), ConnectorError> {
    let (topic, incarnation) = (&subscription.topic, subscription.topic_incarnation);
    if resources.topic(topic).await.is_ok_and(|entry| entry.topic.incarnation == incarnation) {
        return Ok(());
    }

    // The cache can be behind the subscription.
    match resources.records.read_stored_topic(topic).await {
        Ok((stored, _)) if stored.topic.incarnation == incarnation => Ok(()),
        Ok(_) | Err(ConnectorError::NotFound(_)) => {
            Err(ConnectorError::Text(format!("The topic of {} was deleted, so it receives no messages.", subscription.name)))
        }
        Err(error) => Err(error),
    }
}

/// What was published between two polls.
#[derive(Default)]
pub(crate) struct TailPage {
    /// With their publish times and IDs, in that order.
    pub messages: Vec<(u64, u64, EncodedMessage)>,
    pub skipped: u64,
    /// The messages that could match, but whose data this node cannot decrypt.
    pub unsearched: u64,
    pub unreachable_nodes: Vec<String>,
}

pub(crate) struct Tail {
    operations: Arc<Operations>,
    source: Source,
    request: TapRequest,
    selector: Selector,
    /// The last total of each tap.
    matched: HashMap<u64, u64>,
    polled: Instant,
}

impl Tail {
    /// The tail includes the messages that are published after its first poll.
    pub async fn new(operations: Arc<Operations>, source: Source, mut criteria: Criteria) -> Result<Self, ConnectorError> {
        let selector = Selector::new(criteria.clone())?;
        let concealed_text = match criteria.contains.as_str() {
            "" => None,
            text => operations.encryption.conceal(text)?,
        };
        if concealed_text.is_some() {
            criteria.contains.clear();
        }

        let request =
            TapRequest { id: rand::random(), scope: source.resolve(&operations.resources).await?, criteria, concealed_text };
        Ok(Self { operations, source, request, selector, matched: HashMap::new(), polled: Instant::now() })
    }

    pub async fn poll(&mut self) -> Result<TailPage, ConnectorError> {
        if std::mem::replace(&mut self.polled, Instant::now()).elapsed() >= TAP_LIFETIME {
            return Err(ConnectorError::Text(format!(
                "The tail was not read for {} seconds and has ended.",
                TAP_LIFETIME.as_secs()
            )));
        }
        if self.source.resolve(&self.operations.resources).await? != self.request.scope {
            return Err(ConnectorError::Text(format!("{} was deleted and created again.", self.source.name())));
        }
        let replies = self.operations.peers.query::<TapReply>(&Query::Tap(Box::new(self.request.clone()))).await?;
        let mut page = TailPage { unreachable_nodes: replies.unreachable, ..TailPage::default() };
        for (node, reply) in replies.received {
            let before = self.matched.insert(reply.instance, reply.matched).unwrap_or_default();
            page.skipped += reply.matched.saturating_sub(before + reply.messages.len() as u64);
            for (publish_time_ms, id, encoded) in reply.messages {
                let wire = STANDARD
                    .decode(encoded)
                    .map_err(|error| ConnectorError::Internal(format!("reply of node {node}: {error}")))?;
                let message = self.operations.encryption.readable(EncodedMessage::scan_system(wire.into())?);
                if self.operations.selects(&self.selector, &id.to_string(), &message).await {
                    page.messages.push((publish_time_ms, id, message));
                } else if self.selector.is_undecided(&id.to_string(), &message) {
                    page.unsearched += 1;
                }
            }
        }
        page.messages.sort_by_key(|(publish_time_ms, id, _)| (*publish_time_ms, *id));
        Ok(page)
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.operations.observer.taps.remove(self.request.id);
    }
}
