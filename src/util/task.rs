//! Spawns tasks.
//!
//! The compiler generates about 180 of Tokio's functions for each type of future that is spawned. Boxed futures with the same
//! output share one copy of them.

use futures::future::BoxFuture;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

/// For the `spawn` methods of runtimes, task sets and trackers.
pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}
