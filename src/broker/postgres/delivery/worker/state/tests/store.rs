//! A model of the database: one log, one journal, and the queue's lock.

use super::*;

pub struct Store {
    /// Each chunk with its end.
    chunks: Vec<(u64, Arc<Hint>)>,
    journal: Vec<NewRow>,
    /// The node that holds the lock.
    pub lock: Option<usize>,
}

impl Store {
    pub fn new() -> Self {
        let config = QueueConfig {
            queue: queue(),
            topic: TopicRef { channel: "p/t".into(), incarnation: 1 },
            ordered: false,
            exactly_once: false,
            retry: None,
            max_delivery_attempts: None,
            retention_ms: 86_400_000,
            retain_acked: false,
        };
        let first = Replica::new(config, 1, Tally::default(), START_MS).row(Vec::new(), true).unwrap();
        Self { chunks: Vec::new(), journal: vec![first], lock: None }
    }

    pub fn head(&self) -> u64 {
        self.chunks.last().map_or(0, |(end, _)| *end)
    }

    pub fn revision(&self) -> Revision {
        self.journal.last().unwrap().revision()
    }

    pub fn append(&mut self, messages: usize, published_ms: u64) -> Arc<Hint> {
        let directory = encode(&Directory { lengths: vec![10; messages], keys: Vec::new() }).unwrap();
        let hint = Arc::new(Hint { published_ms, directory, ..Hint::default() });
        self.chunks.push((self.head() + messages as u64, hint.clone()));
        hint
    }

    /// As `read_journal`, but with the whole backlog, so that a step needs no other read.
    pub fn read(&self, seen: Revision) -> Update {
        let known = self.journal.iter().rposition(|row| row.revision() == seen);
        let base = known.or_else(|| self.journal.iter().rposition(|row| row.checkpoint.is_some())).unwrap();
        let cursor = self.journal.last().unwrap().cursor;
        let header = |(end, chunk): &(u64, Arc<Hint>)| {
            Header::new(end.cast_signed(), chunk.published_ms.cast_signed(), &chunk.directory, None).unwrap()
        };

        Update {
            revision: self.revision(),
            head: self.head(),
            streaming_ms: 0,
            clock_ms: 0,
            checkpoint: self.journal[base].checkpoint.clone().filter(|_| known.is_none()),
            entries: self.journal[base + 1..].iter().map(|row| row.entry.clone()).collect(),
            headers: self.chunks.iter().filter(|(end, _)| *end > cursor).map(header).collect(),
        }
    }

    /// As `write_queue`.
    pub fn write(&mut self, row: NewRow) -> Result<(), EngineError> {
        if row.seen != self.revision() {
            return Err(EngineError::Stale);
        }
        self.journal.push(row);
        Ok(())
    }

    /// The messages that a new node would find.
    pub fn available(&self, now_ms: u64) -> u64 {
        let update = self.read(Revision::default());
        let mut replica = Replica::restore(&update.checkpoint.unwrap()).unwrap();
        update.entries.iter().for_each(|entry| replica.replay(entry).unwrap());
        replica.window.advance(now_ms);
        replica.available(update.head)
    }
}
