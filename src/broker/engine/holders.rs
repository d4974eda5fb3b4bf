//! What keeps a topic's messages stored, and how the bytes of several holders add up.

use std::collections::HashMap;

use super::records::{QueueRef, TopicRef};

/// Some of the holders of one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holders {
    pub topic: TopicRef,
    /// The topic's own retention period, if it is one of the holders.
    pub retention_ms: Option<u64>,
    pub snapshots: Vec<u64>,
    /// Snapshots that hold no later messages, each with about the bytes that it holds.
    pub closed_snapshots: Vec<(u64, u64)>,
    pub queues: Vec<QueueHolder>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct QueueHolder {
    pub queue: QueueRef,
    /// Queues with the same filter receive the same messages.
    pub filter: String,
    pub backlog_bytes: u64,
    pub retains_acked: bool,
}

impl Holders {
    pub fn none(topic: TopicRef) -> Self {
        Self { topic, retention_ms: None, snapshots: Vec::new(), closed_snapshots: Vec::new(), queues: Vec::new() }
    }

    pub fn all_snapshots(&self) -> impl Iterator<Item = u64> {
        self.snapshots.iter().copied().chain(self.closed_snapshots.iter().map(|(snapshot, _)| *snapshot))
    }

    /// Whether they keep more than backlogs.
    pub fn keep_history(&self) -> bool {
        self.retention_ms.is_some()
            || self.all_snapshots().next().is_some()
            || self.queues.iter().any(|queue| queue.retains_acked)
    }

    /// An estimate for engines that do not know the exact set. `history` is what retention and snapshots keep. Each queue's span is
    /// all that it has received since the oldest message that it needs.
    ///
    /// Spans end at the newest message, so the longest contains the others. One old message makes a span long, and then the sum of
    /// the backlogs is the better bound.
    pub fn estimate(&self, history: u64, spans: &[u64]) -> u64 {
        let mut by_filter: HashMap<&str, (u64, u64)> = HashMap::new();
        for (queue, &span) in self.queues.iter().zip(spans) {
            let (sum, longest) = by_filter.entry(&queue.filter).or_default();
            *sum += if queue.retains_acked { span } else { queue.backlog_bytes };
            *longest = span.max(*longest).max(queue.backlog_bytes);
        }

        let kept: u64 = by_filter.values().map(|&(sum, longest)| sum.min(longest)).sum();
        let spanned: u64 = by_filter.values().map(|&(_, longest)| longest).sum();
        (history + kept).min(history.max(spanned))
    }
}
