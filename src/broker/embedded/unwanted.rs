//! Duplicates are not stored. Nor are messages that every subscription's filter rejects, unless the topic or a snapshot retains
//! them.

use super::{
    log::Body,
    op::{Op, Ranges, Recipient},
    state::State,
};

fn is_retained(state: &State, topic: u64) -> bool {
    state.topics.get(&topic).is_some_and(|log| log.retention_ms.is_some()) || state.snapshots.values().any(|s| s.topic == topic)
}

/// For each message, whether it has no recipient.
fn without_recipient(recipients: &[Recipient], count: usize) -> Vec<bool> {
    let mut unwanted = vec![true; count];
    for run in recipients.iter().flat_map(|(_, indexes)| indexes.runs()) {
        unwanted[run.start as usize..run.end as usize].fill(false);
    }
    unwanted
}

/// For each message, whether every queue rejects it; `None` if some queue rejects nothing.
fn rejected_by_all(state: &State, topic: u64, filtered: &[(u64, Vec<u32>)], count: usize) -> Option<Vec<bool>> {
    let log = state.topics.get(&topic).filter(|log| filtered.len() >= log.attached.len())?;
    let mut rejections = vec![0; count];
    for queue in log.attached.values() {
        for at in &filtered.iter().find(|(id, _)| id == queue)?.1 {
            *rejections.get_mut(*at as usize)? += 1;
        }
    }
    Some(rejections.into_iter().map(|rejections| rejections >= log.attached.len()).collect())
}

/// An append without its duplicates and the messages that nobody could ever read; `None` if there are no such messages.
pub(super) fn remove<'a>(
    state: &State,
    append: &Op,
    bodies: &[Body<'a>],
    duplicates: &[(u32, u64)],
) -> Option<(Op, Vec<Body<'a>>)> {
    let Op::Append { now_ms, published_ms, topic, first_id, first_sequence, ref keys, ref filtered, ref recipients } = *append
    else {
        return None;
    };
    let rejected = match recipients {
        Some(recipients) => Some(without_recipient(recipients, bodies.len())),
        None => rejected_by_all(state, topic, filtered, bodies.len()),
    };
    let unreadable = rejected.filter(|rejected| rejected.contains(&true) && !is_retained(state, topic));
    let mut unwanted = unreadable.or_else(|| duplicates.first().map(|_| vec![false; bodies.len()]))?;
    duplicates.iter().for_each(|(at, _)| unwanted[*at as usize] = true);
    let kept: Vec<usize> = (0..bodies.len()).filter(|at| !unwanted[*at]).collect();
    if kept.len() == bodies.len() {
        return None;
    }
    let renumber = |out: &[u32]| out.iter().filter_map(|at| Some(kept.binary_search(&(*at as usize)).ok()? as u32)).collect();
    let renumber_recipient = |(queue, taken): &Recipient| {
        let indexes = taken.iter().filter_map(|at| Some(kept.binary_search(&(at as usize)).ok()? as u64));
        (*queue, Ranges::new(indexes.collect()))
    };
    let append = Op::Append {
        now_ms,
        published_ms,
        topic,
        // The ids are in the bodies. Recovery only needs to know where they end.
        first_id: first_id + (bodies.len() - kept.len()) as u64,
        first_sequence,
        keys: kept.iter().filter_map(|at| keys.get(*at).copied()).collect(),
        filtered: filtered.iter().map(|(queue, out)| (*queue, renumber(out))).collect(),
        recipients: recipients.as_ref().map(|recipients| recipients.iter().map(renumber_recipient).collect()),
    };
    Some((append, kept.iter().map(|at| bodies[*at]).collect()))
}
