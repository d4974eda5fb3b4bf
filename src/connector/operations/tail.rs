//! Follows the messages that are published to a topic or subscription, without consuming them.
//!
//! Reading the backlog would miss messages that are acknowledged immediately. Instead, each node copies the matching messages
//! that it publishes into a bounded buffer, a tap, which the tail polls. A full tap skips messages and never delays a publisher.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    broker::{Appended, QueueRef, TopicRef},
    connector::{
        Connector, Error,
        cluster::peers::Query,
        selector::{Criteria, Selector},
    },
    model::{EncodedMessage, SubscriptionName, TopicName},
    rules::filter::Filter,
};

/// A tap is full once it has this many messages or bytes.
const MAX_MESSAGES: usize = 2000;
const MAX_BYTES: usize = 2 << 20;
const MAX_TAPS: usize = 64;
/// A tap is removed if it is not polled for this long.
const TAP_LIFETIME: Duration = Duration::from_secs(30);

/// Creates a tap if necessary, and takes its messages.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::connector) struct TapRequest {
    id: u64,
    scope: Scope,
    criteria: Criteria,
}

/// The incarnations of a topic and, optionally, of one subscription with its filter.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Scope {
    topic: u64,
    queue: Option<u64>,
    filter: String,
}

#[derive(Serialize, Deserialize)]
pub(in crate::connector) struct TapReply {
    instance: u64,
    /// All messages that the tap has matched. A running total also accounts for lost replies.
    matched: u64,
    /// The publish time, ID and base64 encoding of each message.
    messages: Vec<(u64, u64, String)>,
}

struct Tap {
    instance: u64,
    scope: Scope,
    filter: Option<Filter>,
    selector: Selector,
    buffer: Mutex<Buffer>,
}

struct Buffer {
    polled: Instant,
    matched: u64,
    bytes: usize,
    messages: Vec<(u64, u64, String)>,
}

impl Buffer {
    fn new(matched: u64) -> Self {
        Self { polled: Instant::now(), matched, bytes: 0, messages: Vec::new() }
    }
}

#[derive(Default)]
pub(in crate::connector) struct Taps {
    /// Spares publishers the lock while there are no taps.
    in_use: AtomicBool,
    taps: RwLock<HashMap<u64, Tap>>,
}

impl Taps {
    /// Copies stored messages to the taps that want them. `only` is their single recipient, if they have one.
    pub fn offer(&self, topic: &TopicRef, only: Option<&QueueRef>, messages: &[EncodedMessage], appended: &Appended) {
        if !self.in_use.load(Relaxed) {
            return;
        }
        let applies = |tap: &&Tap| {
            tap.scope.topic == topic.incarnation && only.is_none_or(|only| tap.scope.queue == Some(only.incarnation))
        };
        for tap in self.taps.read().values().filter(applies) {
            for (message, id) in messages.iter().zip(&appended.message_ids) {
                if tap.filter.as_ref().is_none_or(|filter| filter.matches(message)) && tap.selector.may_match(message) {
                    let mut buffer = tap.buffer.lock();
                    buffer.matched += 1;
                    if buffer.messages.len() < MAX_MESSAGES && buffer.bytes < MAX_BYTES {
                        buffer.bytes += message.wire().len();
                        buffer.messages.push((appended.publish_time_ms, *id, STANDARD.encode(message.wire())));
                    }
                }
            }
        }
    }

    /// Returns `None` if the tap cannot be created.
    pub fn drain(self: &Arc<Self>, request: &TapRequest) -> Option<TapReply> {
        let mut taps = self.taps.write();
        if taps.len() < MAX_TAPS && !taps.contains_key(&request.id) {
            let (scope, selector) = (request.scope.clone(), Selector::new(request.criteria.clone()).ok()?);
            let filter = (!scope.filter.is_empty()).then(|| Filter::parse(&scope.filter)).transpose().ok()?;
            taps.insert(
                request.id,
                Tap { instance: rand::random(), scope, filter, selector, buffer: Mutex::new(Buffer::new(0)) },
            );
            self.in_use.store(true, Relaxed);
            tokio::spawn(self.clone().expire(request.id));
        }
        let tap = taps.get_mut(&request.id)?;
        let matched = tap.buffer.get_mut().matched;
        let messages = std::mem::replace(tap.buffer.get_mut(), Buffer::new(matched)).messages;
        Some(TapReply { instance: tap.instance, matched, messages })
    }

    async fn expire(self: Arc<Self>, id: u64) {
        let expiry = || self.taps.read().get(&id).map(|tap| tap.buffer.lock().polled + TAP_LIFETIME);
        while let Some(expiry) = expiry().filter(|expiry| *expiry > Instant::now()) {
            tokio::time::sleep_until(expiry).await;
        }
        self.remove(id);
    }

    fn remove(&self, id: u64) {
        let mut taps = self.taps.write();
        taps.remove(&id);
        self.in_use.store(!taps.is_empty(), Relaxed);
    }
}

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

    async fn resolve(&self, connector: &Connector) -> Result<Scope, Error> {
        match self {
            Self::Topic(name) => {
                Ok(Scope { topic: connector.topic(name).await?.topic.incarnation, queue: None, filter: String::new() })
            }
            Self::Subscription(name) => {
                let entry = connector.subscription(name).await?;
                let subscription = &entry.subscription;
                if subscription.detached {
                    return Err(Error::Detached(name.id().to_owned()));
                }
                Ok(Scope {
                    topic: subscription.topic_incarnation,
                    queue: Some(subscription.incarnation),
                    filter: subscription.filter.clone(),
                })
            }
        }
    }
}

/// What was published between two polls.
#[derive(Default)]
pub(crate) struct Batch {
    /// With their publish times and IDs, in that order.
    pub messages: Vec<(u64, u64, EncodedMessage)>,
    pub skipped: u64,
    pub unreachable_nodes: Vec<String>,
}

pub(crate) struct Tail {
    connector: Arc<Connector>,
    source: Source,
    request: TapRequest,
    selector: Selector,
    /// The last total of each tap.
    matched: HashMap<u64, u64>,
    polled: Instant,
}

impl Tail {
    /// The tail includes the messages that are published after its first poll.
    pub async fn new(connector: Arc<Connector>, source: Source, criteria: Criteria) -> Result<Self, Error> {
        let selector = Selector::new(criteria.clone())?;
        let request = TapRequest { id: rand::random(), scope: source.resolve(&connector).await?, criteria };
        Ok(Self { connector, source, request, selector, matched: HashMap::new(), polled: Instant::now() })
    }

    pub async fn poll(&mut self) -> Result<Batch, Error> {
        if std::mem::replace(&mut self.polled, Instant::now()).elapsed() >= TAP_LIFETIME {
            return Err(Error::Text(format!("The tail was not read for {} seconds and has ended.", TAP_LIFETIME.as_secs())));
        }
        if self.source.resolve(&self.connector).await? != self.request.scope {
            return Err(Error::Text(format!("{} was deleted and created again.", self.source.name())));
        }
        let replies = self.connector.query_nodes::<TapReply>(&Query::Tap(Box::new(self.request.clone()))).await?;
        let mut batch = Batch { unreachable_nodes: replies.unreachable, ..Batch::default() };
        for (node, reply) in replies.received {
            let before = self.matched.insert(reply.instance, reply.matched).unwrap_or_default();
            batch.skipped += reply.matched.saturating_sub(before + reply.messages.len() as u64);
            for (publish_time_ms, id, encoded) in reply.messages {
                let wire = STANDARD.decode(encoded).map_err(|error| Error::Internal(format!("reply of node {node}: {error}")))?;
                let message = EncodedMessage::scan_system(wire.into())?;
                if self.selector.matches(&self.connector, &id.to_string(), &message).await {
                    batch.messages.push((publish_time_ms, id, message));
                }
            }
        }
        batch.messages.sort_by_key(|(publish_time_ms, id, _)| (*publish_time_ms, *id));
        Ok(batch)
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.connector.taps.remove(self.request.id);
    }
}
