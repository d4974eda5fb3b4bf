//! A topic with a filtered queue for each tenant, and a model of what each must deliver.

use std::sync::Arc;

use rand::prelude::*;

use super::{Rig, key_hash, text};
use crate::{
    broker::{
        Append, Engine, QueueRef,
        common::matches::{FilteredQueues, Matches},
        engine::deduplication::Keys,
    },
    model::EncodedMessage,
};

pub struct Tenants {
    pub queues: Vec<QueueRef>,
    /// The unacknowledged messages of each.
    pub backlogs: Vec<Vec<String>>,
    filtered: Option<Arc<FilteredQueues>>,
    published: u64,
}

/// How a publish reaches the engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Matches,
    /// With a target for every queue.
    Targets,
    /// With keys. Its first message is published alone first, and so is a duplicate.
    Retried,
}

impl Tenants {
    pub async fn create<B: Engine>(rig: &mut Rig<B>, count: u64) -> Self {
        let mut tenants = Self { queues: Vec::new(), backlogs: Vec::new(), filtered: None, published: 0 };
        for _ in 0..count {
            tenants.add(rig).await;
        }
        tenants
    }

    pub async fn add<B: Engine>(&mut self, rig: &mut Rig<B>) {
        self.queues.push(rig.queue(1000 + self.queues.len() as u64, |_| {}).await);
        self.backlogs.push(Vec::new());
        self.filtered = FilteredQueues::new(self.queues.clone());
    }

    /// Publishes a message of `bytes` for each of `owners`. An owner need not exist.
    pub async fn publish<B: Engine>(&mut self, rig: &Rig<B>, owners: &[usize], bytes: usize, form: Form) {
        if form == Form::Retried {
            self.append(rig, &owners[..1], bytes, form).await;
        }
        let texts = self.append(rig, owners, bytes, form).await;

        self.published += owners.len() as u64;
        for (owner, text) in owners.iter().zip(texts) {
            if let Some(backlog) = self.backlogs.get_mut(*owner) {
                backlog.push(text);
            }
        }
    }

    async fn append<B: Engine>(&self, rig: &Rig<B>, owners: &[usize], bytes: usize, form: Form) -> Vec<String> {
        let numbers = (self.published..).take(owners.len());
        let texts: Vec<_> = numbers.clone().map(|number| format!("{number:<bytes$}")).collect();
        let messages = texts.iter().map(|text| EncodedMessage::encode(text.as_bytes(), [], "")).collect();
        let mut append = rig.routed(messages, Vec::new()).await.unwrap();
        append.targets.retain(|target| !self.queues.contains(&target.queue));

        let mut matches = Matches { filtered: self.filtered.clone(), accepted: Vec::new() };
        for (tenant, queue) in self.queues.iter().enumerate().filter(|(tenant, _)| owners.contains(tenant)) {
            matches
                .accepted
                .push((queue.clone(), (0..owners.len() as u32).filter(|at| owners[*at as usize] == tenant).collect()));
        }
        if form == Form::Targets {
            append = std::mem::take(&mut matches).expand(append);
        }

        let hashes = numbers.map(|number| Some(key_hash(number))).collect();
        let keys = (form == Form::Retried).then_some(Keys { hashes, window_ms: 60_000, limit: 10_000 });
        rig.broker.append(Append { keys, matches, ..append }).await.unwrap();
        texts
    }

    /// Adds a tenant, publishes, or consumes a backlog.
    pub async fn take_random_step<B: Engine>(&mut self, rig: &mut Rig<B>, random: &mut StdRng) {
        let count = self.queues.len();
        match random.random_range(0..30) {
            0 => self.add(rig).await,
            1..14 => self.consume(rig, random.random_range(0..count)).await,
            _ => {
                // The last size needs two chunks on PostgreSQL.
                let &(messages, bytes) =
                    [(1, 10), (1, 2000), (3, 2000), (8, 5000), (17, 5000), (1100, 5)].choose(random).unwrap();
                let pair = [0; 2].map(|_| random.random_range(0..=count));
                let owners: Vec<_> = (0..messages).map(|_| pair[usize::from(random.random_bool(0.2))]).collect();
                let form = [Form::Matches, Form::Matches, Form::Targets, Form::Retried].choose(random).unwrap();
                self.publish(rig, &owners, bytes, *form).await;
            }
        }
    }

    /// Checks a tenant's messages and statistics, and acknowledges everything.
    pub async fn consume<B: Engine>(&mut self, rig: &Rig<B>, tenant: usize) {
        let queue = &self.queues[tenant];
        let expected = std::mem::take(&mut self.backlogs[tenant]);
        assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, expected.len() as u64, "tenant {tenant}");

        let mut received = Vec::new();
        while let leased @ [_, ..] = rig.pull(queue, 1000).await.as_slice() {
            rig.ack(queue, leased).await;
            received.extend(leased.iter().map(text));
        }
        assert!(received == expected, "tenant {tenant} received {} of {} messages", received.len(), expected.len());

        let stats = rig.broker.stats(queue).await.unwrap();
        assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (0, 0), "tenant {tenant}");
    }

    pub async fn consume_all<B: Engine>(&mut self, rig: &Rig<B>) {
        for tenant in 0..self.queues.len() {
            self.consume(rig, tenant).await;
        }
    }
}
