//! Merges the indexes of a topic's log, queues and snapshots into publish order.
//!
//! An index is not always sorted: publishes across slots can overtake each other in a topic's log, and did so in queues up to
//! revision 5. A first pass therefore notes the oldest publish on each page, and the second reads a page just before it is due.

use std::{cmp::Reverse, collections::BTreeMap};

use redis::{Cmd, Value, cmd};

use crate::broker::{
    EngineError,
    engine::bulk::Holder,
    redis::{calls::Values, chunk::Entry, codec::foreign_data, executor::Executor},
};

const PAGE_ENTRIES: usize = 256;

/// A publish time and a first ID, which all copies and parts of a publish share.
pub type Publish = (u64, u64);
/// The entries of one publish, each with the number of its index.
pub type Copies = Vec<(usize, Entry)>;

type Selector = Box<dyn Fn(&Entry) -> bool + Send + Sync>;

pub struct Index {
    /// [`Holder::Unacked`] for a queue, and [`Holder::Topic`] for the topic's log.
    pub holder: Holder,
    /// The key of the queue or topic, and the prefix of the payloads.
    pub key: String,
    stream: String,
    /// The seek that last rebuilt a queue's index.
    generation: Value,
    selector: Option<Selector>,
}

impl Index {
    pub fn new(holder: Holder, key: String, stream: String) -> Self {
        Self { holder, stream, key, generation: Value::Nil, selector: None }
    }

    /// Limits the merge to some entries. They keep their details, which are otherwise dropped to save memory.
    pub fn selecting(self, selector: impl Fn(&Entry) -> bool + Send + Sync + 'static) -> Self {
        Self { selector: Some(Box::new(selector)), ..self }
    }

    fn select(&self, entry: Entry) -> Option<Entry> {
        match &self.selector {
            Some(selector) => selector(&entry).then_some(entry),
            None => Some(entry.without_details()),
        }
    }

    /// Returns the responses to some commands, and the generation after them.
    async fn call(&self, executor: &Executor, mut commands: Vec<Cmd>) -> Result<(Vec<Value>, Value), EngineError> {
        commands.push(cmd("HGET").arg(&self.key).arg("sp").clone());
        let mut values = executor.query_all(&self.key, commands).await?;
        let generation = values.pop().unwrap_or(Value::Nil);
        Ok((values, generation))
    }

    /// Runs commands. Fails with [`EngineError::Stale`] if the index was rebuilt after the first pass began.
    pub async fn read(&self, executor: &Executor, commands: Vec<Cmd>) -> Result<Vec<Value>, EngineError> {
        let (values, generation) = self.call(executor, commands).await?;
        if generation == self.generation { Ok(values) } else { Err(EngineError::Stale) }
    }

    fn decode(&self, values: Vec<Value>) -> Result<Vec<(String, Entry)>, EngineError> {
        let of_queue = matches!(self.holder, Holder::Unacked(_));
        Values::decode::<Vec<Value>>(values)?
            .iter()
            .map(|row| Entry::read(row, of_queue).map_err(|_| foreign_data(&self.stream)))
            .collect()
    }

    async fn page(&self, executor: &Executor, from: &str, to: &str) -> Result<Vec<(String, Entry)>, EngineError> {
        let range = cmd("XRANGE").arg(&self.stream).arg(from).arg(to).arg("COUNT").arg(PAGE_ENTRIES).clone();
        self.decode(self.read(executor, vec![range]).await?)
    }

    /// Returns those of some entries that the index still has.
    pub async fn remaining<'e>(&self, executor: &Executor, entries: &[&'e Entry]) -> Result<Vec<&'e Entry>, EngineError> {
        let range = |entry: &&Entry| cmd("XRANGE").arg(&self.stream).arg(entry.sequence).arg(entry.sequence).clone();
        let responses = self.read(executor, entries.iter().map(range).collect()).await?;

        let mut remaining = Vec::new();
        for (entry, rows) in entries.iter().zip(responses) {
            // The entries of a snapshot can have the same sequence.
            if self.decode(vec![rows])?.iter().any(|(_, found)| found.payload_item() == entry.payload_item()) {
                remaining.push(*entry);
            }
        }
        Ok(remaining)
    }
}

struct Page {
    oldest: Publish,
    index: usize,
    from: String,
    to: String,
}

pub struct Merge {
    /// Unread pages, the oldest last.
    pages: Vec<Page>,
    loaded: BTreeMap<Publish, Copies>,
    after: Publish,
    until_ms: u64,
}

impl Merge {
    /// Makes the first pass. The merge covers the publishes after `after` and up to a time.
    pub async fn new(executor: &Executor, indexes: &mut [Index], after: Publish, until_ms: u64) -> Result<Self, EngineError> {
        let mut merge = Self { pages: Vec::new(), loaded: BTreeMap::new(), after, until_ms };
        for (number, index) in indexes.iter_mut().enumerate() {
            index.generation = index.call(executor, Vec::new()).await?.1;
            let newest = cmd("XREVRANGE").arg(&index.stream).arg("+").arg("-").arg("COUNT").arg(1).clone();
            let Some((end, _)) = index.decode(index.read(executor, vec![newest]).await?)?.pop() else { continue };
            let mut from = String::from("-");
            loop {
                let entries = index.page(executor, &from, &end).await?;
                let Some(to) = entries.last().map(|(id, _)| id.clone()) else { break };

                let oldest = entries.into_iter().filter_map(|(_, entry)| merge.covered(&index.select(entry)?)).min();
                let from = std::mem::replace(&mut from, format!("({to}"));
                merge.pages.extend(oldest.map(|oldest| Page { oldest, index: number, from, to }));
            }
        }
        merge.pages.sort_by_key(|page| Reverse(page.oldest));
        Ok(merge)
    }

    fn covered(&self, entry: &Entry) -> Option<Publish> {
        Some((entry.publish_ms, entry.first_id)).filter(|publish| *publish > self.after && publish.0 <= self.until_ms)
    }

    pub async fn next(&mut self, executor: &Executor, indexes: &[Index]) -> Result<Option<(Publish, Copies)>, EngineError> {
        loop {
            let first = self.loaded.keys().next().copied();
            let Some(page) = self.pages.pop_if(|page| first.is_none_or(|first| page.oldest <= first)) else {
                return Ok(self.loaded.pop_first());
            };
            for (_, entry) in indexes[page.index].page(executor, &page.from, &page.to).await? {
                if let Some(publish) = self.covered(&entry)
                    && let Some(entry) = indexes[page.index].select(entry)
                {
                    self.loaded.entry(publish).or_default().push((page.index, entry));
                }
            }
        }
    }
}
