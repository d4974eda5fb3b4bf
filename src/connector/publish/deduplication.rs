//! The keys of a request's messages for duplicate detection, and the duplicates within the request. The broker looks up and
//! records the keys.

use std::{borrow::Cow, collections::HashMap};

use bytes::Bytes;
use siphasher::sip128::SipHasher24;

use super::request::{Duplicates, Messages, PublishRequest};
use crate::{
    broker::engine::deduplication::{Keys, without},
    connector::TopicEntry,
    model::{EncodedMessage, migration::is_tagged},
};

/// Keys per topic: 16,000 messages per second in the default window, or 115 in the longest.
pub(crate) const MAX_KEYS: u64 = 10_000_000;

/// The key of each message of a request; empty if no message can be a duplicate.
#[derive(Default)]
pub(super) struct Hashes(Vec<Option<u128>>);

impl Hashes {
    pub fn of_request(request: &PublishRequest<'_>, topic: &TopicEntry, messages: &[EncodedMessage]) -> Self {
        match (request.duplicates, request.messages) {
            (Duplicates::Never, _) => Self::default(),
            (Duplicates::SameKeyAndOriginal, Messages::New(requested)) => Self::of_copies(topic, messages, requested),
            (Duplicates::SameKey | Duplicates::SameKeyAndOriginal, _) => Self::read(topic, messages),
        }
    }

    pub fn read(topic: &TopicEntry, messages: &[EncodedMessage]) -> Self {
        let Some(settings) = &topic.deduplication else { return Self::default() };
        Self(messages.iter().map(|message| settings.hash(topic.reference.incarnation, message)).collect())
    }

    /// The keys of copies. The source has kept their originals apart, so a copy is a duplicate only of another copy of the same
    /// original. `requested` are the messages as they were sent, with the ID and publish time of that original.
    fn of_copies(topic: &TopicEntry, messages: &[EncodedMessage], requested: &[Bytes]) -> Self {
        let Self(keys) = Self::read(topic, messages);
        let key = |((key, message), wire): ((Option<u128>, _), &Bytes)| match EncodedMessage::sealed(wire) {
            Some((id, published_ms)) => {
                let original = [&key?.to_le_bytes()[..], &published_ms.to_le_bytes(), id.as_bytes()].concat();
                Some(SipHasher24::new_with_keys(topic.reference.incarnation, 1).hash(&original).as_u128())
            }
            // A mirror's copy can be tagged without naming its original.
            None => key.filter(|_| !is_tagged(message)),
        };
        Self(keys.into_iter().zip(messages).zip(requested).map(key).collect())
    }

    pub fn get(&self, index: usize) -> Option<u128> {
        self.0.get(index).copied().flatten()
    }

    /// The keys of the messages that transforms `kept`. A dropped message records no key, because it has no stored copy.
    pub fn of_kept(&self, kept: Option<&[bool]>) -> Self {
        Self((0..).zip(&self.0).filter(|(index, _)| kept.is_none_or(|kept| kept[*index])).map(|(_, hash)| *hash).collect())
    }

    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}

/// The messages of a request as they go to the broker: without those that repeat a key of the same request.
pub(super) struct UniqueMessages<'a> {
    pub messages: Cow<'a, [EncodedMessage]>,
    pub keys: Option<Keys>,
    repeats: Vec<Repeat>,
}

/// A message that was left out. Both fields are indexes into the request.
#[derive(Clone)]
struct Repeat {
    index: u32,
    first_copy: u32,
}

impl<'a> UniqueMessages<'a> {
    pub fn new(topic: &TopicEntry, messages: &'a [EncodedMessage], Hashes(mut hashes): Hashes) -> Self {
        let mut unique = Self { messages: messages.into(), keys: None, repeats: Vec::new() };
        let Some(settings) = topic.deduplication.as_ref().filter(|_| hashes.iter().any(Option::is_some)) else { return unique };
        let mut firsts = HashMap::with_capacity(hashes.len());
        for (index, hash) in (0..).zip(&hashes).filter_map(|(index, hash)| Some((index, (*hash)?))) {
            let first_copy = *firsts.entry(hash).or_insert(index);
            if first_copy != index {
                unique.repeats.push(Repeat { index, first_copy });
            }
        }
        if !unique.repeats.is_empty() {
            let indexes: Vec<u32> = unique.repeats.iter().map(|repeat| repeat.index).collect();
            unique.messages = without(messages, &indexes).into();
            hashes = without(&hashes, &indexes);
        }
        unique.keys = Some(Keys { hashes, window_ms: settings.window.as_millis() as u64, limit: MAX_KEYS });
        unique
    }

    /// The same with another form of each message.
    pub fn with_messages(&self, messages: Vec<EncodedMessage>) -> UniqueMessages<'static> {
        UniqueMessages { messages: messages.into(), keys: self.keys.clone(), repeats: self.repeats.clone() }
    }

    /// How many messages were left out.
    pub fn repeats(&self) -> usize {
        self.repeats.len()
    }

    /// The IDs of all messages of the request, from those of [`messages`](Self::messages).
    pub fn all_ids(&self, mut ids: Vec<u64>) -> Vec<u64> {
        for repeat in &self.repeats {
            ids.insert(repeat.index as usize, ids[repeat.first_copy as usize]);
        }
        ids
    }
}
