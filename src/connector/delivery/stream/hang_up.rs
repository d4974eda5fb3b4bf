//! Tells a stream that the stopping node has closed its connection, although the client had not read everything.

use tokio::sync::watch;

/// Shared by a connection and its streams.
#[derive(Debug, Clone, Default)]
pub(crate) struct HangUp(watch::Sender<bool>);

impl HangUp {
    pub fn record(&self) {
        self.0.send_replace(true);
    }

    /// Whether a stream is in [`wait`](Self::wait). The drain waits for that stream, so the connection must not wait for the drain.
    pub fn is_awaited(&self) -> bool {
        self.0.receiver_count() > 0
    }

    pub(super) fn has_happened(&self) -> bool {
        *self.0.borrow()
    }

    pub(super) async fn wait(&self) {
        let _ = self.0.subscribe().wait_for(|has_happened| *has_happened).await;
    }
}
