//! The keys of one topic, in the order in which they were recorded.

use std::{collections::VecDeque, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Hash, lookup::Lookup};
use crate::broker::embedded::log::Location;

pub(super) const PAGE_KEYS: usize = 512;

/// The ID and the expiry are relative to those of the page.
#[derive(Clone, Serialize, Deserialize)]
pub struct Key {
    hash: Hash,
    id: i32,
    expires_ms: u32,
}

/// Keys in the order of their expiry. Only a topic's last page grows.
pub(super) struct Page {
    /// The number of the first key within the topic. Its low 32 bits are its slot in the lookup table.
    pub number: u64,
    pub base_id: u64,
    pub base_ms: u64,
    pub keys: Arc<Vec<Key>>,
    /// The keys before this index have been removed.
    pub from: usize,
    /// The two copies of the page in the log.
    pub logged: Option<[Location; 2]>,
}

impl Page {
    /// `None` if the key cannot be added to this page.
    fn relative(&self, hash: Hash, id: u64, expires_ms: u64) -> Option<Key> {
        let id = i32::try_from(id.wrapping_sub(self.base_id) as i64).ok()?;
        let expires_ms = u32::try_from(expires_ms.checked_sub(self.base_ms)?).ok()?;
        let open = self.keys.len() < PAGE_KEYS && self.logged.is_none();
        (open && self.keys.last()?.expires_ms <= expires_ms).then_some(Key { hash, id, expires_ms })
    }

    fn is_expired(&self, key: &Key, now_ms: u64) -> bool {
        self.base_ms + u64::from(key.expires_ms) <= now_ms
    }

    /// `None` if all keys have been removed.
    fn is_oldest_expired(&self, now_ms: u64) -> Option<bool> {
        Some(self.is_expired(self.keys.get(self.from)?, now_ms))
    }

    fn remove_oldest(&mut self, lookup: &mut Lookup) {
        lookup.remove(&self.keys[self.from].hash, (self.number + self.from as u64) as u32);
        self.from += 1;
    }
}

#[derive(Default)]
pub(super) struct Window {
    pub pages: VecDeque<Page>,
    lookup: Lookup,
    count: u64,
    next_number: u64,
}

impl Window {
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The ID that an unexpired key was recorded with.
    pub fn find(&self, hash: &Hash, now_ms: u64) -> Option<u64> {
        // A key that is 2^32 keys old is not found. Its slot has another key by then.
        let age = (self.next_number as u32).wrapping_sub(self.lookup.get(hash)?);
        let number = self.next_number.checked_sub(age.into())?;
        let page = self.pages.get(self.pages.partition_point(|page| page.number <= number).checked_sub(1)?)?;
        let key = page.keys.get((number - page.number) as usize)?;
        (key.hash == *hash && !page.is_expired(key, now_ms)).then(|| page.base_id.wrapping_add_signed(key.id.into()))
    }

    pub fn push(&mut self, hash: Hash, id: u64, expires_ms: u64) {
        // Later pages may have expired first, and their numbers are not used again.
        let last = self.pages.back_mut().filter(|page| page.number + page.keys.len() as u64 == self.next_number);
        match last.and_then(|page| Some((page.relative(hash, id, expires_ms)?, page))) {
            Some((key, page)) => Arc::make_mut(&mut page.keys).push(key),
            None => {
                let keys = Arc::new(vec![Key { hash, id: 0, expires_ms: 0 }]);
                self.pages.push_back(Page {
                    number: self.next_number,
                    base_id: id,
                    base_ms: expires_ms,
                    keys,
                    from: 0,
                    logged: None,
                });
            }
        }
        self.lookup.insert(hash, self.next_number as u32);
        self.next_number += 1;
        self.count += 1;
    }

    /// Adds a page of a checkpoint, and numbers it.
    pub fn push_page(&mut self, page: Page) {
        for (number, key) in (self.next_number..).zip(page.keys.iter()).skip(page.from) {
            self.lookup.insert(key.hash, number as u32);
            self.count += 1;
        }
        let number = self.next_number;
        self.next_number += page.keys.len() as u64;
        self.pages.push_back(Page { number, ..page });
    }

    /// Removes the oldest keys beyond a limit. Returns how many of them had not expired.
    pub fn truncate(&mut self, limit: u64, now_ms: u64) -> u64 {
        let mut forgotten = 0;
        while self.count > limit
            && let Some(page) = self.pages.front_mut()
        {
            if let Some(expired) = page.is_oldest_expired(now_ms) {
                page.remove_oldest(&mut self.lookup);
                self.count -= 1;
                forgotten += u64::from(!expired);
            }
            if page.from >= page.keys.len() {
                self.pages.pop_front();
            }
        }
        forgotten
    }

    /// Removes up to `most` expired keys and returns their number. After the window was shortened, they are not the oldest.
    pub fn expire(&mut self, now_ms: u64, most: u64) -> u64 {
        let mut removed = 0;
        for page in &mut self.pages {
            while removed < most && page.is_oldest_expired(now_ms) == Some(true) {
                page.remove_oldest(&mut self.lookup);
                removed += 1;
            }
            if removed == most {
                break;
            }
        }
        if removed > 0 {
            self.pages.retain(|page| page.from < page.keys.len());
            self.count -= removed;
        }
        removed
    }
}
