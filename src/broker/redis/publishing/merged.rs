//! Joins the publishes that wait for a topic into one, and divides the result among them.

use std::collections::BTreeMap;

use crate::broker::{
    Append, Appended, EngineError, Target,
    common::{
        batcher::{Entry, Reply, Turn},
        matches::complement,
        merging::Merger,
    },
};

/// Messages gathered into one chunk: the most one publish may bring, and few enough for a message that stays behind not to
/// hold much memory.
const MAX_GATHERED: usize = 1000;
/// Bytes gathered into one chunk.
const MAX_GATHERED_BYTES: usize = 1 << 20;

/// Several publishes as one.
pub(super) struct MergedPublish {
    /// The number of messages of each publish.
    appends: Vec<(usize, Reply<Appended>)>,
    pub append: Append,
    /// The number of targets before those of the filtered queues.
    pub unfiltered_targets: usize,
}

impl MergedPublish {
    pub(super) fn next(turn: &mut Turn<Append, Appended>) -> Option<Self> {
        let mut merger = Merger::new(MAX_GATHERED, MAX_GATHERED_BYTES);
        let entries = turn.next_batch(|queued| merger.accepts(queued))?;

        let mut merged: Option<Append> = None;
        let mut appends = Vec::with_capacity(entries.len());
        let mut recipients = BTreeMap::new();
        for Entry { item: mut publish, reply, .. } in entries {
            let shift = merged.as_ref().map_or(0, |append| append.messages.len() as u32);
            for (queue, indexes) in std::mem::take(&mut publish.matches).accepted {
                let (_, all) = recipients.entry(queue.incarnation).or_insert((queue, Vec::new()));
                all.extend(indexes.into_iter().map(|index| index + shift));
            }

            appends.push((publish.messages.len(), reply));
            match &mut merged {
                Some(merged) => extend(merged, publish),
                None => merged = Some(publish),
            }
        }

        let mut append = merged?;
        let unfiltered_targets = append.targets.len();
        for (queue, indexes) in recipients.into_values() {
            append.targets.push(Target { queue, filtered: complement(&indexes, append.messages.len()) });
        }
        Some(Self { appends, append, unfiltered_targets })
    }

    pub(super) fn settle(self, mut result: Result<Appended, EngineError>) {
        let mut from = 0;
        for (count, reply) in self.appends {
            let own = result.as_mut().map_err(|error| error.clone()).map(|all| Appended {
                message_ids: all.message_ids[from..from + count].to_vec(),
                publish_time_ms: all.publish_time_ms,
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

fn extend(append: &mut Append, next: Append) {
    if let (Some(keys), Some(next)) = (&mut append.keys, next.keys) {
        keys.hashes.extend(next.hashes);
    }

    let shift = append.messages.len() as u32;
    append.messages.extend(next.messages);
    for (into, from) in append.targets.iter_mut().zip(next.targets) {
        into.filtered.extend(from.filtered.into_iter().map(|index| index + shift));
    }
}
