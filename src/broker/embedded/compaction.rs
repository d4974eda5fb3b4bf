//! Compaction: empties partly used segments by appending their needed messages to the log again. The next checkpoint frees them.

use std::collections::BTreeSet;

use super::{
    Shared, background, encode,
    index::{BlockId, LiveBytes},
    log::{AppendKind, Body, Location, Log, LogError},
    op::Op,
    page,
};
use crate::broker::{EngineError, queue::bits::Bits};

/// Bytes moved in one record, unless one message is larger.
const RECORD_BYTES: u32 = 1 << 20;
/// Bytes moved in one round where segments are smaller than this.
const ROUND_BYTES: u64 = 32 << 20;
/// How often a round retries an append that the log has rejected before it gives up.
const MAX_WAITS: u32 = 100;

/// Rounds without progress after which compaction pauses.
const MAX_FUTILE_ROUNDS: u32 = 8;

/// Detects compaction that gains nothing. Moving messages makes their old index pages garbage, which on a full disk can be
/// enough to select the next segment, indefinitely.
#[derive(Default)]
pub(super) struct Progress {
    /// The least garbage since the disk filled up, compaction resumed or the live bytes shrank.
    least: Option<u64>,
    /// The live bytes at that point.
    live: u64,
    futile_rounds: u32,
    /// The garbage when compaction paused.
    paused_at: Option<u64>,
}

impl Progress {
    /// Whether to run a round that has victims, given the bytes that are in the log and those that are in use.
    pub fn allows_round(&mut self, log: &Log, size: u64, live: u64) -> bool {
        let garbage = size.saturating_sub(live);
        let significant = u64::from(log.segment_bytes()) / 32;
        match self.paused_at {
            Some(before) if garbage.abs_diff(before) < significant => return false,
            Some(_) => *self = Self::default(),
            None => {}
        }
        if self.least.is_none_or(|least| garbage + significant <= least) || live + u64::from(log.segment_bytes()) / 2 <= self.live
        {
            (self.least, self.live, self.futile_rounds) = (Some(garbage), live, 0);
        }
        self.futile_rounds += 1;
        self.paused_at = (self.futile_rounds > MAX_FUTILE_ROUNDS).then_some(garbage);
        self.paused_at.is_none()
    }
}

/// The segments to empty in one round, those with the least to move first.
///
/// `sizes` has the bytes written to each closed segment, `live` the bytes in use, and `before` those at the previous round.
/// Without `headroom` for it, the checkpoint that frees the segments has to take its space from the log.
pub(super) fn choose(log: &Log, sizes: &LiveBytes, live: &LiveBytes, before: &LiveBytes, headroom: bool) -> Vec<u32> {
    let (short, capacity) = (log.short_of_space(), u64::from(log.segment_bytes()));
    let candidate = |(segment, size): (&u32, &u64)| {
        let used = *live.get(segment)?;
        let most = match short {
            true => size - size / 16,
            // A segment that is being consumed will soon be empty without copying.
            false if before.get(segment) != Some(&used) => size / 4,
            false => size / 2,
        };
        (used <= most).then_some((used, *segment))
    };
    let mut candidates: Vec<(u64, u32)> = sizes.iter().filter_map(candidate).collect();
    candidates.sort_unstable();
    // The copies must leave space for the acknowledgements that arrive before the checkpoint.
    let room = log.control_room().saturating_sub(capacity / 16) / if headroom { 1 } else { 2 };
    let (mut chosen, mut total) = (Vec::new(), 0);
    for (used, segment) in candidates {
        total += used;
        if total > room || (!chosen.is_empty() && total > capacity.max(ROUND_BYTES).min(room / 2)) {
            break;
        }
        chosen.push(segment);
    }
    chosen
}

/// Starts a new segment if much of the current one, of `size` bytes so far, is not `used`. Only closed segments are freed.
pub(super) fn close_if_sparse(shared: &Shared, size: u64, used: u64) {
    if size.saturating_sub(used) >= u64::from(shared.log.segment_bytes()) / 4
        && let Ok(header) = encode(&Op::Pages)
    {
        let _state = shared.state.lock();
        shared.log.start_segment(&header);
    }
}

/// Moves the needed messages and index pages out of closed segments. Returns whether there were any segments.
///
/// # Errors
/// What the log returns; messages moved until then stay moved.
pub(super) async fn compact(shared: &Shared, segments: &[u32]) -> Result<bool, EngineError> {
    if segments.is_empty() {
        return Ok(false);
    }
    let (blocks, needed, tails) = {
        let mut state = shared.state.lock();
        state.keys.vacate(segments);
        let tails: BTreeSet<BlockId> = state.topics.iter().map(|(topic, log)| (*topic, log.tail_index())).collect();
        (state.blocks_in(segments), state.needed(), tails)
    };
    for id in blocks {
        shared.open()?;
        shared.log.preempt().await;
        let needed = needed.get(&id.0).map(|needed| needed.bits(id.1)).unwrap_or_default();
        let places: Vec<(usize, Location)> = match shared.state.lock().block(id)? {
            Some(block) => page::entries(block, &needed).map(|(at, entry)| (at, entry.location)).collect(),
            None => continue,
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (at, place) in places.into_iter().filter(|(_, place)| segments.contains(&place.segment)) {
            if !batch.is_empty() && bytes + place.length > RECORD_BYTES.min(shared.log.segment_bytes() / 16) {
                move_messages(shared, id, &std::mem::take(&mut batch), &[]).await?;
                bytes = 0;
            }
            batch.push((at, place));
            bytes += place.length;
        }
        move_messages(shared, id, &batch, segments).await?;
        // A tail may have received messages since `needed` was computed.
        if !tails.contains(&id) {
            shared.state.lock().prune(id, &needed, true)?;
        }
    }
    Ok(true)
}

/// Moves messages of a block, and marks its other messages in the `emptied` segments as absent. That includes corrupt ones,
/// which delivery drops and reports.
async fn move_messages(shared: &Shared, id: BlockId, places: &[(usize, Location)], emptied: &[u32]) -> Result<(), EngineError> {
    let log = &shared.log;
    let messages = log.read_each(&places.iter().map(|(_, place)| *place).collect::<Vec<_>>()).await?;
    let (mut moved, mut bodies) = (Bits::default(), Vec::<Body<'_>>::new());
    for ((at, place), message) in places.iter().zip(&messages) {
        if let Some(message) = message {
            moved.set(*at);
            bodies.push([&message[..], &[]]);
        } else if let Some(topic) = shared.state.lock().topics.get(&id.0) {
            log.report_lost(*place, &topic.channel);
        }
    }
    let ((topic, index), mut waits) = (id, 0..MAX_WAITS);
    let bytes = bodies.iter().map(|[message, _]| message.len()).sum();
    let position = loop {
        log.preempt().await;
        let appended = {
            let mut state = background::lock_for_append(shared, bytes).await;
            let now_ms = shared.tick(&mut state);
            // Loaded first, so that nothing can fail between the record and its effect.
            state.block(id)?;
            let header = encode(&Op::Gather { now_ms, topic, segments: emptied.to_vec(), blocks: vec![(index, moved)] })?;
            log.admit(AppendKind::Control)
                .and_then(|()| log.append(AppendKind::Control, false, &header, &bodies))
                .and_then(|placed| state.gather(topic, emptied, &[(index, moved)], &placed.bodies).map(|()| placed.position))
        };
        match appended {
            // The disk is behind.
            Err(LogError::Unavailable(_)) if waits.next().is_some() && background::pause(shared) => {}
            appended => break appended?,
        }
    };
    Ok(log.written(position).await?)
}
