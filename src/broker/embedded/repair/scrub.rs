//! Checks that the messages that the state refers to are in the log.

use std::{collections::BTreeSet, path::Path};

use super::seals;
use crate::broker::{
    EngineError,
    embedded::{
        Shared,
        index::BlockId,
        log::{Damage, Location, Log, LogError, Volume, segment_path},
        op::Op,
        page,
        state::State,
    },
    queue::{
        Effects, Need,
        bits::{BLOCK, Bits},
        topic_log::Entry,
    },
};

/// Bounds the memory of one read, since a message can have 10 MB.
const MESSAGES_PER_READ: usize = 16;

/// Reads every needed message and drops the corrupt ones from the state, without log records: a checkpoint must follow.
/// Returns the numbers of intact and of corrupt messages.
pub(super) async fn scrub(shared: &Shared) -> Result<(u64, u64), EngineError> {
    let needed = {
        let mut state = shared.state.lock();
        let now_ms = state.now_ms;
        state.catch_up_all(now_ms)?;
        state.needed()
    };
    let (mut intact, mut corrupt, mut restored) = (0, 0, BTreeSet::new());
    for (topic, needed) in needed {
        for (index, mut unreadable) in needed.blocks() {
            let places: Vec<(usize, Location)> = match shared.state.lock().block((topic, index))? {
                Some(block) => page::entries(block, &unreadable).map(|(at, entry)| (at, entry.location)).collect(),
                None => continue,
            };
            for batch in places.chunks(MESSAGES_PER_READ) {
                let locations: Vec<Location> = batch.iter().map(|(_, location)| *location).collect();
                let mut messages = shared.log.read_each(&locations).await?;
                if messages.contains(&None) {
                    for (location, _) in locations.iter().zip(&messages).filter(|(_, message)| message.is_none()) {
                        if restored.insert(location.segment) {
                            seals::restore(&shared.log, location.segment)?;
                        }
                    }
                    messages = shared.log.read_each(&locations).await?;
                }
                for ((at, _), _) in batch.iter().zip(messages).filter(|(_, message)| message.is_some()) {
                    unreadable.clear(*at);
                    intact += 1;
                }
            }
            if !unreadable.is_empty() {
                corrupt += drop_messages(&shared.log, &mut shared.state.lock(), (topic, index), &unreadable)?;
            }
        }
        shared.state.lock().shrink_caches();
    }
    Ok((intact, corrupt))
}

/// Returns how many of the messages had not been dropped before. A snapshot goes on listing a dropped message.
fn drop_messages(log: &Log, state: &mut State, id: BlockId, unreadable: &Bits) -> Result<u64, EngineError> {
    let sequence = |at: usize| id.1 * BLOCK + at as u64;
    let sequences: Vec<u64> = unreadable.iter().map(sequence).collect();
    let of_topic = state.queues.iter().filter(|(_, slot)| slot.queue.config.topic.incarnation == id.0);
    let (mut in_backlog, mut fx) = (Bits::default(), Effects::default());
    for queue in of_topic.map(|(queue, _)| *queue).collect::<Vec<_>>() {
        let now_ms = state.now_ms;
        while !state.prepare(queue, Need::Settle(&sequences), now_ms, &mut fx)? {}
        let (queue, topic) = state.queue(queue)?;
        unreadable.iter().filter(|at| queue.is_unacked(sequence(*at))).for_each(|at| in_backlog.set(at));
        queue.leave_out(topic, sequences.clone(), &mut fx);
    }
    let topic = state.topics.get(&id.0).ok_or(EngineError::Gone)?.channel.clone();
    let Some(block) = state.block(id)? else { return Ok(0) };
    let mut dropped = 0;
    for (at, entry) in block.entries.iter_mut().enumerate() {
        if unreadable.get(at) && (entry.is_there() || in_backlog.get(at)) {
            log.report_lost(entry.location, &topic);
            entry.location.segment = Entry::ABSENT.location.segment;
            dropped += 1;
        }
    }
    state.index.invalidate(id);
    Ok(dropped)
}

/// Fails the start if a file with needed messages is missing. Delivery would drop them, although the file may still turn up.
pub(in crate::broker::embedded) fn check_segments(log: &Log, state: &mut State) -> Result<(), LogError> {
    let present = log.segments();
    let missing: Vec<u32> = state.live_bytes().into_keys().filter(|segment| present.binary_search(segment).is_err()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let needed = state.needed();
    for segment in missing {
        let path = log.segment_path(segment);
        // Recorded usage is an overestimate, so the blocks decide.
        for id in state.blocks_in(&[segment]) {
            let bits = needed.get(&id.0).map(|needed| needed.bits(id.1)).unwrap_or_default();
            let Some(block) = state.block(id)? else { continue };
            let had_page = log.volume().findings().iter().any(|finding| finding.lost && finding.path == path);
            if had_page || page::entries(block, &bits).any(|(_, entry)| entry.location.segment == segment) {
                log.volume().tolerate(Damage::lost(&path, 0, 0, "the file is missing"))?;
                break;
            }
        }
    }
    Ok(())
}

/// Reports replayed messages that have no topic, because a repair dropped the record that created it.
pub(in crate::broker::embedded) fn report_orphans(
    volume: &Volume,
    directory: &Path,
    state: &State,
    op: &Op,
    bodies: &[Location],
) {
    if matches!(op, Op::Append { topic, .. } if !state.topics.contains_key(topic)) {
        for body in bodies {
            let path = segment_path(directory, body.segment);
            volume.report(Damage::lost(path, body.offset.into(), body.length.into(), "message of a topic that was lost"));
        }
    }
}
