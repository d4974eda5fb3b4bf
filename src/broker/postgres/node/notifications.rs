//! Hints to other nodes through `NOTIFY`. Correctness never depends on them: the monitor's poll finds the same changes.
//!
//! They are sent in transactions of their own, because `NOTIFY` holds a server-wide lock until its transaction has committed.
//! A payload is the sender's id followed by `kind:id:value` items. One without items is a heartbeat. The item of a topic
//! may have a [`Hint`] as a fourth part.
//!
//! A batch's payload is completed by the server from a [template](Notifications::template), so that it need not wait for the node
//! to learn the result. Its items are `t:id:value::published_ms:hint`.
//!
//! A short journal entry is sent as `q:id:stamp:version:entry`. A [`Presence`] is a sign followed by a queue's id.

use std::{
    collections::BTreeMap,
    fmt::Write,
    ops::Bound::{self, Excluded, Unbounded},
    sync::{Arc, Weak},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::registry::Registry;
use crate::broker::{
    EngineError,
    postgres::{
        database::{closed, connection::Connection},
        log::hints::Hint,
        queue::{
            calls::{Message, Presence},
            journal::Revision,
        },
    },
};

const HEARTBEAT: Duration = Duration::from_secs(3);
/// A node that has not been heard for this long is taken to be absent.
const SILENCE: Duration = Duration::from_secs(10);
/// No item is added to a payload of this size. PostgreSQL's limit is 8000 bytes.
const FULL_PAYLOAD_BYTES: usize = 6500;
const MAX_SUBJECT_BYTES: usize = 1400;
/// The most that the server adds to an item of a template.
const PLACEMENT_BYTES: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Records,
    /// The value is the head of the topic's log.
    Topic(u64),
    /// The value is the stamp of the queue's last journal entry.
    Queue(u64),
}

impl Presence {
    fn sign(self) -> char {
        match self {
            Self::Joined => '?',
            Self::Waiting => '+',
            Self::Withdrawn => '-',
        }
    }

    /// Returns the queue too.
    fn parse(item: &str) -> Option<(u64, Self)> {
        let parse = |presence: Self| Some((item.strip_prefix(presence.sign())?.parse().ok()?, presence));
        [Self::Joined, Self::Waiting, Self::Withdrawn].into_iter().find_map(parse)
    }
}

pub struct Notifications {
    pub sender: u64,
    /// The connection that listens. Sending on another would wake one more server process for every notification.
    connection: Mutex<Weak<Connection>>,
    /// The latest item of each subject, after as many hints for earlier chunks as fit.
    pending: Mutex<BTreeMap<Subject, String>>,
    /// Where the last payload was full, so that busy subjects do not keep out the later ones.
    resume_at: Mutex<Bound<Subject>>,
    /// The latest presence on each queue that has not been sent.
    presences: Mutex<BTreeMap<u64, Presence>>,
    posted: Notify,
    heard_self: Mutex<Option<Instant>>,
    heard_peers: Mutex<BTreeMap<u64, Instant>>,
}

fn is_recent(heard: Option<Instant>) -> bool {
    heard.is_some_and(|at| at.elapsed() < SILENCE)
}

impl Notifications {
    pub fn new() -> Self {
        let (connection, pending, presences, posted, heard_self, heard_peers) = Default::default();
        Self {
            sender: rand::random(),
            connection,
            pending,
            resume_at: Mutex::new(Unbounded),
            presences,
            posted,
            heard_self,
            heard_peers,
        }
    }

    pub fn send_on(&self, connection: &Arc<Connection>) {
        *self.connection.lock() = Arc::downgrade(connection);
    }

    /// Whether `LISTEN` works. Behind a transaction pooler it succeeds and receives nothing.
    pub fn arrive(&self) -> bool {
        is_recent(*self.heard_self.lock())
    }

    pub fn has_peers(&self) -> bool {
        self.heard_peers.lock().values().any(|at| is_recent(Some(*at)))
    }

    pub fn hears(&self, peer: u64) -> bool {
        is_recent(self.heard_peers.lock().get(&peer).copied())
    }

    pub fn post_presence(&self, queue: u64, presence: Presence) {
        self.presences.lock().insert(queue, presence);
        self.posted.notify_one();
    }

    /// Announces a committed journal entry, with its content if possible.
    pub fn post_entry(&self, queue: u64, revision: Revision, entry: Option<&[u8]>) {
        let Revision { version, stamp } = revision;
        let Some(entry) = entry.filter(|_| self.has_peers()) else { return self.post(Subject::Queue(queue), stamp, None) };
        let item = format!(" q:{queue}:{stamp}:{version}:{}", BASE64_STANDARD_NO_PAD.encode(entry));

        let mut pending = self.pending.lock();
        let items = pending.entry(Subject::Queue(queue)).or_default();
        if items.len() + item.len() > MAX_SUBJECT_BYTES {
            items.clear();
        }
        items.push_str(&item);
        self.posted.notify_one();
    }

    pub fn post(&self, subject: Subject, value: u64, hint: Option<&Hint>) {
        if self.has_peers() {
            let item = match (subject, hint.and_then(Hint::to_text)) {
                (Subject::Records, _) => format!(" r:0:{value}"),
                (Subject::Topic(id), Some(hint)) => format!(" t:{id}:{value}:{hint}"),
                (Subject::Topic(id), None) => format!(" t:{id}:{value}"),
                (Subject::Queue(id), _) => format!(" q:{id}:{value}"),
            };
            let mut pending = self.pending.lock();
            let items = pending.entry(subject).or_default();
            if hint.is_none() || items.len() + item.len() > MAX_SUBJECT_BYTES {
                items.clear();
                // The discarded items may have had other recipients.
                if let Subject::Topic(id) = subject
                    && hint.is_some_and(|hint| hint.recipients.is_some())
                {
                    let _ = write!(items, " t:{id}:{value}");
                }
            }
            items.push_str(&item);
            self.posted.notify_one();
        }
    }

    /// The payload for a chunk in each of some topics, as a format string for PostgreSQL. Its arguments are the chunks' end
    /// positions, followed by their publish times. `None` if nobody listens or it would be too long.
    pub fn template<'h>(&self, chunks: impl ExactSizeIterator<Item = (u64, Option<&'h Hint>)>) -> Option<String> {
        let count = chunks.len();
        if count == 0 || !self.has_peers() {
            return None;
        }
        let mut template = self.sender.to_string();
        for (number, (topic, hint)) in (1..).zip(chunks) {
            let hint = hint.and_then(Hint::to_text).unwrap_or_default();
            let _ = write!(template, " t:{topic}:%{number}$s::%{}$s:{hint}", count + number);
        }
        Some(template).filter(|template| template.len() + count * PLACEMENT_BYTES <= FULL_PAYLOAD_BYTES)
    }

    fn take_payload(&self) -> String {
        let (mut payload, mut pending) = (self.sender.to_string(), self.pending.lock());
        let mut presences = self.presences.lock();
        while payload.len() < FULL_PAYLOAD_BYTES
            && let Some((queue, presence)) = presences.pop_first()
        {
            let _ = write!(payload, " {}{queue}", presence.sign());
        }

        let mut resume_at = self.resume_at.lock();
        while payload.len() < FULL_PAYLOAD_BYTES
            && let Some(subject) = pending.range((*resume_at, Unbounded)).chain(&*pending).next().map(|(subject, _)| *subject)
        {
            payload.extend(pending.remove(&subject));
            *resume_at = if pending.is_empty() { Unbounded } else { Excluded(subject) };
        }

        if !pending.is_empty() || !presences.is_empty() {
            self.posted.notify_one();
        }
        payload
    }

    /// Sends what is posted, and heartbeats.
    pub async fn run(&self) {
        loop {
            if let Err(error) = self.send().await {
                tracing::debug!(%error, "a notification was not sent");
            }
            let _ = tokio::time::timeout(HEARTBEAT, self.posted.notified()).await;
        }
    }

    async fn send(&self) -> Result<(), EngineError> {
        let payload = self.take_payload();
        let connection = self.connection.lock().upgrade().ok_or_else(closed)?;
        connection.notify(&payload).await
    }

    /// Passes the items of a payload to the workers. Any other item signals `poll_now`.
    pub fn receive(&self, payload: &str, workers: &Registry, poll_now: &Notify) {
        let mut words = payload.split(' ');
        let Some(Ok(sender)) = words.next().map(str::parse::<u64>) else { return };
        if sender == self.sender {
            *self.heard_self.lock() = Some(Instant::now());
            return;
        }
        let last_heard = self.heard_peers.lock().insert(sender, Instant::now());
        if !is_recent(last_heard) {
            self.heard_peers.lock().retain(|_, at| is_recent(Some(*at)));
            // The new node posts nothing until it has heard of another.
            self.posted.notify_one();
        }
        for item in words.clone().filter_map(parse_item) {
            match item {
                ("t", topic, head, hint) => workers.appended(topic, head, hint.and_then(parse_hint).map(Arc::new).as_ref()),
                ("q", queue, stamp, entry) => {
                    let entry = entry.and_then(|text| parse_entry(stamp, text));
                    workers.hint(queue, entry.unwrap_or(Message::Journal(Some(stamp))));
                }
                _ => poll_now.notify_one(),
            }
        }
        for (queue, presence) in words.filter_map(Presence::parse) {
            workers.hint(queue, Message::Presence(sender, presence));
        }
    }
}

fn parse_item(item: &str) -> Option<(&str, u64, u64, Option<&str>)> {
    let mut parts = item.splitn(4, ':');
    Some((parts.next()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()))
}

fn parse_entry(stamp: u64, text: &str) -> Option<Message> {
    let (version, entry) = text.split_once(':')?;
    Some(Message::Entry(Revision { version: version.parse().ok()?, stamp }, BASE64_STANDARD_NO_PAD.decode(entry).ok()?))
}

fn parse_hint(text: &str) -> Option<Hint> {
    match text.strip_prefix(':').and_then(|text| text.split_once(':')) {
        Some((published_ms, hint)) => Some(Hint { published_ms: published_ms.parse().ok()?, ..Hint::from_text(hint)? }),
        None => Hint::from_text(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_queues_keep_out_neither_presences_nor_other_queues() {
        let notifications = Notifications::new();
        notifications.heard_peers.lock().insert(0, Instant::now());
        notifications.post_presence(7, Presence::Withdrawn);
        let mut sent = String::new();
        for _ in 0..10 {
            (0..20).for_each(|queue| notifications.post_entry(queue, Revision::default(), Some(&[0; 500])));
            sent += &notifications.take_payload();
        }
        assert!(sent.contains(" -7 ") && sent.contains(" q:19:"));
    }

    #[test]
    fn a_payload_has_the_hints_of_consecutive_chunks_and_stays_within_the_limit() {
        let notifications = Notifications::new();
        notifications.heard_peers.lock().insert(0, Instant::now());
        let hint = |bytes| Hint { published_ms: 1, directory: vec![1; bytes], ..Hint::default() };
        (1..=3).for_each(|head| notifications.post(Subject::Topic(1), head, Some(&hint(5))));
        let payload = notifications.take_payload();
        assert_eq!(payload.split(' ').skip(1).filter_map(parse_item).map(|item| item.2).collect::<Vec<_>>(), [1, 2, 3]);

        for topic in 0..20 {
            (0..50).for_each(|head| notifications.post(Subject::Topic(topic), head, Some(&hint(480))));
        }
        assert!(notifications.take_payload().len() < 8000);

        let large = hint(480);
        let template = |count: u32| notifications.template((0..count).map(|topic| (topic.into(), Some(&large))));
        assert!(template(2).is_some() && template(13).is_none());
    }
}
