//! The bodies of Pull and StreamingPull responses.
//!
//! They replace the bodies that tonic makes, which hand a whole response to the transport and keep a buffer as large as the
//! largest response for the life of a stream.
//!
//! HTTP/2 asks a body for its next frame once the one before is at least partly covered by the client's flow-control window.
//! Here the last few bytes of a response are a frame of their own, so that request comes only when all the rest is covered. A
//! message whose response is stuck before that has not reached its client, and can be released.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes};
use futures::{StreamExt, stream::BoxStream};
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, int32, string},
};
use tonic::{Status, body::Body};

use super::StreamingPullStream;
use crate::{
    api::proto::pubsub::{ReceivedMessage, StreamingPullResponse},
    budget::{Chunks, Stalled, Transfer},
    connector::{
        pull::Receipt,
        session::{Handover, LatestResponse},
    },
};

/// Bytes of a response's last frame. Some HTTP/2 stacks take smaller frames for abuse.
const TAIL_BYTES: usize = 256;

/// The responses of a stream, each with what its messages hold.
pub(super) type Responses = BoxStream<'static, Result<(StreamingPullResponse, Option<Handover>), Status>>;

enum Source {
    Unary(Vec<ReceivedMessage>, Receipt),
    Stream(Responses),
}

/// Marks a response whose body [`track`] replaces.
#[derive(Clone)]
pub(super) struct Tracking(Arc<Mutex<Option<Source>>>);

impl Tracking {
    /// The receipt releases the messages if they are not sent.
    pub fn unary(messages: Vec<ReceivedMessage>, receipt: Receipt) -> Self {
        Self(Arc::new(Mutex::new(Some(Source::Unary(messages, receipt)))))
    }

    /// Also returns the same responses for a service that does not call [`track`].
    pub fn stream(responses: Responses) -> (Self, StreamingPullStream) {
        let source = Arc::new(Mutex::new(Some(Source::Stream(responses))));
        let tracking = Self(source.clone());
        let untracked = futures::stream::poll_fn(move |cx| match &mut *source.lock() {
            Some(Source::Stream(responses)) => responses.poll_next_unpin(cx).map_ok(|(response, _)| response),
            _ => Poll::Ready(None),
        });
        (tracking, Box::pin(untracked))
    }
}

/// Follows the bodies of Pull and StreamingPull responses on their way to the transport. To be applied to every response
/// of the Subscriber service, as close to the transport as possible.
pub fn track(mut response: http::Response<Body>) -> http::Response<Body> {
    let Some(source) = response.extensions_mut().remove::<Tracking>().and_then(|tracking| tracking.0.lock().take()) else {
        return response;
    };
    let state = match source {
        Source::Stream(responses) => State::Waiting(responses),
        // A PullResponse is encoded like a StreamingPullResponse that has only messages.
        Source::Unary(received_messages, mut receipt) => {
            receipt.arm();
            let chunks = encode(StreamingPullResponse { received_messages, ..Default::default() });
            State::Sending(Transfer::new(chunks, receipt.permit.take(), Unsent::Unary(receipt)), None)
        }
    };
    response.map(|_| Body::new(Tracked { state, tail: Bytes::new() }))
}

/// Encodes a gRPC message, copying each payload once.
fn encode(mut response: StreamingPullResponse) -> Chunks {
    let length = response.encoded_len();
    let (mut chunks, mut fields) = (Chunks::with_capacity(5 + length), Vec::with_capacity(256));
    fields.put_u8(0);
    fields.put_u32(length as u32);
    for received in std::mem::take(&mut response.received_messages) {
        let ReceivedMessage { ack_id, message, delivery_attempt } = &received;
        encode_key(1, WireType::LengthDelimited, &mut fields);
        encode_varint(received.encoded_len() as u64, &mut fields);
        string::encode(1, ack_id, &mut fields);
        encode_key(2, WireType::LengthDelimited, &mut fields);
        encode_varint(message.len() as u64, &mut fields);
        chunks.put(&fields);
        chunks.put(message);
        fields.clear();
        if *delivery_attempt != 0 {
            int32::encode(3, delivery_attempt, &mut fields);
        }
    }
    response.encode_raw(&mut fields);
    chunks.put(&fields);
    chunks
}

struct Tracked {
    state: State,
    tail: Bytes,
}

enum State {
    Waiting(Responses),
    /// A stream outlives a stalled transfer, so that the acks which its client sends meanwhile take effect.
    Sending(Transfer<Unsent>, Option<Responses>),
    Ended,
}

/// Releases the messages of a response if it is dropped before they are sent.
enum Unsent {
    Unary(Receipt),
    Stream(Option<LatestResponse>),
}

impl Unsent {
    fn sent(mut self) {
        match &mut self {
            Self::Unary(receipt) => receipt.sent(),
            Self::Stream(response) => *response = None,
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Self::Stream(Some(response)) = self {
            response.release();
        }
    }
}

impl Tracked {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        // A reset would reach the client as CANCELLED behind a proxy. Clients report this status instead, or that the response is
        // truncated, and retry either.
        let stalled = |Stalled| Status::unavailable("The client did not read the response in time.");
        loop {
            self.state = match std::mem::replace(&mut self.state, State::Ended) {
                State::Waiting(mut responses) => {
                    let Poll::Ready(next) = responses.poll_next_unpin(cx) else {
                        self.state = State::Waiting(responses);
                        return Poll::Pending;
                    };
                    let (response, handover) = next.unwrap_or_else(|| Err(Status::ok("")))?;
                    let (permit, latest) = handover.map(|Handover { permit, response }| (permit, response)).unzip();
                    State::Sending(Transfer::new(encode(response), permit, Unsent::Stream(latest)), Some(responses))
                }
                State::Sending(mut transfer, responses) => {
                    if let Some(mut chunk) = transfer.next_chunk().map_err(stalled)? {
                        if transfer.remaining() == 0 && chunk.len() >= 2 * TAIL_BYTES {
                            self.tail = chunk.split_off(chunk.len() - TAIL_BYTES);
                        }
                        self.state = State::Sending(transfer, responses);
                        return Poll::Ready(Ok(chunk));
                    }
                    transfer.finish().map_err(stalled)?.sent();
                    responses.map_or(State::Ended, State::Waiting)
                }
                State::Ended => return Poll::Ready(Err(Status::ok(""))),
            };
        }
    }
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let data = if self.tail.is_empty() { ready!(self.poll_data(cx)) } else { Ok(std::mem::take(&mut self.tail)) };
        Poll::Ready(Some(data.map(Frame::data).or_else(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        })))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.state, State::Ended)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::api::proto::pubsub::streaming_pull_response::SubscriptionProperties;

    #[tokio::test]
    async fn responses_are_encoded_as_prost_would_and_end_in_a_short_frame() {
        for sizes in [&[][..], &[1], &[1000, 200_000, 3]] {
            let received = |(attempt, size): (i32, &usize)| ReceivedMessage {
                ack_id: "id".into(),
                message: vec![7; *size].into(),
                delivery_attempt: attempt,
            };
            let response = StreamingPullResponse {
                received_messages: (0..).zip(sizes).map(received).collect(),
                subscription_properties: Some(SubscriptionProperties::default()),
                ..Default::default()
            };
            let responses = futures::stream::iter([Ok((response.clone(), None)), Err(Status::not_found("gone"))]).boxed();
            let mut body = Tracked { state: State::Waiting(responses), tail: Bytes::new() };
            let mut frames = Vec::new();
            let trailers = loop {
                match body.frame().await.unwrap().unwrap().into_data() {
                    Ok(data) => frames.push(data),
                    Err(last) => break last.into_trailers().unwrap(),
                }
            };
            let encoded = response.encode_to_vec();
            assert_eq!(frames.concat(), [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat());
            assert!(frames.last().unwrap().len() < 2 * TAIL_BYTES);
            assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "gone");
            assert!(body.frame().await.is_none());
        }
    }
}
