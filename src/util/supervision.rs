//! Starts background work again after a panic.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::util::retry::Backoff;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// Runs the future that `start` makes until it returns or `stop` is cancelled, and starts it again if it panics.
pub(crate) async fn supervise<F: Future<Output = ()>>(name: &str, stop: &CancellationToken, start: impl FnMut() -> F) {
    stop.run_until_cancelled(restart_after_panics(name, stop, start)).await;
}

/// Like [`supervise`], for work that ends by itself: `stop` only prevents a restart.
pub(crate) async fn restart_after_panics<F: Future<Output = ()>>(
    name: &str,
    stop: &CancellationToken,
    mut start: impl FnMut() -> F,
) {
    let mut backoff = BACKOFF;
    while AssertUnwindSafe(start()).catch_unwind().await.is_err() {
        log_restart(name);
        if !backoff.wait_unless(stop).await {
            return;
        }
    }
}

/// Like [`restart_after_panics`], for the loop of a thread. `sleep` returns false if the thread must stop.
pub(crate) fn supervise_thread(name: &str, sleep: impl Fn(Duration) -> bool, run: impl Fn()) {
    let mut backoff = BACKOFF;
    while catch_unwind(AssertUnwindSafe(&run)).is_err() {
        log_restart(name);
        if !sleep(backoff.next_delay()) {
            return;
        }
    }
}

/// The panic hook has already logged the cause.
fn log_restart(name: &str) {
    tracing::error!(task = name, "a background task failed; restarting it");
}
