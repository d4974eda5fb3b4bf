//! Sends the response to a publish before a stream delivers its messages.
//!
//! The API does not promise that order, but Google's service almost always has it, and programs that publish and then start to
//! listen depend on it. Here both become ready at the same moment, so the stream lets the response go first. It does so only
//! for a publish that is the only one in flight in the process, so concurrent publishers do not delay deliveries.
//!
//! A multithreaded client can still process the two in either order if they arrive together. So a stream that shares the
//! publisher's connection also pauses briefly. A busy stream neither waits nor pauses.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::model::EncodedMessage;

/// The longest wait for a response that is not ready, for example because the broker is waiting for a replica.
const MAX_WAIT: Duration = Duration::from_millis(1);
/// Time for a client to process the response.
const PAUSE: Duration = Duration::from_millis(1);
/// A stream is busy if it sends responses more often than this on average, after a burst of `QUIET_BURST`.
const QUIET_INTERVAL: Duration = Duration::from_millis(20);
const QUIET_BURST: u32 = 50;

/// The response rate of a stream, as a leaky bucket.
pub(super) struct Pace {
    empty_at: Instant,
}

impl Pace {
    pub fn new() -> Self {
        Self { empty_at: Instant::now() }
    }

    /// Counts a response, and returns whether the stream is still quiet.
    pub fn count(&mut self) -> bool {
        let (now, burst) = (Instant::now(), QUIET_INTERVAL * QUIET_BURST);
        self.empty_at = self.empty_at.clamp(now, now + 2 * burst) + QUIET_INTERVAL;
        self.empty_at <= now + burst
    }
}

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
    /// The connection of the latest publish.
    connection: Option<SocketAddr>,
}

/// A publish in flight.
pub(super) struct InFlight<'p> {
    publishes: &'p Publishes,
    first_id: Option<u64>,
}

impl Publishes {
    const fn new() -> Self {
        Self {
            state: Mutex::new(State { in_flight: 0, lone: None, confirmed: 0, connection: None }),
            finished: Notify::const_new(),
        }
    }

    pub fn begin(&self, messages: &[Bytes], connection: Option<SocketAddr>) -> InFlight<'_> {
        let mut state = self.state.lock();
        state.in_flight += 1;
        state.connection = connection;
        state.lone = messages.first().filter(|_| state.in_flight == 1).cloned();
        InFlight { publishes: self, first_id: None }
    }

    /// Completes when a quiet stream may send a response that begins with this stored message.
    pub async fn before_delivery(&self, message: &[u8], connection: Option<SocketAddr>) {
        let Some(id) = EncodedMessage::sealed(message).and_then(|(id, _)| id.parse::<u64>().ok()) else { return };
        let finished = self.finished.notified();
        let (lone, confirmed, pause) = {
            let state = self.state.lock();
            (state.lone.clone(), state.confirmed, connection.is_some() && connection == state.connection)
        };
        if id > confirmed && lone.is_some_and(|published| message.starts_with(&published)) {
            let _ = tokio::time::timeout(MAX_WAIT, finished).await;
        } else if id != confirmed {
            return;
        }
        if pause {
            return tokio::time::sleep(PAUSE).await;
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
        let waits = |data, id| publishes.before_delivery(&stored(data, id), None).now_or_never().is_none();
        publishes.begin(&request, None).confirm(&[5]);
        let lone = publishes.begin(&request, None);
        assert_eq!([waits("a", 6), waits("b", 6), waits("a", 4)], [true, false, false]);

        let (start, own) = (Instant::now(), stored("a", 6));
        publishes.before_delivery(&own, None).await;
        assert_eq!(start.elapsed(), MAX_WAIT);
        tokio::join!(biased; publishes.before_delivery(&own, None), async { lone.confirm(&[6]) });
        assert_eq!(start.elapsed(), MAX_WAIT);

        let _concurrent = [publishes.begin(&request, None), publishes.begin(&request, None)];
        assert!(!waits("a", 7));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_on_the_connection_of_the_publisher_pauses() {
        let (publishes, own) = (Publishes::new(), Some(SocketAddr::from(([127, 0, 0, 1], 1))));
        let (message, mut stored) = (EncodedMessage::encode(b"a", [], ""), Vec::new());
        message.seal(5, 1, &mut stored);
        publishes.begin(std::slice::from_ref(message.wire()), own).confirm(&[5]);
        for (connection, expected) in
            [(own, PAUSE), (Some(SocketAddr::from(([127, 0, 0, 1], 2))), Duration::ZERO), (None, Duration::ZERO)]
        {
            let start = Instant::now();
            publishes.before_delivery(&stored, connection).await;
            assert_eq!(start.elapsed(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_stops_pausing_until_it_slows_down() {
        let mut pace = Pace::new();
        for (interval_ms, expected) in [(20, 1000), (1, 51), (1, 0), (3000, 1000)] {
            let mut quiet = 0;
            for _ in 0..1000 {
                tokio::time::advance(Duration::from_millis(interval_ms)).await;
                quiet += u32::from(pace.count());
            }
            assert_eq!(quiet, expected, "one response every {interval_ms} ms");
        }
    }
}
