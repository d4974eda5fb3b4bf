//! Copies published messages for tails.
//!
//! Reading the backlog would miss messages that are acknowledged immediately. Instead, each node copies the matching messages
//! that it publishes into a bounded buffer, a tap, which the tail polls. A full tap skips messages and never delays a publisher.
//! Replies pass through the broker, so a tap keeps encrypted messages as they are stored.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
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
        encryption::Encryption,
        selector::{Criteria, Selector},
    },
    model::EncodedMessage,
    rules::filter::Filter,
};

/// A tap is full once it has this many messages or bytes. It then skips messages, so that publishers never wait for a tail.
const MAX_MESSAGES: usize = 2000;
const MAX_BYTES: usize = 2 << 20;
const MAX_TAPS: usize = 64;
/// A tap is removed if it is not polled for this long.
pub(in crate::connector) const TAP_LIFETIME: Duration = Duration::from_secs(30);

/// Creates a tap if necessary, and takes its messages.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::connector) struct TapRequest {
    pub id: u64,
    pub scope: TapScope,
    pub criteria: Criteria,
    /// The search text in encrypted form, because it is likely to be a part of a message. A node that cannot read it ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concealed_text: Option<String>,
}

/// The incarnations of a topic and, optionally, of one subscription with its filter.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::connector) struct TapScope {
    pub topic: u64,
    pub queue: Option<u64>,
    pub filter: String,
}

#[derive(Serialize, Deserialize)]
pub(in crate::connector) struct TapReply {
    pub instance: u64,
    /// All messages that the tap has matched. A running total also accounts for lost replies.
    pub matched: u64,
    /// The publish time, ID and base64 encoding of each message.
    pub messages: Vec<(u64, u64, String)>,
}

struct Tap {
    instance: u64,
    scope: TapScope,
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
    taps: RwLock<HashMap<u64, Arc<Tap>>>,
    encryption: OnceLock<Arc<Encryption>>,
}

impl Taps {
    pub fn decrypt_with(&self, encryption: Arc<Encryption>) {
        self.encryption.get_or_init(|| encryption);
    }

    fn may_match(&self, selector: &Selector, message: &EncodedMessage) -> bool {
        let encryption = self.encryption.get().filter(|_| message.is_encrypted());
        // The node of the tail may have a key that this node lacks.
        let may_match = |readable: EncodedMessage| {
            if readable.is_encrypted() { selector.matches_metadata(&readable) } else { selector.may_match(&readable) }
        };
        selector.may_match(message) || encryption.is_some_and(|keys| may_match(keys.readable(message.clone())))
    }

    /// Copies stored messages to the taps that want them. `recipient` is their single recipient, if they have one.
    pub fn offer(&self, topic: &TopicRef, recipient: Option<&QueueRef>, messages: &[EncodedMessage], appended: &Appended) {
        if !self.in_use.load(Relaxed) {
            return;
        }
        let applies = |tap: &&Arc<Tap>| {
            tap.scope.topic == topic.incarnation
                && recipient.is_none_or(|recipient| tap.scope.queue == Some(recipient.incarnation))
        };
        // A search under the lock would delay a poll, and the publishers of all topics would wait behind that.
        let taps: Vec<Arc<Tap>> = self.taps.read().values().filter(applies).cloned().collect();
        for tap in taps {
            for (message, id) in messages.iter().zip(&appended.message_ids) {
                if tap.filter.as_ref().is_none_or(|filter| filter.matches(message)) && self.may_match(&tap.selector, message) {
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
            let mut criteria = request.criteria.clone();
            if let Some(text) = request.concealed_text.as_deref().and_then(|text| self.encryption.get()?.reveal(text)) {
                criteria.contains = text;
            }
            let (scope, selector) = (request.scope.clone(), Selector::new(criteria).ok()?);
            let filter = (!scope.filter.is_empty()).then(|| Filter::parse(&scope.filter)).transpose().ok()?;
            taps.insert(
                request.id,
                Arc::new(Tap { instance: rand::random(), scope, filter, selector, buffer: Mutex::new(Buffer::new(0)) }),
            );
            self.in_use.store(true, Relaxed);
            crate::util::task::spawn(self.clone().expire(request.id));
        }
        let tap = taps.get(&request.id)?;
        let mut buffer = tap.buffer.lock();
        let matched = buffer.matched;
        let messages = std::mem::replace(&mut *buffer, Buffer::new(matched)).messages;
        Some(TapReply { instance: tap.instance, matched, messages })
    }

    async fn expire(self: Arc<Self>, id: u64) {
        let expiry = || self.taps.read().get(&id).map(|tap| tap.buffer.lock().polled + TAP_LIFETIME);
        while let Some(expiry) = expiry().filter(|expiry| *expiry > Instant::now()) {
            tokio::time::sleep_until(expiry).await;
        }
        self.remove(id);
    }

    pub fn remove(&self, id: u64) {
        let mut taps = self.taps.write();
        taps.remove(&id);
        self.in_use.store(!taps.is_empty(), Relaxed);
    }
}
