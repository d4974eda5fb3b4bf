//! The consumers of one queue on this node, and whose turn it is. Every engine wakes its consumers through this.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use crate::broker::engine::session::Session;

/// Messages that one woken session is expected to take, so that a burst wakes few sessions and a trickle one at a time.
const MESSAGES_PER_WAKE: u64 = 100;

#[derive(Default)]
pub struct Sessions {
    attached: HashMap<u64, Arc<Session>>,
    /// Sessions that found nothing, oldest first.
    waiting: VecDeque<u64>,
}

impl Sessions {
    pub fn is_empty(&self) -> bool {
        self.attached.is_empty()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> + '_ {
        self.attached.keys().copied()
    }

    pub fn get(&self, id: u64) -> Option<&Arc<Session>> {
        self.attached.get(&id)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Session>> {
        self.attached.values()
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub fn waiting_ids(&self) -> impl Iterator<Item = u64> + '_ {
        self.waiting.iter().copied()
    }

    pub fn attach(&mut self, session: Arc<Session>) {
        self.attached.insert(session.id, session);
    }

    pub fn detach(&mut self, id: u64) {
        self.attached.remove(&id);
        self.stop_waiting(id);
    }

    pub fn wait(&mut self, id: u64) {
        if self.attached.contains_key(&id) && !self.waiting.contains(&id) {
            self.waiting.push_back(id);
        }
    }

    pub fn stop_waiting(&mut self, id: u64) {
        self.waiting.retain(|waiting| *waiting != id);
    }

    /// Wakes as many waiting sessions as there is work for.
    pub fn offer(&mut self, messages: u64) {
        self.choose(messages).for_each(|session| session.wake());
    }

    /// As [`offer`](Self::offer), but the caller wakes the sessions.
    pub fn choose(&mut self, messages: u64) -> impl Iterator<Item = &Arc<Session>> {
        self.take_waiting(messages.div_ceil(MESSAGES_PER_WAKE))
    }

    /// Removes up to `count` sessions from the front of the line. The caller must wake them.
    pub fn take_waiting(&mut self, count: u64) -> impl Iterator<Item = &Arc<Session>> {
        let count = count.min(self.waiting.len() as u64) as usize;
        self.waiting.drain(..count).filter_map(|id| self.attached.get(&id))
    }
}
