//! Sends the response to a publish before a stream delivers its messages.
//!
//! The API does not promise that order, but Google's service almost always has it, and programs that publish and then start to
//! listen depend on it. Here both become ready at the same moment, so the stream lets the response go first. It does so only
//! for a publish that is the only one in flight in the process, so concurrent publishers do not delay deliveries.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::EncodedMessage;

/// The longest wait for a response that is not ready, for example because the broker is waiting for a replica.
const MAX_WAIT: Duration = Duration::from_millis(1);

pub(super) static PUBLISHES: Publishes = Publishes::new();

pub(super) struct Publishes {
    state: Mutex<State>,
    finished: Notify,
}

struct State {
    in_flight: usize,
    /// The first message of the only publish in flight. It has no ID yet, so a stream recognizes it by its content.
    lone: Option<Bytes>,
    /// The first message ID of the last such publish.
    confirmed: u64,
}

/// A publish in flight.
pub(super) struct InFlight<'p> {
    publishes: &'p Publishes,
    first_id: Option<u64>,
}

impl Publishes {
    const fn new() -> Self {
        Self { state: Mutex::new(State { in_flight: 0, lone: None, confirmed: 0 }), finished: Notify::const_new() }
    }

    pub fn begin(&self, messages: &[Bytes]) -> InFlight<'_> {
        let mut state = self.state.lock();
        state.in_flight += 1;
        state.lone = messages.first().filter(|_| state.in_flight == 1).cloned();
        InFlight { publishes: self, first_id: None }
    }

    /// Completes when a stream may send a response that begins with this stored message.
    pub async fn before_delivery(&self, message: &[u8]) {
        let Some(id) = EncodedMessage::sealed(message).and_then(|(id, _)| id.parse::<u64>().ok()) else { return };
        let finished = self.finished.notified();
        let (lone, confirmed) = {
            let state = self.state.lock();
            (state.lone.clone(), state.confirmed)
        };
        if id > confirmed && lone.is_some_and(|published| message.starts_with(&published)) {
            let _ = tokio::time::timeout(MAX_WAIT, finished).await;
        } else if id != confirmed {
            return;
        }
        // Lets the connection write the whole response. HTTP/2 would interleave the frames and send its trailers last.
        tokio::task::yield_now().await;
    }
}

impl InFlight<'_> {
    pub fn confirm(mut self, ids: &[u64]) {
        self.first_id = ids.first().copied();
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut state = self.publishes.state.lock();
        state.in_flight -= 1;
        if let (Some(_), Some(id)) = (state.lone.take(), self.first_id) {
            state.confirmed = id;
        }
        drop(state);
        self.publishes.finished.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_message_of_a_lone_publish_waits_and_not_for_long() {
        let message = |data: &str| EncodedMessage::encode(data.as_bytes(), [], "");
        let stored = |data, id| {
            let mut wire = Vec::new();
            message(data).seal(id, 1, &mut wire);
            wire
        };
        let (publishes, request) = (Publishes::new(), [message("a").wire().clone()]);
        let waits = |data, id| publishes.before_delivery(&stored(data, id)).now_or_never().is_none();
        publishes.begin(&request).confirm(&[5]);
        let lone = publishes.begin(&request);
        assert_eq!([waits("a", 6), waits("b", 6), waits("a", 4)], [true, false, false]);

        let (start, own) = (Instant::now(), stored("a", 6));
        publishes.before_delivery(&own).await;
        assert_eq!(start.elapsed(), MAX_WAIT);
        tokio::join!(biased; publishes.before_delivery(&own), async { lone.confirm(&[6]) });
        assert_eq!(start.elapsed(), MAX_WAIT);

        let _concurrent = [publishes.begin(&request), publishes.begin(&request)];
        assert!(!waits("a", 7));
    }
}
