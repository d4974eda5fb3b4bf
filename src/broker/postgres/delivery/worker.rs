//! The task that serves one queue on one node. It keeps one transaction in flight; calls that arrive meanwhile share the next.
//!
//! Its [state] decides what to do. This file waits and sends the statements.

mod contention;
mod decision;
mod host;
mod log_end;
mod remote_acks;
mod state;
mod turns;

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::mpsc::UnboundedReceiver, time::Instant};

use self::{
    state::{Action, Batch, IDLE_TIMEOUT, Next, State, Write},
    turns::Turns,
};
use crate::{
    broker::{
        EngineError, QueueRef,
        postgres::{
            catalog,
            database::{LazyConnection, Purpose},
            node::Node,
            queue::{
                calls::{Mailbox, Message},
                journal,
            },
            sql, writer,
        },
    },
    model::meter::add,
};

pub struct Worker {
    node: Arc<Node>,
    queue: u64,
    state: State<Arc<Node>>,
}

impl Worker {
    pub async fn run(node: Arc<Node>, queue: QueueRef, mailbox: Mailbox, mut inbox: UnboundedReceiver<Message>) {
        let mut worker = Self::new(node.clone(), queue, mailbox);
        // Registering these anew for every message would cost more than most messages do.
        let mut timer = pin!(tokio::time::sleep(IDLE_TIMEOUT));
        let mut stopped = pin!(node.stop.cancelled());
        let mut times_takeover = false;

        loop {
            while let Ok(message) = inbox.try_recv() {
                worker.state.receive(message);
            }
            match worker.state.next() {
                // Boxed, so that an idle worker stays small.
                Next::Step => Box::pin(worker.step()).await,
                Next::DeferrableStep => Box::pin(worker.deferrable_step(&mut inbox)).await,
                Next::Sleep { until, has_takeover } => {
                    if node.stop.is_cancelled() || (worker.state.is_idle() && node.workers.retire(worker.queue, &inbox)) {
                        return;
                    }

                    // Nearly every takeover is cancelled, and its timer would wake each node for each message.
                    if std::mem::replace(&mut times_takeover, has_takeover) || timer.is_elapsed() || until < timer.deadline() {
                        timer.as_mut().reset(until);
                    }
                    tokio::select! {
                        biased;
                        Some(message) = inbox.recv() => worker.state.receive(message),
                        () = &mut timer => {}
                        () = &mut stopped => {}
                    }
                }
            }
        }
    }

    fn new(node: Arc<Node>, queue: QueueRef, mailbox: Mailbox) -> Self {
        let id = queue.incarnation;
        let turns = Turns::new(node.notifications.sender, Duration::from_millis(node.takeover_ms.load(Relaxed)));
        let state = State::new(node.clone(), queue, mailbox, turns, node.workers.expired_leases(id));
        Self { node, queue: id, state }
    }

    /// A step whose write may wait for a batch. It stops waiting when something urgent queues up behind it.
    async fn deferrable_step(&mut self, inbox: &mut UnboundedReceiver<Message>) {
        let node = self.node.clone();
        let queue = self.queue;
        let mut arrived = Vec::new();
        let watch = async {
            while let Some(message) = inbox.recv().await {
                if message.is_urgent() {
                    node.writes.hurry(queue);
                }
                arrived.push(message);
            }
        };
        tokio::select! {
            biased;
            () = self.step() => {}
            () = watch => unreachable!("the worker has its own mailbox"),
        }
        arrived.into_iter().for_each(|message| self.state.receive(message));
    }

    async fn step(&mut self) {
        let mut batch = self.state.next_batch();
        loop {
            let result = self.attempt(&mut batch).await;
            let Some(retry) = self.state.end_attempt(batch, &result) else { return };
            add(&self.node.counters.conflicts, 1);
            batch = retry;
        }
    }

    async fn attempt(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let Self { node, queue, state } = self;
        let mut connection = match batch.change() {
            Some(_) => node.database.lazy(Purpose::Change),
            None if batch.is_only_stats() => node.database.pipelined(),
            None => node.database.lazy(Purpose::Delivery),
        };
        let mut action = state.begin_attempt(batch);
        loop {
            action = match action {
                Action::BeginChange => {
                    let written = catalog::begin_change(connection.get().await?, batch.change().ok_or(EngineError::Gone)?).await;
                    state.change_begun(batch, written)
                }
                Action::LockTrimming(read) => {
                    connection.get().await?.begin(sql::LOCK_TRIMMING).await?;
                    Action::Read(read)
                }
                Action::Read(read) => {
                    if read.locks {
                        connection.leave_pipeline();
                    }
                    let connection = connection.get().await?;
                    let sent = Instant::now();
                    let update = journal::read(connection, *queue, read.seen, read.cursor, read.wanted, read.locks).await?;
                    node.clock.observe(update.clock_ms, sent.into_std());
                    state.journal_read(batch, &read, sent, update)?
                }
                Action::Decide(headers) => {
                    let decided = state.decision(batch, headers)?.run(&connection).await?;
                    state.decided(batch, decided)?
                }
                Action::Write(write, receipt) => {
                    commit(node, &mut connection, write).await?;
                    state.written(receipt)
                }
                Action::Finish => return Ok(()),
            };
        }
    }
}

async fn commit(node: &Node, connection: &mut LazyConnection<'_>, write: Write) -> Result<(), EngineError> {
    let started = Instant::now();
    match write {
        Write::Nothing => return Ok(()),
        Write::Commit(None) => return connection.get().await?.commit().await,
        Write::Commit(Some(row)) => journal::write(connection.get().await?, &row, None).await?,
        Write::Conditional { row, may_wait } => {
            // The writer needs a connection too.
            connection.release();
            writer::write_row(node, row, may_wait).await?;
        }
    }

    node.counters.committed(&node.counters.journal_commits, started.into_std());
    Ok(())
}
