//! Keys in checkpoints, and their pages in the log.

use std::{path::Path, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    KeyStore,
    window::{Key, Page, Window},
};
use crate::broker::embedded::log::{self, Damage, Location, LogError, Stamps, Volume};

/// The encoded size of a key, at most, and the typical one of a page's other fields.
const ENCODED_KEY_BYTES: usize = 26;
const ENCODED_PAGE_BYTES: usize = 48;
/// Log bytes per body in addition to its content.
const BODY_OVERHEAD: u32 = 8;

/// A topic's incarnation and the number of a page.
pub type PageId = (u64, u64);
/// The keys of a page, which a checkpoint copies without holding the lock.
type SharedKeys = Arc<Vec<Key>>;

/// What follows the state in a checkpoint of format 3.
#[derive(Default, Serialize, Deserialize)]
pub struct StoredKeys(Vec<(u64, Vec<StoredPage>)>);

#[derive(Serialize, Deserialize)]
struct StoredPage {
    base_id: u64,
    base_ms: u64,
    from: usize,
    content: Content,
}

#[derive(Serialize, Deserialize)]
enum Content {
    Inline(SharedKeys),
    Logged([Location; 2]),
}

impl StoredKeys {
    /// Reads the pages. One without a readable copy is reported and left out, which loses no message.
    pub fn load(self, volume: &Volume, directory: &Path) -> Result<KeyStore, LogError> {
        let mut store = KeyStore::default();
        for (topic, pages) in self.0 {
            let mut window = Window::default();
            for StoredPage { base_id, base_ms, from, content } in pages {
                let (keys, logged) = match content {
                    Content::Inline(keys) => (keys, None),
                    Content::Logged(copies) => match read_page(volume, directory, copies)? {
                        Some((keys, intact)) => (keys, intact.then_some(copies)),
                        None => continue,
                    },
                };
                window.push_page(Page { number: 0, base_id, base_ms, keys, from, logged });
            }
            store.count += window.count();
            store.topics.insert(topic, window);
        }
        Ok(store)
    }
}

/// Returns the keys, and whether the first copy had them.
fn read_page(volume: &Volume, directory: &Path, copies: [Location; 2]) -> Result<Option<(SharedKeys, bool)>, LogError> {
    let read = |location| match log::read_body(volume, directory, &Stamps::default(), location) {
        Err(LogError::Corrupt(_)) => Ok(None),
        other => other.map(|bytes| postcard::from_bytes(&bytes).ok()),
    };
    let [first, second] = copies;
    if let Some(keys) = read(first)? {
        return Ok(Some((keys, true)));
    }
    let keys = read(second)?;
    let (path, offset, length) = (log::segment_path(directory, first.segment), first.offset.into(), first.length.into());
    volume.report(match keys {
        Some(_) => Damage::recovered(path, offset, length, "one copy of a page of deduplication keys is unreadable"),
        None => {
            Damage::lost(path, offset, length, "a page of deduplication keys is unreadable; their duplicates are not detected")
        }
    });
    Ok(keys.map(|keys| (keys, false)))
}

impl KeyStore {
    fn pages(&self) -> impl Iterator<Item = &Page> {
        self.topics.values().flat_map(|window| &window.pages)
    }

    pub fn store(&self) -> StoredKeys {
        let page = |page: &Page| StoredPage {
            base_id: page.base_id,
            base_ms: page.base_ms,
            from: page.from,
            content: page.logged.map_or_else(|| Content::Inline(page.keys.clone()), Content::Logged),
        };
        StoredKeys(self.topics.iter().map(|(topic, window)| (*topic, window.pages.iter().map(page).collect())).collect())
    }

    /// The size in a checkpoint if the log accepts no more pages.
    pub fn checkpoint_bytes(&self) -> u64 {
        let inline = |page: &Page| if page.logged.is_none() { page.keys.len() * ENCODED_KEY_BYTES } else { 0 };
        self.pages().map(|page| ENCODED_PAGE_BYTES + inline(page)).sum::<usize>() as u64
    }

    /// The complete pages that are not in the log.
    pub fn unwritten(&self) -> Vec<(PageId, SharedKeys)> {
        let complete =
            self.topics.iter().flat_map(|(topic, window)| window.pages.iter().rev().skip(1).rev().map(|page| (*topic, page)));
        complete
            .filter(|(_, page)| page.logged.is_none())
            .map(|(topic, page)| ((topic, page.number), page.keys.clone()))
            .collect()
    }

    /// Records where a page was written. Nothing may have expired since [`unwritten`](Self::unwritten), or its number could
    /// belong to another page.
    pub fn written(&mut self, (topic, number): PageId, copies: [Location; 2]) {
        if let Some(window) = self.topics.get_mut(&topic)
            && let Ok(at) = window.pages.binary_search_by_key(&number, |page| page.number)
        {
            window.pages[at].logged = Some(copies);
        }
    }

    /// The segment and the log bytes of each page that is in the log.
    pub fn usage(&self) -> impl Iterator<Item = (u32, u32)> {
        self.pages().filter_map(|page| page.logged).map(|[copy, _]| (copy.segment, 2 * (copy.length + BODY_OVERHEAD)))
    }

    /// Makes the next checkpoint write the pages in these segments again.
    pub fn vacate(&mut self, segments: &[u32]) {
        for page in self.topics.values_mut().flat_map(|window| &mut window.pages) {
            page.logged.take_if(|[copy, _]| segments.contains(&copy.segment));
        }
    }

    /// The locations of all copies of the pages that are in the log.
    #[cfg(test)]
    pub fn logged(&self) -> Vec<[Location; 2]> {
        self.pages().filter_map(|page| page.logged).collect()
    }
}
