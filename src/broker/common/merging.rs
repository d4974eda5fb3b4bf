//! Decides which publishes of a topic can be stored as one.

use std::collections::HashSet;

use crate::broker::Append;

/// What the publishes of a batch have in common.
struct Settings {
    route_version: u64,
    /// The incarnations of the targets.
    queues: Vec<u64>,
    /// The window and the limit of duplicate detection.
    detection: Option<(u64, u64)>,
}

/// Follows one batch as it is assembled.
pub struct Merger {
    messages_left: usize,
    bytes_left: usize,
    /// Those of the first publish.
    settings: Option<Settings>,
    hashes: HashSet<u128>,
}

impl Merger {
    pub fn new(max_messages: usize, max_bytes: usize) -> Self {
        Self { messages_left: max_messages, bytes_left: max_bytes, settings: None, hashes: HashSet::new() }
    }

    /// Adds a publish. Returns whether it fits, has the same settings as the earlier ones, and shares no key with them.
    pub fn accepts(&mut self, append: &Append) -> bool {
        let keys = append.keys.as_ref();
        let bytes: usize = append.messages.iter().map(|message| message.wire().len()).sum();
        let fits = append.messages.len() <= self.messages_left && bytes <= self.bytes_left;
        self.messages_left = self.messages_left.saturating_sub(append.messages.len());
        self.bytes_left = self.bytes_left.saturating_sub(bytes);

        let queues = || append.targets.iter().map(|target| target.queue.incarnation);
        let detection = keys.map(|keys| (keys.window_ms, keys.limit));
        let first = self.settings.get_or_insert_with(|| Settings {
            route_version: append.route_version,
            queues: queues().collect(),
            detection,
        });
        let is_alike = first.route_version == append.route_version
            && first.detection == detection
            && queues().eq(first.queues.iter().copied());

        let hashes = || keys.iter().flat_map(|keys| keys.hashes.iter().flatten());
        let has_new_keys = hashes().all(|hash| !self.hashes.contains(hash));
        self.hashes.extend(hashes());
        fits && is_alike && has_new_keys
    }
}
