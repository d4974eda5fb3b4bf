//! Joins the publishes that wait for a topic into one, and divides the result among them.

use std::collections::BTreeMap;

use crate::broker::{
    Append, Appended, EngineError, QueueRef, Target,
    common::{
        batcher::{Entry, Reply, Turn},
        matches::complement,
        merging::{Merger, Publish},
    },
    engine::deduplication::{Deduplicated, Keys},
};

/// Messages gathered into one chunk: the most one publish may bring, and few enough for a message that stays behind not to
/// hold much memory.
const MAX_GATHERED: usize = 1000;
/// Bytes gathered into one chunk.
const MAX_GATHERED_BYTES: usize = 1 << 20;

pub(super) struct QueuedPublish {
    pub publish: Publish,
    /// The filtered queues that take any of the messages, with the indexes of those.
    pub accepted: Vec<(QueueRef, Vec<u32>)>,
}

/// Several publishes as one.
pub(super) struct MergedPublish {
    /// The number of messages of each publish.
    appends: Vec<(usize, Reply<Deduplicated>)>,
    pub append: Append,
    /// The number of targets before those of the filtered queues.
    pub unfiltered_targets: usize,
    pub keys: Option<Keys>,
}

impl MergedPublish {
    pub(super) fn next(turn: &mut Turn<QueuedPublish, Deduplicated>) -> Option<Self> {
        let mut merger = Merger::new(MAX_GATHERED, MAX_GATHERED_BYTES);
        let entries = turn.next_batch(|queued| merger.accepts(&queued.publish.0, queued.publish.1.as_ref()))?;

        let mut merged: Option<Publish> = None;
        let mut appends = Vec::with_capacity(entries.len());
        let mut recipients = BTreeMap::new();
        for Entry { item: QueuedPublish { publish, accepted }, reply, .. } in entries {
            let shift = merged.as_ref().map_or(0, |(append, _)| append.messages.len() as u32);
            for (queue, indexes) in accepted {
                let (_, all) = recipients.entry(queue.incarnation).or_insert((queue, Vec::new()));
                all.extend(indexes.into_iter().map(|index| index + shift));
            }

            appends.push((publish.0.messages.len(), reply));
            match &mut merged {
                Some(merged) => extend(merged, publish),
                None => merged = Some(publish),
            }
        }

        let (mut append, keys) = merged?;
        let unfiltered_targets = append.targets.len();
        for (queue, indexes) in recipients.into_values() {
            append.targets.push(Target { queue, filtered: complement(&indexes, append.messages.len()) });
        }
        Some(Self { appends, append, unfiltered_targets, keys })
    }

    pub(super) fn settle(self, mut result: Result<Deduplicated, EngineError>) {
        let mut from = 0;
        for (count, reply) in self.appends {
            let own = result.as_mut().map_err(|error| error.clone()).map(|all| Deduplicated {
                appended: Appended {
                    message_ids: all.appended.message_ids[from..from + count].to_vec(),
                    publish_time_ms: all.appended.publish_time_ms,
                },
                duplicates: all
                    .duplicates
                    .iter()
                    .filter_map(|at| at.checked_sub(from as u32))
                    .filter(|at| *at < count as u32)
                    .collect(),
                forgotten: std::mem::take(&mut all.forgotten),
            });
            reply.send(own);
            from += count;
        }
    }
}

fn extend((append, keys): &mut Publish, (next, next_keys): Publish) {
    if let (Some(keys), Some(next)) = (keys, next_keys) {
        keys.hashes.extend(next.hashes);
    }

    let shift = append.messages.len() as u32;
    append.messages.extend(next.messages);
    for (into, from) in append.targets.iter_mut().zip(next.targets) {
        into.filtered.extend(from.filtered.into_iter().map(|index| index + shift));
    }
}
