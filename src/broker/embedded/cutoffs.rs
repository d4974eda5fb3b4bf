//! Replay and expiry by a [`Cutoff`]. Messages are read outside the lock, one block of the index at a time.

use async_trait::async_trait;
use bytes::Bytes;

use super::{
    Shared,
    log::{AppendKind, Location},
    op::{Op, Ranges, Rescheduling},
};
use crate::{
    broker::{
        Cutoff, EngineError, Filter, QueueRef,
        common::scan::{self, Backlog, Listed, READ_BYTES},
        engine::cutoff::{Candidate, Extent},
        queue::{
            Effects, Need, Queue, SeqSet,
            bits::{BLOCK, Bits},
            topic_log::TopicLog,
        },
    },
    model::EncodedMessage,
};

fn sequences_of(block: u64, bits: &Bits) -> Vec<u64> {
    bits.iter().map(|at| block * BLOCK + at as u64).collect()
}

impl Shared {
    pub(super) async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        let skipped = self.cut_off(queue, cutoff).await?;
        let (position, adopted) = self.seek_except(queue, skipped)?;

        if let Some(filter) = filter {
            for (block, bits) in adopted.blocks() {
                self.sift(queue, sequences_of(block, &bits), &filter).await?;
            }
        }
        Ok(self.log.durable(position).await?)
    }

    /// Returns the record's position and the messages that the queue did not have.
    fn seek_except(&self, queue: &QueueRef, skipped: SeqSet) -> Result<(u64, SeqSet), EngineError> {
        let mut state = self.state.lock();
        self.log.admit(AppendKind::Control)?;
        let now_ms = self.tick(&mut state);
        let mut fx = Effects::default();
        state.used(queue.incarnation, Need::SeekTime(0), now_ms, &mut fx)?;

        // The record comes first, because it may be too large for a full disk.
        let change = Rescheduling::SeekExcept(skipped);
        let position = self.record(&Op::Reschedule { now_ms, queue: queue.incarnation, change: change.clone() }, true);
        if position.is_ok() {
            state.apply_rescheduling(queue.incarnation, &change, &mut fx);
        }

        let adopted = std::mem::take(&mut fx.adopted);
        self.finish(&mut state, queue, fx);
        Ok((position?, adopted))
    }

    pub(super) async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        for (block, bits) in offsets.blocks() {
            let sequences = sequences_of(block, &bits);
            let ((), position) = self.on_queue(queue, Need::Settle(&sequences), |q, log, now_ms, fx| {
                q.leave_out(log, sequences.clone(), fx);
                ((), vec![(Op::LeaveOut { now_ms, queue: queue.incarnation, sequences: Ranges::new(sequences.clone()) }, false)])
            })?;
            self.log.written(position).await?;
        }
        Ok(())
    }

    /// The messages from before a cutoff that it does not spare.
    pub(super) async fn cut_off(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let extent = self.view(queue, Need::Nothing, |q, log| q.extent(&cutoff, log))?;
        scan::cut_off(Blocks { shared: self, queue, extent, from: Some(0), unreadable: None }, cutoff).await
    }

    /// Reads a queue, which does not count as use.
    pub(super) fn view<T>(
        &self,
        queue: &QueueRef,
        need: Need<'_>,
        read: impl FnOnce(&Queue, &TopicLog) -> T,
    ) -> Result<T, EngineError> {
        self.open()?;
        let mut state = self.state.lock();
        let now_ms = self.tick(&mut state);
        let mut fx = Effects::default();

        let (target, log) = state.at(queue.incarnation, need, now_ms, &mut fx)?;
        let found = read(target, log);
        self.finish(&mut state, queue, fx);
        Ok(found)
    }
}

/// Lists a queue's messages from the blocks of its topic's index.
struct Blocks<'a> {
    shared: &'a Shared,
    queue: &'a QueueRef,
    extent: Extent,
    /// `None` once the cutoff's time is reached.
    from: Option<u64>,
    /// Where the last failed read was. A second failure there is final.
    unreadable: Option<Location>,
}

#[async_trait]
impl Backlog for Blocks<'_> {
    async fn next_page(&mut self, cutoff: &Cutoff) -> Result<Option<Vec<Listed>>, EngineError> {
        let Some(first) = self.from.and_then(|from| self.extent.candidates.next(from)) else { return Ok(None) };
        let page =
            self.shared.view(self.queue, Need::Entries(&[first]), |q, log| page_at(first, &self.extent, cutoff, q, log))?;
        self.from = page.next;

        let locations: Vec<Location> = page.candidates.iter().filter_map(|(_, location)| *location).collect();
        let mut messages = self.shared.log.read_each(&locations).await?.into_iter();
        let mut listed = Vec::with_capacity(page.candidates.len());
        for (candidate, location) in page.candidates {
            let stored = if location.is_some() { messages.next().flatten() } else { Some(Bytes::new()) };

            // Compaction may just have moved the message. Otherwise it is corrupt, and is left to delivery.
            if stored.is_none() && std::mem::replace(&mut self.unreadable, location) != location {
                self.from = Some(candidate.rank);
                break;
            }
            let Some(stored) = stored else { continue };

            let id = EncodedMessage::sealed(&stored).and_then(|(id, _)| id.parse().ok()).unwrap_or(0);
            listed.push(Listed { candidate, id, stored });
        }

        if self.from.is_some() {
            tokio::task::yield_now().await;
        }
        Ok(Some(listed))
    }

    fn unneeded(self) -> SeqSet {
        self.extent.skipped
    }
}

/// As many of a block's candidates as one read takes.
struct Page {
    /// Each with its location, if it must be read. A rank is a sequence.
    candidates: Vec<(Candidate, Option<Location>)>,
    /// `None` on the last page.
    next: Option<u64>,
}

fn page_at(first: u64, extent: &Extent, cutoff: &Cutoff, queue: &Queue, log: &TopicLog) -> Page {
    let end = (first + 1).next_multiple_of(BLOCK);
    let mut page = Page { candidates: Vec::new(), next: Some(end) };
    let mut bytes = 0;
    for sequence in extent.candidates.iter_from(first).take_while(|sequence| *sequence < end.min(log.visible_end)) {
        let Some(entry) = log.entry(sequence).filter(|entry| entry.is_there()) else { continue };
        if entry.published_ms >= cutoff.time_ms {
            return Page { next: None, ..page };
        }

        let key = log.key(sequence);
        let custody = extent.custody(sequence, queue.waits_at(key, sequence));
        let candidate = Candidate { published_ms: entry.published_ms, rank: sequence, key, custody };
        let location = cutoff.must_read(&candidate).then_some(entry.location);
        page.candidates.push((candidate, location));

        bytes += location.map_or(0, |location| u64::from(location.length));
        if bytes >= READ_BYTES {
            return Page { next: Some(sequence + 1), ..page };
        }
    }
    page
}
