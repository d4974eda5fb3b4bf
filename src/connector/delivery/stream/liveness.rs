//! Whether a stream's connection still works.
//!
//! A connection that breaks without being closed stays open until a ping times out. That timeout must be long, because a Node.js
//! handler can block its client. Meanwhile, each message that is sent to the connection expires and uses a delivery attempt. So its
//! streams get no messages as soon as the response to a ping is overdue.

use std::time::Duration;

use tokio::{sync::watch, time::Instant};

/// The server pings a connection after this much silence. Google's libraries send a heartbeat every 30 seconds, so they get no pings.
/// That matters behind a proxy, where a ping would wait behind the messages that a busy client has not read.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(35);
/// Less than four of the shortest ack deadlines, so that the last of a message's five attempts goes to a live client.
pub(super) const MAX_SILENCE: Duration = PING_INTERVAL.saturating_add(Duration::from_secs(3));

/// The time at which a connection last received any bytes.
#[derive(Debug, Clone)]
pub(crate) struct LastRead(watch::Sender<Instant>);

impl LastRead {
    pub fn now() -> Self {
        Self(watch::Sender::new(Instant::now()))
    }

    pub fn record(&self) {
        // The clock is read under the lock, so that no stream has seen a longer silence.
        self.0.send_if_modified(|last| {
            let now = Instant::now();
            now - std::mem::replace(last, now) >= MAX_SILENCE
        });
    }

    pub fn liveness(&self) -> Liveness {
        Liveness(Some(self.0.subscribe()))
    }
}

/// A stream's view of [`LastRead`]. The default is for a stream without a connection, which is never silent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Liveness(Option<watch::Receiver<Instant>>);

impl Liveness {
    pub(super) fn is_silent(&mut self) -> bool {
        self.0.as_mut().is_some_and(|last| last.borrow_and_update().elapsed() >= MAX_SILENCE)
    }

    /// Resolves when a silence has ended since the last call of [`is_silent`](Self::is_silent).
    pub(super) async fn resumed(&mut self) {
        if let Some(last) = &mut self.0
            && last.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_end_of_a_silence_wakes_a_stream() {
        let last_read = LastRead::now();
        let mut liveness = last_read.liveness();

        for _ in 0..3 {
            advance(PING_INTERVAL).await;
            assert!(!liveness.is_silent());
            last_read.record();
            assert!(liveness.resumed().now_or_never().is_none());
        }

        advance(MAX_SILENCE).await;
        assert!(liveness.is_silent());
        last_read.record();
        assert!(liveness.resumed().now_or_never().is_some());
        assert!(!liveness.is_silent());

        drop(last_read);
        assert!(liveness.resumed().now_or_never().is_none());
    }
}
