//! Appends published messages to the log and to their topic's queues.

use std::{sync::atomic::Ordering, time::Duration};

use super::{
    Shared, encode,
    keys::Recorded,
    log::{AppendKind, Body},
    op::{Op, Ranges, Recipient},
    state::State,
    unwanted,
};
use crate::{
    broker::{
        Append, Appended, EngineError,
        common::matches::{FEW_FILTERED_QUEUES, Matches, complement},
        engine::deduplication::Keys,
    },
    model::{EncodedMessage, Seal},
};

/// While the disk is behind, publishers wait rather than fail: this long at most, and this long between two attempts.
pub(super) const BEHIND_PATIENCE: Duration = Duration::from_secs(10);
pub(super) const BEHIND_PAUSE: Duration = Duration::from_millis(2);

/// What became of an append.
enum Placed {
    At {
        /// The log position that makes the messages, their keys and the first copies of duplicates durable. `None` if nothing
        /// has to be.
        position: Option<u64>,
        /// The index of each duplicate and the ID of its first copy.
        duplicates: Vec<(u32, u64)>,
        forgotten: u64,
    },
    /// Not placed: others of the topic were published at this time already.
    Before(u64),
}

impl Shared {
    pub(super) async fn append(&self, mut append: Append) -> Result<Appended, EngineError> {
        self.open()?;
        let count = append.messages.len() as u64;
        let first_id = self.next_message_id.fetch_add(count, Ordering::Relaxed);
        let mut publish_time_ms = self.clock.now_ms();
        let mut seals_now = seals(count, first_id, publish_time_ms);
        let mut keys: Vec<u64> = append.messages.iter().map(|m| m.ordering_key_hash()).collect();
        if keys.iter().all(|k| *k == 0) {
            keys.clear();
        }

        let matches = std::mem::take(&mut append.matches);
        let mut filtered = Vec::new();
        let recipients = (matches.filtered_queues().len() > FEW_FILTERED_QUEUES).then(|| recipients(&append, &matches));
        if recipients.is_none() {
            append = matches.expand(append);
            filtered
                .extend(append.targets.drain(..).filter(|t| !t.filtered.is_empty()).map(|t| (t.queue.incarnation, t.filtered)));
        }

        let topic = append.topic.incarnation;
        let mut op = Op::Append {
            now_ms: publish_time_ms,
            published_ms: publish_time_ms,
            topic,
            first_id,
            first_sequence: 0,
            keys,
            filtered,
            recipients,
        };
        let until = tokio::time::Instant::now() + BEHIND_PATIENCE;
        let (position, duplicates, forgotten) = loop {
            let bodies = bodies(&append.messages, &seals_now);
            match self.place(append.route_version, &mut op, publish_time_ms, &bodies, append.keys.as_ref()) {
                Ok(Placed::At { position, duplicates, forgotten }) => break (position, duplicates, forgotten),
                Ok(Placed::Before(time_ms)) => {
                    publish_time_ms = time_ms;
                    seals_now = seals(count, first_id, publish_time_ms);
                }
                Err(EngineError::Unavailable(_)) if self.log.is_behind() && tokio::time::Instant::now() < until => {
                    tokio::time::sleep(BEHIND_PAUSE).await;
                    self.open()?;
                }
                Err(error) => return Err(error),
            }
        };
        if let Some(position) = position {
            self.log.durable(position).await?;
        }
        let mut message_ids: Vec<u64> = (first_id..first_id + count).collect();
        duplicates.iter().for_each(|(at, id)| message_ids[*at as usize] = *id);
        let duplicates = duplicates.into_iter().map(|(at, _)| at).collect();
        Ok(Appended { message_ids, publish_time_ms, duplicates, forgotten })
    }

    /// Appends messages, which say that they were published at `publish_time_ms`, and hands them to the topic's queues. `once`
    /// holds the keys for duplicate detection; the `keys` of `op` are hashes of ordering keys.
    fn place(
        &self,
        route_version: u64,
        op: &mut Op,
        publish_time_ms: u64,
        bodies: &[Body<'_>],
        once: Option<&Keys>,
    ) -> Result<Placed, EngineError> {
        let Op::Append { now_ms, published_ms, topic, first_id, first_sequence, .. } = op else {
            unreachable!("only appends are placed")
        };
        let (topic, first_id) = (*topic, *first_id);
        let mut state = self.state.lock();
        let time_ms = self.tick(&mut state);
        let log = state.topics.get(&topic).filter(|t| !t.closed).ok_or(EngineError::Gone)?;
        if log.route_version != route_version {
            return Err(EngineError::Stale);
        }
        if publish_time_ms < log.earliest_publish_ms() {
            return Ok(Placed::Before(log.earliest_publish_ms()));
        }
        // Time may have gone on since; a seek goes by what the messages say.
        *published_ms = publish_time_ms;
        *first_sequence = log.next_sequence();
        *now_ms = time_ms;
        let duplicates = once.map_or_else(Vec::new, |once| state.keys.find(topic, &once.hashes, time_ms));
        let recorded = once.and_then(|once| new_keys(&state, topic, first_id, once, &duplicates));
        let wanted = unwanted::remove(&state, op, bodies, &duplicates);
        let (op, bodies) = wanted.as_ref().map_or((&*op, bodies), |(op, bodies)| (op, &bodies[..]));
        if bodies.is_empty() && recorded.is_none() {
            // A first copy may still be waiting for its sync.
            let position = duplicates.first().map(|_| self.log.position());
            return Ok(Placed::At { position, duplicates, forgotten: 0 });
        }
        state.limits.admit_publish()?;
        self.store_upgrade_time(&mut state)?;
        let mut header = encode(if bodies.is_empty() { &Op::Pages } else { op })?;
        if let Some(recorded) = &recorded {
            header = recorded.encode(header).map_err(|e| EngineError::Unavailable(format!("record not encodable: {e}")))?;
        }
        let placed = self.log.append(AppendKind::Data, true, &header, bodies)?;
        let forgotten = recorded.map_or(0, |recorded| state.keys.record(&recorded));
        if !bodies.is_empty() {
            let Op::Append { keys, filtered, recipients, .. } = op else { unreachable!("see above") };
            let end = state.append(topic, keys, filtered, recipients.as_deref(), publish_time_ms, &placed.bodies);
            if let Some(log) = state.topics.get_mut(&topic) {
                log.sealed(publish_time_ms);
            }
            state.await_durable(placed.position, topic, end, recipients.as_deref());
        }
        Ok(Placed::At { position: Some(placed.position), duplicates, forgotten })
    }
}

fn recipients(append: &Append, matches: &Matches) -> Vec<Recipient> {
    let count = append.messages.len();
    let ranges = |indexes: &[u32]| Ranges::new(indexes.iter().copied().map(u64::from).collect());

    let mut recipients: Vec<_> = matches.accepted.iter().map(|(queue, taken)| (queue.incarnation, ranges(taken))).collect();
    for target in append.targets.iter().filter(|target| target.filtered.len() < count) {
        let taken =
            if target.filtered.is_empty() { Ranges::below(count as u32) } else { ranges(&complement(&target.filtered, count)) };
        recipients.push((target.queue.incarnation, taken));
    }
    recipients
}

/// The keys of the messages that are not duplicates, if there are any.
fn new_keys(state: &State, topic: u64, first_id: u64, once: &Keys, duplicates: &[(u32, u64)]) -> Option<Recorded> {
    let new = (0..).zip(&once.hashes).filter(|(at, _)| duplicates.binary_search_by_key(at, |(at, _)| *at).is_err());
    let mut keys = Vec::with_capacity(once.hashes.len() - duplicates.len());
    keys.extend(new.filter_map(|(at, hash)| Some((hash.as_ref()?.to_le_bytes(), at))));
    let limit = once.limit.min(state.keys.share(topic, state.limits.key_budget()));
    (!keys.is_empty()).then_some(Recorded { topic, now_ms: state.now_ms, window_ms: once.window_ms, limit, first_id, keys })
}

/// What is added to messages before they are stored, one after the other, and where each part ends.
pub(super) fn seals(count: u64, first_id: u64, publish_time_ms: u64) -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::with_capacity(count as usize * Seal::BYTES);
    let seal = Seal::new(publish_time_ms);
    let sealed = |id| {
        seal.put(id, &mut bytes);
        bytes.len()
    };
    let ends = (first_id..first_id + count).map(sealed).collect();
    (bytes, ends)
}

/// The stored encodings of messages with their [`seals`].
pub(super) fn bodies<'a>(messages: &'a [EncodedMessage], (bytes, ends): &'a (Vec<u8>, Vec<usize>)) -> Vec<Body<'a>> {
    let begins = std::iter::once(&0).chain(ends);
    messages.iter().zip(begins.zip(ends)).map(|(message, (begin, end))| [&message.wire()[..], &bytes[*begin..*end]]).collect()
}
