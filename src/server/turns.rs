//! Runs a thread's uploading connections one at a time.
//!
//! A small request passes through its thread's run queue several times. If every uploading connection were in that queue, it would
//! wait for all of them each time.

use std::cell::RefCell;

use tokio::sync::{mpsc, oneshot};

type Turn = oneshot::Sender<()>;

thread_local! {
    static WAITING: RefCell<Option<mpsc::UnboundedSender<Turn>>> = const { RefCell::new(None) };
}

/// Resolves after the earlier turns. A turn that is not used delays no other.
pub fn next() -> oneshot::Receiver<()> {
    let (turn, granted) = oneshot::channel();
    WAITING.with_borrow_mut(|waiting| {
        // The task ends with its runtime.
        waiting.take_if(|waiting| waiting.is_closed());
        let _ = waiting.get_or_insert_with(start).send(turn);
    });
    granted
}

fn start() -> mpsc::UnboundedSender<Turn> {
    let (waiting, mut turns) = mpsc::unbounded_channel::<Turn>();
    tokio::spawn(async move {
        while let Some(turn) = turns.recv().await {
            let _ = turn.send(());
            tokio::task::yield_now().await;
        }
    });
    waiting
}
