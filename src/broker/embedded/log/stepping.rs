//! Running a log's background work on the caller's thread, for offline commands and for the simulator.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use super::{Backend, Log, disk::yield_once};

impl Log {
    /// One round of the committer thread.
    pub(crate) fn step_committer(&self) {
        if let Backend::Disk(disk) = &self.backend {
            disk.shared().step_committer();
        }
    }

    /// One task of the thread that prepares and removes segments.
    pub(crate) fn step_pool(&self) {
        if let Backend::Disk(disk) = &self.backend {
            disk.shared().step_pool();
        }
    }

    /// Marks a point in background work at which other threads can run. Does nothing in a server.
    pub(crate) async fn preempt(&self) {
        if self.volume.stepped {
            yield_once().await;
        }
    }

    /// Runs a future that waits for nothing but this log to completion.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        if !self.volume.stepped {
            return futures::executor::block_on(future);
        }
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return result;
            }
            self.step_committer();
            self.step_pool();
        }
    }
}
