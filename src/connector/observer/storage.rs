//! The latest figures of the quota for stored bytes. The monitor writes them, so that a publish never measures anything.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::RwLock;

use crate::model::quota::is_near;

/// A project that stores the messages of a topic, and is near its limit or at it.
#[derive(Debug, Clone)]
pub(crate) struct Pressure {
    pub project: String,
    /// The full name of the resource of that project that keeps most: a subscription, a snapshot or the topic.
    pub holder: String,
    /// Its backlog, if it is a subscription.
    pub holder_bytes: u64,
    pub usage: u64,
    pub limit: u64,
    /// Another project's topic retains all that this project keeps of it, as during a replay. A publish then adds nothing.
    pub is_covered: bool,
}

impl Pressure {
    pub fn is_full(&self) -> bool {
        self.usage >= self.limit && !self.is_covered
    }
}

#[derive(Default)]
pub(crate) struct Figures {
    /// The stored bytes of each project that has a limit.
    pub usage: HashMap<String, u64>,
    /// The limits of those projects.
    pub limits: HashMap<String, u64>,
    /// By the full name of the topic.
    pub pressures: HashMap<Arc<str>, Vec<Pressure>>,
}

impl Figures {
    /// Whether the quota discards a backlog of this size that a project keeps for an undo. The backlog can be newer than the figures.
    pub fn evicts(&self, project: &str, backlog_bytes: u64) -> bool {
        let figures = self.usage.get(project).zip(self.limits.get(project));
        backlog_bytes > 0 && figures.is_some_and(|(usage, limit)| is_near(backlog_bytes.max(*usage), *limit))
    }
}

#[derive(Default)]
pub(crate) struct Storage {
    figures: RwLock<Arc<Figures>>,
    is_any_full: AtomicBool,
}

impl Storage {
    pub fn set(&self, figures: Figures) {
        let is_any_full = figures.pressures.values().flatten().any(Pressure::is_full);
        *self.figures.write() = Arc::new(figures);
        self.is_any_full.store(is_any_full, Relaxed);
    }

    pub fn figures(&self) -> Arc<Figures> {
        self.figures.read().clone()
    }

    /// The topic of another project whose publishes are rejected because of this snapshot.
    pub fn topic_blocked_by(&self, snapshot: &str) -> Option<Arc<str>> {
        let figures = self.figures();
        let is_blocked = |topic: &str, pressure: &Pressure| {
            pressure.holder == snapshot && pressure.is_full() && topic.split('/').nth(1) != Some(&pressure.project)
        };
        let blocked = figures.pressures.iter().find(|(topic, pressures)| pressures.iter().any(|one| is_blocked(topic, one)));
        blocked.map(|(topic, _)| topic.clone())
    }

    /// A project at its limit that a publish to the topic would add to, among those that `counts` selects.
    pub fn full_project(&self, topic: &str, counts: impl Fn(&str) -> bool) -> Option<Pressure> {
        if !self.is_any_full.load(Relaxed) {
            return None;
        }
        let figures = self.figures.read();
        figures.pressures.get(topic)?.iter().find(|pressure| pressure.is_full() && counts(&pressure.project)).cloned()
    }
}
