//! Replay and expiry by a [`Cutoff`]. Messages are read outside the lock, one block of the index at a time.

use bytes::Bytes;

use super::{
    Shared,
    log::{AppendKind, Location},
    op::{Op, Ranges, Rescheduling},
};
use crate::{
    broker::{
        Cutoff, EngineError, Filter, QueueRef,
        engine::cutoff::{Candidate, Extent},
        queue::{
            Effects, Need, Queue, SeqSet,
            bits::{BLOCK, Bits},
            topic_log::TopicLog,
        },
    },
    model::EncodedMessage,
};

/// A read ends with the message that reaches this size.
const READ_BYTES: u64 = 4 << 20;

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
    pub(super) async fn cut_off(&self, queue: &QueueRef, mut cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let extent = self.view(queue, Need::Nothing, |q, log| q.extent(&cutoff, log))?;
        let mut cut = extent.skipped.clone();
        let mut from = 0;
        let mut unreadable = None;
        'pages: while let Some(first) = extent.candidates.next(from) {
            let page = self.view(queue, Need::Entries(&[first]), |q, log| page_at(first, &extent, &cutoff, q, log))?;
            from = page.next;

            let locations: Vec<Location> = page.candidates.iter().filter_map(|(_, location)| *location).collect();
            let mut messages = self.log.read_each(&locations).await?.into_iter();
            for (candidate, location) in page.candidates {
                let message = if location.is_some() { messages.next().flatten() } else { Some(Bytes::new()) };

                // Compaction may just have moved the message. Otherwise it is corrupt, and is left to delivery.
                if message.is_none() && std::mem::replace(&mut unreadable, location) != location {
                    from = candidate.rank;
                    continue 'pages;
                }
                let Some(message) = message else { continue };

                let id = EncodedMessage::sealed(&message).and_then(|(id, _)| id.parse().ok()).unwrap_or(0);
                if !cutoff.spares(&candidate, id, message) {
                    cut.insert(candidate.rank);
                }
            }

            if page.is_last {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(cut)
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

/// As many of a block's candidates as one read takes.
struct Page {
    /// Each with its location, if it must be read. A rank is a sequence.
    candidates: Vec<(Candidate, Option<Location>)>,
    next: u64,
    is_last: bool,
}

fn page_at(first: u64, extent: &Extent, cutoff: &Cutoff, queue: &Queue, log: &TopicLog) -> Page {
    let end = (first + 1).next_multiple_of(BLOCK);
    let mut page = Page { candidates: Vec::new(), next: end, is_last: false };
    let mut bytes = 0;
    for sequence in extent.candidates.iter_from(first).take_while(|sequence| *sequence < end.min(log.visible_end)) {
        let Some(entry) = log.entry(sequence).filter(|entry| entry.is_there()) else { continue };
        if entry.published_ms >= cutoff.time_ms {
            return Page { is_last: true, ..page };
        }

        let key = log.key(sequence);
        let custody = extent.custody(sequence, queue.waits_at(key, sequence));
        let candidate = Candidate { published_ms: entry.published_ms, rank: sequence, key, custody };
        let location = cutoff.must_read(&candidate).then_some(entry.location);
        page.candidates.push((candidate, location));

        bytes += location.map_or(0, |location| u64::from(location.length));
        if bytes >= READ_BYTES {
            return Page { next: sequence + 1, ..page };
        }
    }
    page
}
