//! Makes a large publish queue for its thread between its last byte and its decoding.
//!
//! If a node decoded each request as it read it, a node that lacks CPU time would stop reading, and requests would wait in their
//! connections until they time out. With reading ahead of decoding, they wait here instead, where their age is known and a
//! rejection is cheap.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::oneshot;

use super::{
    body::{Counted, RequestBody},
    turns::{self, Work},
};
use crate::{
    api::admission::exhausted,
    budget::{Reservation, UNCOUNTED_BYTES},
};

/// The body of a publish.
pub struct PublishBody<B: RequestBody> {
    inner: Counted<B>,
    reservation: Arc<Reservation>,
    stage: Stage,
}

enum Stage {
    Arriving { bytes: usize },
    Queued { last_frame: Option<Frame<Bytes>>, turn: oneshot::Receiver<()> },
    Admitted,
}

impl<B: RequestBody> PublishBody<B> {
    pub fn new(inner: Counted<B>, reservation: Arc<Reservation>) -> Self {
        Self { inner, reservation, stage: Stage::Arriving { bytes: 0 } }
    }
}

impl<B: RequestBody> Body for PublishBody<B> {
    type Data = Bytes;
    type Error = tower::BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { inner, reservation, stage } = self.get_mut();
        loop {
            match stage {
                Stage::Arriving { bytes } => {
                    let frame = ready!(Pin::new(&mut *inner).poll_frame(cx)).transpose()?;
                    let data = frame.as_ref().and_then(Frame::data_ref);
                    *bytes += data.map_or(0, Bytes::len);
                    let is_complete = data.is_none() || inner.is_decodable();
                    // Rejecting a small request would cost about as much as serving it.
                    if !is_complete || *bytes <= UNCOUNTED_BYTES {
                        return Poll::Ready(frame.map(Ok));
                    }
                    reservation.queue_publish().map_err(|error| exhausted(&error))?;
                    *stage = Stage::Queued { last_frame: frame, turn: turns::next(Work::Publish) };
                }
                Stage::Queued { last_frame, turn } => {
                    let _ = ready!(Pin::new(turn).poll(cx));
                    let frame = last_frame.take();
                    *stage = Stage::Admitted;
                    return Poll::Ready(frame.map(Ok));
                }
                Stage::Admitted => return Pin::new(inner).poll_frame(cx),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        !matches!(self.stage, Stage::Queued { .. }) && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if matches!(self.stage, Stage::Queued { .. }) { SizeHint::default() } else { self.inner.size_hint() }
    }
}
