//! A subscriber that pulls. It runs a key's messages in turn, and goes on after a nack, as Google's libraries do.
//!
//! Its acks and nacks are unary calls, also with a stream. Each is therefore confirmed before the test looks at its effect.

use std::{collections::HashSet, time::Duration};

use super::{
    ledger::Ledger,
    workload::{Delivery, Handler, Outcome, Workload},
};
use crate::fixture::{Api, Received, Stream};

/// The most messages in a Pull's response.
pub const MAX_BATCH: usize = 1000;
/// The longest ack deadline, so that a lease expires only after a crash.
pub const ACK_DEADLINE_SECONDS: i32 = 600;
/// What is left of its leases when a worker crashes.
pub const LAST_EXTENSION: Duration = Duration::from_secs(1);

pub struct Worker<'a> {
    api: &'a Api,
    workload: &'a Workload,
    subscription: String,
    ledger: Ledger,
    stream: Option<Stream>,
    acks_out_of_order: bool,
    /// What [`recover`](Self::recover) acknowledges.
    pending: Vec<Received>,
    /// The acks that the nodes have confirmed.
    pub acks: usize,
    pub has_abandoned_leases: bool,
}

impl<'a> Worker<'a> {
    pub fn new(api: &'a Api, workload: &'a Workload, subscription: String, ledger: Ledger) -> Self {
        Self {
            api,
            workload,
            subscription,
            ledger,
            stream: None,
            acks_out_of_order: workload.handler == Handler::AcksOutOfOrder,
            pending: Vec::new(),
            acks: 0,
            has_abandoned_leases: false,
        }
    }

    /// Handles one response, and returns whether it had messages. Only a stream waits for it.
    pub async fn work(&mut self, wait: Duration) -> bool {
        let batch = match self.workload.delivery {
            Delivery::Stream => self.read_stream(wait).await,
            _ => self.api.pull_now(&self.subscription, MAX_BATCH as i32).await,
        };

        let has_messages = !batch.is_empty();
        self.handle(batch).await;
        has_messages
    }

    /// Finishes the job that hangs. Acks that were out of order are repeated in order, which ends any wait for each other.
    pub async fn recover(&mut self) {
        self.acks_out_of_order = false;
        let pending = std::mem::take(&mut self.pending);
        for batch in pending.chunks(MAX_BATCH) {
            self.api.ack(&self.subscription, batch).await;
        }
    }

    /// The first call opens the stream, so it finds the whole backlog.
    async fn read_stream(&mut self, wait: Duration) -> Vec<Received> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let opening = self.api.stream_with(&self.subscription, |request| {
                    request.stream_ack_deadline_seconds = ACK_DEADLINE_SECONDS;
                    request.max_outstanding_messages = self.workload.limit.unwrap_or(MAX_BATCH) as i64;
                });
                let stream = opening.await;
                self.stream.insert(stream)
            }
        };

        match stream.response(wait).await {
            Ok(Some(response)) => response.received_messages.into_iter().map(Received::decode).collect(),
            Err(None) => Vec::new(),
            end => panic!("the stream of {} ended: {end:?}", self.subscription),
        }
    }

    /// A crash comes after the other keys' jobs have finished, and before the later jobs of its own key begin.
    async fn handle(&mut self, batch: Vec<Received>) {
        let (mut succeeded, mut failed, mut abandoned) = (Vec::new(), Vec::new(), Vec::new());
        let (mut failed_keys, mut crashed_key) = (HashSet::new(), None);
        for received in batch {
            let message = received.text().parse().expect("a message's number");
            let key = self.workload.key(message);
            if crashed_key == Some(key) {
                abandoned.push(received);
                continue;
            }

            match self.ledger.run(message, failed_keys.contains(&key) && !self.workload.is_exactly_once) {
                Outcome::Success => succeeded.push(received),
                Outcome::Hang => self.pending.push(received),
                Outcome::Failure => {
                    failed_keys.insert(key);
                    failed.push(received);
                }
                Outcome::Crash => {
                    crashed_key = Some(key);
                    abandoned.push(received);
                }
            }
        }

        self.acknowledge(succeeded).await;
        if !failed.is_empty() {
            self.api.nack(&self.subscription, &failed).await;
        }
        if !abandoned.is_empty() {
            self.api.extend(&self.subscription, &abandoned, LAST_EXTENSION.as_secs() as i32).await;
            self.has_abandoned_leases = true;
        }
    }

    /// Out of order, two threads take every other message and use a node each, and the first job finishes last.
    async fn acknowledge(&mut self, batch: Vec<Received>) {
        let every_other = |first| batch.iter().skip(first).step_by(2).rev().collect();
        let requests: Vec<Vec<_>> = if self.acks_out_of_order {
            vec![every_other(1), every_other(2), batch.iter().take(1).collect()]
        } else {
            vec![batch.iter().collect()]
        };
        for request in requests.into_iter().filter(|request| !request.is_empty()) {
            self.api.ack(&self.subscription, request).await;
        }

        self.acks += batch.len();
        if self.acks_out_of_order && !self.workload.is_exactly_once {
            self.pending.extend(batch);
        }
    }
}
