//! Closes the connections that would hold up a drain because their clients do not read.
//!
//! The end of a stream waits behind its unread responses, so a graceful close waits until a busy worker has room for them. Meanwhile
//! the node accepts no connection, and cannot release those messages, because the worker could still read and run them.
//!
//! A connection is *stalled* once no response has advanced for [`MAX_STALL`] of the drain. It gets its GOAWAY with all other
//! connections, or as soon as a stream waits for its [`HangUp`], and is closed when its other requests have finished.

use std::{
    os::fd::RawFd,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::TryFutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::{
    body::{PROGRESS_BYTES, STREAMING_PULL, kind_of},
    dispatch::Answer,
};
use crate::{budget::RequestKind, connector::session::HangUp, util::platform};

/// Longer than a library takes to send a receipt. With the wait for the last receipts after the close, it stays below five seconds.
const MAX_STALL: Duration = Duration::from_millis(3500);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A request that has crossed the GOAWAY arrives within this time.
const QUIET: Duration = Duration::from_millis(200);

/// What the requests of one connection are doing.
#[derive(Default)]
pub(super) struct Activity {
    /// Each request other than a stream holds a reference until it has its response.
    in_flight: Arc<()>,
    /// The bytes that the transport has taken of the responses that can be large. It takes more only as the client reads.
    sent_bytes: Arc<AtomicUsize>,
    pub hang_up: HangUp,
}

impl Activity {
    /// Follows a request, which `respond` handles, and its response.
    pub fn follow<B, F>(
        &self,
        request: Request<B>,
        respond: F,
    ) -> impl Future<Output = <Answer as Future>::Output> + Send + 'static + use<B, F>
    where
        F: FnOnce(Request<B>) -> Answer,
    {
        let path = request.uri().path();
        let is_stream = path == STREAMING_PULL;
        let in_flight = (!is_stream).then(|| self.in_flight.clone());
        // The responses to publishes and acks do not show that the client reads its messages.
        let sent_bytes = (is_stream || kind_of(path) == RequestKind::Other).then(|| self.sent_bytes.clone());

        respond(request).map_ok(move |response| {
            drop(in_flight);
            match sent_bytes {
                Some(sent_bytes) => count_sent(response, sent_bytes),
                None => response,
            }
        })
    }

    /// Resolves when the connection should be closed, counting from now. Cancelling `closing` sends its GOAWAY.
    pub async fn stalled(&self, socket: RawFd, closing: &CancellationToken) {
        let position = || self.sent_bytes.load(Relaxed) as i64 - platform::unacknowledged_bytes(socket) as i64;
        let (mut mark, mut advanced_at) = (position(), Instant::now());
        let mut busy_at = advanced_at;

        loop {
            sleep(CHECK_INTERVAL).await;
            let (current, now) = (position(), Instant::now());
            if current.abs_diff(mark) >= PROGRESS_BYTES as u64 {
                (mark, advanced_at) = (current, now);
            }

            let is_stalled = now - advanced_at >= MAX_STALL;
            if !closing.is_cancelled() || Arc::strong_count(&self.in_flight) > 1 {
                busy_at = now;
            }

            if is_stalled && now - busy_at >= QUIET {
                return;
            }
            if is_stalled && self.hang_up.is_awaited() {
                closing.cancel();
            }
        }
    }
}

fn count_sent(response: Response<Body>, sent_bytes: Arc<AtomicUsize>) -> Response<Body> {
    response.map(|body| {
        Body::new(body.inspect_frame(move |frame| {
            sent_bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len), Relaxed);
        }))
    })
}
