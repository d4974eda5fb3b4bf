//! The workers of a node. A queue has one while it is in use here.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::broker::postgres::{
    log::hints::Hint,
    queue::calls::{Mailbox, Message},
};

#[derive(Default)]
pub struct Registry(Mutex<Workers>);

#[derive(Default)]
struct Workers {
    mailboxes: HashMap<u64, Mailbox>,
    /// The topic of each queue that has sessions, and so needs hints.
    watched: BTreeMap<u64, u64>,
    /// The same as (topic, queue).
    by_topic: BTreeSet<(u64, u64)>,
    /// Leases that this node expired, by queue. The counts outlive the workers.
    expired_leases: HashMap<u64, u64>,
}

impl Workers {
    fn hint(&self, queue: u64, message: Message) {
        if let Some(mailbox) = self.mailboxes.get(&queue) {
            let _ = mailbox.send(message);
        }
    }

    fn watching(&self, topic: u64) -> impl Iterator<Item = u64> + '_ {
        self.by_topic.range((topic, 0)..=(topic, u64::MAX)).map(|(_, queue)| *queue)
    }
}

impl Registry {
    /// Sends a message to a queue's worker, after calling `start` if there is none. Returns whether that replaced a worker that
    /// had ended without retiring.
    pub fn send_or_start(
        &self,
        queue: u64,
        message: Message,
        start: impl FnOnce(Mailbox, mpsc::UnboundedReceiver<Message>),
    ) -> bool {
        let mut workers = self.0.lock();
        let mut has_replaced = false;
        if workers.mailboxes.get(&queue).is_none_or(Mailbox::is_closed) {
            let (mailbox, inbox) = mpsc::unbounded_channel();
            start(mailbox.clone(), inbox);
            has_replaced = workers.mailboxes.insert(queue, mailbox).is_some();
        }
        workers.hint(queue, message);
        has_replaced
    }

    /// Sends a message to a queue's worker, if there is one.
    pub fn hint(&self, queue: u64, message: Message) {
        self.0.lock().hint(queue, message);
    }

    pub fn appended(&self, topic: u64, head: u64, hint: Option<&Arc<Hint>>) {
        let workers = self.0.lock();
        let tell = |queue| workers.hint(queue, Message::Head(head, hint.cloned()));
        match hint.and_then(|hint| hint.recipients.as_ref()) {
            Some(recipients) => {
                recipients.iter().copied().filter(|queue| workers.by_topic.contains(&(topic, *queue))).for_each(tell)
            }
            None => workers.watching(topic).for_each(tell),
        }
    }

    /// Whether a topic has consumers on this node.
    pub fn serves(&self, topic: u64) -> bool {
        self.0.lock().watching(topic).next().is_some()
    }

    /// Starts hints about a queue and its topic, or stops them with `None`.
    pub fn watch(&self, queue: u64, topic: Option<u64>) {
        let mut workers = self.0.lock();
        if let Some(topic) = topic {
            workers.watched.insert(queue, topic);
            workers.by_topic.insert((topic, queue));
        } else if let Some(topic) = workers.watched.remove(&queue) {
            workers.by_topic.remove(&(topic, queue));
        }
    }

    pub fn with_sessions(&self) -> Vec<i64> {
        self.next_watched(&mut 0, usize::MAX)
    }

    /// Up to `count` watched queues, continuing after `last` and wrapping around.
    pub fn next_watched(&self, last: &mut u64, count: usize) -> Vec<i64> {
        let watched = &self.0.lock().watched;
        let in_turn = watched.range((Excluded(*last), Unbounded)).chain(watched.range(..=*last));
        let queues: Vec<i64> = in_turn.take(count).map(|(queue, _)| queue.cast_signed()).collect();
        *last = queues.last().map_or(0, |queue| queue.cast_unsigned());
        queues
    }

    pub fn watched_count(&self) -> usize {
        self.0.lock().watched.len()
    }

    #[cfg(test)]
    pub fn has_worker(&self, queue: u64) -> bool {
        self.0.lock().mailboxes.contains_key(&queue)
    }

    pub fn has_sessions(&self, queue: u64) -> bool {
        self.0.lock().watched.contains_key(&queue)
    }

    pub fn expired_leases(&self, queue: u64) -> u64 {
        self.0.lock().expired_leases.get(&queue).copied().unwrap_or_default()
    }

    pub fn with_expired_leases(&self) -> Vec<i64> {
        self.0.lock().expired_leases.keys().map(|queue| queue.cast_signed()).collect()
    }

    pub fn set_expired_leases(&self, queue: u64, count: u64) {
        let counts = &mut self.0.lock().expired_leases;
        if count == 0 {
            counts.remove(&queue)
        } else {
            counts.insert(queue, count)
        };
    }

    /// Removes an idle worker. Returns false if a message has arrived meanwhile.
    pub fn retire(&self, queue: u64, inbox: &mpsc::UnboundedReceiver<Message>) -> bool {
        let mut workers = self.0.lock();
        let idle = inbox.is_empty();
        if idle {
            workers.mailboxes.remove(&queue);
        }
        idle
    }
}
