//! Payloads of chunks of which only some messages are leased yet: the others are likely to be asked for soon.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::budget::broker_buffer;

/// Bytes that are kept: of 64 chunks of the size that is read whole.
const MAX_BYTES: usize = 16 << 20;

/// A queue's key, and the payload's id.
type Name = (Arc<str>, u64);

struct Payload {
    data: Bytes,
    /// Messages of it that were not leased yet.
    left: usize,
}

#[derive(Default)]
struct State {
    payloads: HashMap<Name, Payload>,
    /// In the order in which they came; some are gone already.
    order: VecDeque<Name>,
    bytes: usize,
}

/// What is kept.
#[derive(Default)]
pub struct Kept(Mutex<State>);

impl State {
    fn remove(&mut self, name: &Name) {
        if let Some(payload) = self.payloads.remove(name) {
            self.bytes -= payload.data.len();
        }
    }
}

impl Kept {
    /// A payload of which `count` messages are leased now. It is forgotten with the last of them.
    pub fn take(&self, queue: &Arc<str>, id: u64, count: usize) -> Option<Bytes> {
        let mut state = self.0.lock();
        let name = (queue.clone(), id);
        let payload = state.payloads.get_mut(&name)?;
        let data = payload.data.clone();
        payload.left = payload.left.saturating_sub(count);
        if payload.left == 0 {
            state.remove(&name);
        }
        Some(data)
    }

    /// Keeps a payload of which `left` messages are not leased yet; the oldest ones make room.
    pub fn put(&self, queue: &Arc<str>, id: u64, data: Bytes, left: usize) {
        if left == 0 || data.len() > broker_buffer(MAX_BYTES) {
            return;
        }
        let mut state = self.0.lock();
        let name = (queue.clone(), id);
        state.remove(&name);
        state.bytes += data.len();
        state.payloads.insert(name.clone(), Payload { data, left });
        state.order.push_back(name);
        while state.bytes > broker_buffer(MAX_BYTES) {
            let Some(oldest) = state.order.pop_front() else { break };
            state.remove(&oldest);
        }
        if state.order.len() > 2 * state.payloads.len() + 16 {
            let State { payloads, order, .. } = &mut *state;
            order.retain(|name| payloads.contains_key(name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_is_kept_until_its_last_message_is_leased() {
        let (kept, queue): (Kept, Arc<str>) = (Kept::default(), "q".into());
        kept.put(&queue, 1, "data".into(), 3);
        assert_eq!(kept.take(&"other".into(), 1, 1), None);
        assert_eq!(kept.take(&queue, 1, 2).as_deref(), Some(&b"data"[..]));
        assert_eq!(kept.take(&queue, 1, 1).as_deref(), Some(&b"data"[..]));
        assert_eq!(kept.take(&queue, 1, 1), None);
        assert_eq!(kept.0.lock().bytes, 0);
    }

    #[test]
    fn the_oldest_payloads_make_room() {
        let (kept, queue): (Kept, Arc<str>) = (Kept::default(), "q".into());
        let third = Bytes::from(vec![0; broker_buffer(MAX_BYTES) / 3]);
        for id in 0..100 {
            kept.put(&queue, id, third.clone(), 1);
        }
        let found: Vec<u64> = (0..100).filter(|id| kept.take(&queue, *id, 1).is_some()).collect();
        assert_eq!(found, [97, 98, 99]);
        assert!(kept.0.lock().order.len() < 30);
    }
}
