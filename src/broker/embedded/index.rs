//! Storage for the blocks of the topics' indexes.
//!
//! A block that leaves the cache is encoded as a page. The next checkpoint appends the page to the log and keeps only its
//! location. Until then, and permanently if it is tiny, the page is held inline. Recovery does not depend on pages written after
//! the last checkpoint: it rebuilds them from the records. The same is done for a page whose copies are both corrupt.

mod rebuild;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use serde::{Deserialize, Serialize};

use self::rebuild::Draft;
use super::{
    log::{self, Damage, Location, LogError, Volume},
    page,
};
use crate::{
    broker::queue::{
        SeqSet,
        bits::{BLOCK, Bits},
        topic_log::{Block, Entry, Summary, TopicLog},
    },
    model::EncodedMessage,
};

/// Loaded blocks, of 24 to 32 KiB each, per topic. Maintenance reduces the total over all topics to the same number.
const CACHE_BLOCKS: usize = 512;
/// Pages up to this size stay inline.
const INLINE_BYTES: usize = 48;
/// Estimated heap bytes per block that is not loaded: its summary and its [`Page`].
const BLOCK_BYTES: u64 = 256;
/// Log bytes per body in addition to its content: length and checksum.
const BODY_OVERHEAD: u32 = 8;
/// Upper bound on the log bytes of a compaction record, apart from its bodies.
const RECORD_OVERHEAD: u32 = 256;
/// Corrupt pages that are rebuilt in one pass over their segments. Each takes 40 KiB meanwhile.
const REBUILD_BLOCKS: usize = 256;

/// A topic's incarnation and the number of a block.
pub type BlockId = (u64, u64);

/// Log bytes in use, by segment.
pub type LiveBytes = BTreeMap<u32, u64>;

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Content {
    Inline(Arc<[u8]>),
    /// Two copies, so that one corrupt record does not make a block of healthy messages unreachable.
    Logged([Location; 2]),
}

/// A stored block.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Page {
    content: Content,
    /// How many messages `usage` covers. A block's needed messages only become fewer, so the count identifies them.
    needed: u16,
    /// The log bytes of those messages, by segment.
    usage: Arc<[(u32, u32)]>,
}

impl Page {
    fn new(block: &Block, needed: &Bits) -> Self {
        let content = Content::Inline(page::encode(block, needed).into());
        Self { content, needed: needed.count() as u16, usage: usage(block, needed).into() }
    }

    pub fn whole(block: &Block) -> Self {
        Self::new(block, &Bits::first(block.entries.len()))
    }

    /// The encoded block, unless it is in the log.
    pub fn inline(&self) -> Option<&Arc<[u8]>> {
        match &self.content {
            Content::Inline(bytes) => Some(bytes),
            Content::Logged(_) => None,
        }
    }

    /// The log bytes of the page and its messages.
    fn live_bytes(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        let own = match &self.content {
            Content::Inline(_) => None,
            Content::Logged([copy, _]) => Some((copy.segment, 2 * (copy.length + BODY_OVERHEAD))),
        };
        self.usage.iter().copied().chain(own)
    }
}

/// The log bytes that a copy of the `needed` messages would take, by their current segment.
fn usage(block: &Block, needed: &Bits) -> Vec<(u32, u32)> {
    let mut usage: Vec<(u32, u32)> = Vec::new();
    for (_, Entry { location, .. }) in page::entries(block, needed) {
        match usage.iter_mut().rfind(|(segment, _)| *segment == location.segment) {
            Some((_, bytes)) => *bytes += location.length + BODY_OVERHEAD,
            None => usage.push((location.segment, location.length + BODY_OVERHEAD + RECORD_OVERHEAD)),
        }
    }
    usage
}

fn no_directory() -> LogError {
    LogError::Unavailable("no data directory".into())
}

/// The pages of all topics. Every block is loaded, or has a page, or both; a topic's tail never has one.
pub struct Index {
    pages: BTreeMap<BlockId, Page>,
    /// The data directory. Pages are read from its files directly, because recovery needs them before the log is open.
    pub source: Option<(Volume, PathBuf)>,
    pub stamps: log::Stamps,
    pub cache_blocks: usize,
}

impl Default for Index {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl Index {
    pub fn new(pages: Vec<(BlockId, Page)>) -> Self {
        Self { pages: pages.into_iter().collect(), source: None, stamps: log::Stamps::default(), cache_blocks: CACHE_BLOCKS }
    }

    /// The number of pages.
    pub(super) fn len(&self) -> usize {
        self.pages.len()
    }

    /// The pages for a checkpoint.
    pub fn store(&mut self, topics: &BTreeMap<u64, TopicLog>) -> Vec<(BlockId, Page)> {
        for (topic, log) in topics {
            for (index, block) in log.loaded().filter_map(|index| Some((index, log.block(index)?))) {
                self.pages.entry((*topic, index)).or_insert_with(|| Page::whole(block));
            }
        }
        self.pages.iter().map(|(id, page)| (*id, page.clone())).collect()
    }

    // ---- the cache

    /// Shrinks a topic's cache to its limit.
    pub fn evict(&mut self, topic: u64, log: &mut TopicLog) {
        self.evict_to(topic, log, self.cache_blocks);
    }

    /// Shrinks the caches of all topics in proportion, to the limit in total.
    pub fn evict_all(&mut self, topics: &mut BTreeMap<u64, TopicLog>) {
        let total: usize = topics.values().map(|log| log.loaded().len()).sum();
        if total > self.cache_blocks {
            for (topic, log) in topics {
                let keep = log.loaded().len() * self.cache_blocks / total;
                self.evict_to(*topic, log, keep);
            }
        }
    }

    fn evict_to(&mut self, topic: u64, log: &mut TopicLog, keep: usize) {
        for (index, block) in log.evict(keep) {
            self.pages.entry((topic, index)).or_insert_with(|| Page::whole(&block));
        }
    }

    /// Loads one block, or the blocks that `Queue::prepare` returned. Blocks the thread if a page is not in the page cache.
    pub fn load(&mut self, topic: u64, log: &mut TopicLog, indexes: &[u64]) -> Result<(), LogError> {
        if !indexes.iter().any(|index| log.is_unloaded(*index)) {
            return Ok(());
        }
        self.evict(topic, log);
        for &index in indexes {
            let Some(summary) = log.summary(index) else { continue };
            let block = match self.read((topic, index))?.and_then(|bytes| page::decode(&bytes, summary.count)) {
                Some(block) => block,
                None => self.rebuild((topic, index), summary, log)?,
            };
            log.install(index, block);
        }
        Ok(())
    }

    /// The bytes of a page; `None` if both copies are corrupt.
    fn read(&mut self, id: BlockId) -> Result<Option<Arc<[u8]>>, LogError> {
        let Some(page) = self.pages.get(&id) else { return Ok(None) };
        let Content::Logged([first, second]) = page.content else { return Ok(page.inline().cloned()) };
        let (volume, directory) = self.source.as_ref().ok_or_else(no_directory)?;
        let read = |location| match log::read_body(volume, directory, &self.stamps, location) {
            Err(LogError::Corrupt(_)) => Ok(None),
            other => other.map(|bytes| Some(Arc::<[u8]>::from(&bytes[..]))),
        };
        if let Some(bytes) = read(first)? {
            return Ok(Some(bytes));
        }
        let Some(bytes) = read(second)? else { return Ok(None) };
        self.replace(id, bytes.clone(), false, "one copy of an index page is unreadable");
        Ok(Some(bytes))
    }

    /// The ordering key hash in a message, or 0 if that is unreadable.
    pub fn read_key(&self, location: Location) -> u64 {
        let stored = self.source.as_ref().and_then(|(volume, path)| log::read_body(volume, path, &self.stamps, location).ok());
        stored.and_then(|stored| EncodedMessage::scan_system(stored).ok()).map_or(0, |message| message.ordering_key_hash())
    }

    /// Reports a corrupt page and holds its replacement inline. The next checkpoint writes two new copies.
    fn replace(&mut self, id: BlockId, bytes: Arc<[u8]>, lost: bool, what: &str) {
        let Some((page, (volume, directory))) = self.pages.get_mut(&id).zip(self.source.as_ref()) else { return };
        if let Content::Logged([copy, _]) = std::mem::replace(&mut page.content, Content::Inline(bytes)) {
            let path = log::segment_path(directory, copy.segment);
            volume.report(Damage { lost, ..Damage::recovered(path, copy.offset.into(), copy.length.into(), what) });
        }
    }

    /// Rebuilds a block that has no readable page, and the corrupt ones that directly follow it. Reads whole segments.
    fn rebuild(&mut self, id: BlockId, summary: Summary, log: &TopicLog) -> Result<Block, LogError> {
        let (volume, directory) = self.source.clone().ok_or_else(no_directory)?;
        let mut drafts = BTreeMap::from([(id, Draft::new(summary, self.pages.get(&id)))]);
        let later: Vec<BlockId> =
            self.pages.range(id..=(id.0, u64::MAX)).map(|(id, _)| *id).skip(1).take(REBUILD_BLOCKS).collect();
        for next in later {
            match (self.read(next)?, log.summary(next.1)) {
                (None, Some(summary)) => drafts.insert(next, Draft::new(summary, self.pages.get(&next))),
                _ => break,
            };
        }
        rebuild::fill(&mut drafts, &volume, &directory, &self.stamps)?;
        let mut wanted = Block::default();
        for (rebuilt, draft) in drafts {
            let lost = !draft.may_be_complete(self.pages.get(&rebuilt).map_or(0, |page| page.needed.into()));
            let what = match lost {
                true => "both copies of an index page are unreadable, and so are records of its messages",
                false => "both copies of an index page are unreadable; it was rebuilt from the log",
            };
            let block = draft.finish();
            self.replace(rebuilt, page::encode(&block, &Bits::first(block.entries.len())).into(), lost, what);
            if rebuilt == id {
                wanted = block;
            }
        }
        Ok(wanted)
    }

    /// The locations of all copies of the pages that are in the log.
    #[cfg(test)]
    pub fn logged(&self) -> Vec<[Location; 2]> {
        self.pages
            .values()
            .filter_map(|page| if let Content::Logged(copies) = page.content { Some(copies) } else { None })
            .collect()
    }

    // ---- writing pages to the log

    /// The inline pages that belong in the log.
    pub fn unwritten(&self) -> Vec<(BlockId, Arc<[u8]>)> {
        let large = |page: &Page| page.inline().filter(|bytes| bytes.len() > INLINE_BYTES).cloned();
        self.pages.iter().filter_map(|(id, page)| Some((*id, large(page)?))).collect()
    }

    /// Records where the `bytes` of a page were written, unless the page has changed since.
    pub fn written(&mut self, id: BlockId, bytes: &Arc<[u8]>, copies: [Location; 2]) {
        if let Some(page) = self.pages.get_mut(&id).filter(|page| page.inline().is_some_and(|own| Arc::ptr_eq(own, bytes))) {
            page.content = Content::Logged(copies);
        }
    }

    /// Discards the page of a loaded block, which will be encoded again.
    pub fn invalidate(&mut self, id: BlockId) {
        self.pages.remove(&id);
    }

    // ---- space

    /// Drops the pages of a topic that have no `needed` message. Returns the blocks to [`prune`](Self::prune).
    pub fn retain(&mut self, topic: u64, log: &TopicLog, needed: &SeqSet) -> Vec<u64> {
        let mut stale: Vec<u64> = log.loaded().filter(|index| !self.pages.contains_key(&(topic, *index))).collect();
        let mut unused = Vec::new();
        for (id, page) in self.pages.range((topic, 0)..=(topic, u64::MAX)) {
            match needed.count_in(id.1) {
                0 => unused.push(*id),
                count if count != usize::from(page.needed) => stale.push(id.1),
                _ => {}
            }
        }
        unused.into_iter().for_each(|id| self.invalidate(id));
        stale
    }

    /// Reduces the page of a loaded block to its `needed` messages. Unless it `may_rewrite`, a page in the log stays there.
    pub fn prune(&mut self, id: BlockId, block: &Block, needed: &Bits, may_rewrite: bool) {
        let mut pruned = Page::new(block, needed);
        // A page in the log may list messages that nobody reads. It is rewritten only if that halves it.
        if let Some(Page { content: Content::Logged(copies), .. }) = self.pages.get(&id)
            && (!may_rewrite || pruned.inline().is_some_and(|bytes| 2 * bytes.len() > copies[0].length as usize))
        {
            pruned.content = Content::Logged(*copies);
        }
        self.pages.insert(id, pruned);
    }

    /// Calls `visit` with each block, each segment that it uses, and the bytes that it uses there.
    pub fn visit_usage(&self, topics: &BTreeMap<u64, TopicLog>, mut visit: impl FnMut(BlockId, u32, u32)) {
        for (id, page) in &self.pages {
            page.live_bytes().for_each(|(segment, bytes)| visit(*id, segment, bytes));
        }
        let all = Bits::first(BLOCK as usize);
        for (topic, log) in topics {
            for index in log.loaded().chain([log.tail_index()]).filter(|index| !self.pages.contains_key(&(*topic, *index))) {
                let usage = log.block(index).map(|block| usage(block, &all)).unwrap_or_default();
                usage.into_iter().for_each(|(segment, bytes)| visit((*topic, index), segment, bytes));
            }
        }
    }

    /// Estimated heap bytes, apart from the cache.
    pub fn memory_bytes(&self) -> u64 {
        self.pages.values().map(|page| BLOCK_BYTES + page.inline().map_or(0, |bytes| bytes.len() as u64)).sum()
    }
}
