//! Replay and expiry by a [`Cutoff`]. Messages are read outside the lock, one block of the index at a time.

use super::{
    Shared,
    log::{AppendKind, Location},
    op::{Op, Ranges, Rescheduling},
};
use crate::broker::{
    Cutoff, EngineError, Filter, QueueRef,
    cutoff::Reach,
    queue::{
        Effects, Need, Queue, SeqSet,
        bits::{BLOCK, Bits},
        topic_log::{Entry, TopicLog},
    },
};

/// A read ends with the message that reaches this size.
const READ_BYTES: u64 = 4 << 20;

fn sequences_of(block: u64, bits: &Bits) -> Vec<u64> {
    bits.iter().map(|at| block * BLOCK + at as u64).collect()
}

impl Shared {
    pub(super) async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        let skipped = self.cut_off(queue, Reach::Replay, cutoff).await?;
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
    pub(super) async fn cut_off(&self, queue: &QueueRef, reach: Reach, mut cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let (candidates, unacked) = self.view(queue, Need::Nothing, |q, log| (q.within(reach, log), q.unacked().clone()))?;
        let mut cut = SeqSet::default();
        let mut from = 0;
        let mut unreadable = None;
        'pages: while let Some(first) = candidates.next(from) {
            from = (first + 1).next_multiple_of(BLOCK);
            let sequences = candidates.iter_from(first).take_while(|sequence| *sequence < from);
            let page = self.view(queue, Need::Entries(&[first]), |q, log| page_of(sequences, q, log, cutoff.time_ms))?;
            page.waiting.into_iter().for_each(|(key, sequence)| cutoff.spare_waiting(key, sequence));
            from = page.next.unwrap_or(from);

            let locations: Vec<Location> = page.entries.iter().map(|(_, entry)| entry.location).collect();
            for ((sequence, entry), message) in page.entries.iter().zip(self.log.read_each(&locations).await?) {
                // Compaction may just have moved the message. Otherwise it is corrupt, and is left to delivery.
                if message.is_none() && unreadable.replace(entry.location) != Some(entry.location) {
                    from = *sequence;
                    continue 'pages;
                }
                if message
                    .is_some_and(|message| !cutoff.spares(message, entry.published_ms, *sequence, unacked.contains(*sequence)))
                {
                    cut.insert(*sequence);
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

/// As many stored messages from before a cutoff as one read takes.
#[derive(Default)]
struct Page {
    entries: Vec<(u64, Entry)>,
    /// The keys and sequences of the messages that wait, and are not read.
    waiting: Vec<(u64, u64)>,
    /// Where to continue, if the page is full.
    next: Option<u64>,
    is_last: bool,
}

fn page_of(sequences: impl Iterator<Item = u64>, queue: &Queue, log: &TopicLog, before_ms: u64) -> Page {
    let mut page = Page::default();
    let mut bytes = 0;
    for sequence in sequences.take_while(|sequence| *sequence < log.visible_end) {
        let Some(entry) = log.entry(sequence).filter(|entry| entry.is_there()) else { continue };
        if entry.published_ms >= before_ms {
            return Page { is_last: true, ..page };
        }

        let key = log.key(sequence);
        if queue.waits_at(key, sequence) {
            page.waiting.push((key, sequence));
            continue;
        }

        page.entries.push((sequence, *entry));
        bytes += u64::from(entry.location.length);
        if bytes >= READ_BYTES {
            return Page { next: Some(sequence + 1), ..page };
        }
    }
    page
}
