//! Spawns tasks and waits for them.
//!
//! The compiler generates about 180 of Tokio's functions for each type of future that is spawned. Boxed futures with the same
//! output share one copy of them. Several of those functions, and of those behind `block_on`, would also get their own copy of all
//! the code that the future awaits.

use futures::future::{BoxFuture, LocalBoxFuture};
use tokio::{runtime::Runtime, task::JoinHandle};

/// Like [`tokio::spawn`].
pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

/// For the `spawn` methods of runtimes, task sets and trackers.
pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

/// Like [`Runtime::block_on`].
pub(crate) fn block_on<T>(runtime: &Runtime, future: impl Future<Output = T>) -> T {
    let (future, mut output) = (Box::pin(future), None);
    runtime.block_on::<LocalBoxFuture<'_, ()>>(Box::pin(async { output = Some(future.await) }));
    output.expect("the future has completed")
}
