//! Messages that every subscription's filter rejects are not stored, unless the topic or a snapshot retains them.

use super::{log::Body, op::Op, state::State};

/// An append without the messages that nobody could ever read; `None` if there are no such messages.
pub(super) fn remove<'a>(state: &State, append: &Op, bodies: &[Body<'a>]) -> Option<(Op, Vec<Body<'a>>)> {
    let Op::Append { now_ms, published_ms, topic, first_id, first_sequence, ref keys, ref filtered } = *append else {
        return None;
    };
    let log = state.topics.get(&topic)?;
    if filtered.len() < log.attached.len() || log.retention_ms.is_some() || state.snapshots.values().any(|s| s.topic == topic) {
        return None;
    }
    let mut rejections = vec![0; bodies.len()];
    for queue in log.attached.values() {
        for at in &filtered.iter().find(|(id, _)| id == queue)?.1 {
            *rejections.get_mut(*at as usize)? += 1;
        }
    }
    let kept: Vec<usize> = (0..bodies.len()).filter(|at| rejections[*at] < log.attached.len()).collect();
    if kept.len() == bodies.len() {
        return None;
    }
    let renumber = |out: &[u32]| out.iter().filter_map(|at| Some(kept.binary_search(&(*at as usize)).ok()? as u32)).collect();
    let append = Op::Append {
        now_ms,
        published_ms,
        topic,
        // The ids are in the bodies. Recovery only needs to know where they end.
        first_id: first_id + (bodies.len() - kept.len()) as u64,
        first_sequence,
        keys: kept.iter().filter_map(|at| keys.get(*at).copied()).collect(),
        filtered: filtered.iter().map(|(queue, out)| (*queue, renumber(out))).collect(),
    };
    Some((append, kept.iter().map(|at| bodies[*at]).collect()))
}
