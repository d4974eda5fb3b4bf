//! Runs a thread's uploading connections and large publishes one at a time.
//!
//! A small request passes through its thread's run queue several times. If all of that work were in the queue, it would wait for
//! all of it each time.

use std::cell::RefCell;

use tokio::sync::{
    mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    oneshot,
};

/// While both wait. Reading must outpace decoding for [`super::overload`] to work, but must not starve it.
const READS_PER_PUBLISH: usize = 8;

#[derive(Clone, Copy)]
pub enum Work {
    /// A short read from a connection.
    Read,
    /// Decoding a large publish and handing it to the engine.
    Publish,
}

type Turn = oneshot::Sender<()>;

struct Queues {
    reads: UnboundedSender<Turn>,
    publishes: UnboundedSender<Turn>,
}

thread_local! {
    static QUEUES: RefCell<Option<Queues>> = const { RefCell::new(None) };
}

/// Resolves after the earlier turns for such work. A turn that is not used delays no other.
pub fn next(work: Work) -> oneshot::Receiver<()> {
    let (turn, granted) = oneshot::channel();
    QUEUES.with_borrow_mut(|queues| {
        // The task ends with its runtime.
        queues.take_if(|queues| queues.reads.is_closed());
        let queues = queues.get_or_insert_with(start);
        let _ = match work {
            Work::Read => queues.reads.send(turn),
            Work::Publish => queues.publishes.send(turn),
        };
    });
    granted
}

fn start() -> Queues {
    let (reads, waiting_reads) = unbounded_channel();
    let (publishes, waiting_publishes) = unbounded_channel();
    crate::util::task::spawn(grant(waiting_reads, waiting_publishes));
    Queues { reads, publishes }
}

async fn grant(mut reads: UnboundedReceiver<Turn>, mut publishes: UnboundedReceiver<Turn>) {
    let mut reads_in_a_row = 0;
    loop {
        let is_publish_due = reads_in_a_row >= READS_PER_PUBLISH && !publishes.is_empty();
        let turn = tokio::select! {
            biased;
            Some(turn) = reads.recv(), if !is_publish_due => {
                reads_in_a_row += 1;
                turn
            }
            Some(turn) = publishes.recv() => {
                reads_in_a_row = 0;
                turn
            }
            else => return,
        };
        let _ = turn.send(());
        tokio::task::yield_now().await;
    }
}
