//! Starts background work again after a panic.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::retry::Backoff;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// Runs the future that `start` makes until one returns, or until `stop` is cancelled after a panic. The panic hook logs the cause.
pub(super) async fn after_panics<F: Future<Output = ()>>(name: &str, stop: &CancellationToken, start: impl Fn() -> F) {
    let mut backoff = BACKOFF;
    while AssertUnwindSafe(start()).catch_unwind().await.is_err() {
        tracing::error!(task = name, "a background task failed; restarting it");
        if !backoff.wait_unless(stop).await {
            return;
        }
    }
}
