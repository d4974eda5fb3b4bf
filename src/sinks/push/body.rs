//! The body of a push request.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tower::BoxError;

use crate::connector::delivery::sink::Term;

/// Fails instead of handing over data once the message's lease has expired.
///
/// The HTTP client polls a body just before it writes, after every wait for a connection or a stream. It discards the head of a
/// request whose body fails at once.
pub struct WhileLeased<B> {
    body: B,
    term: Arc<Term>,
    is_started: bool,
}

impl<B> WhileLeased<B> {
    pub fn new(body: B, term: Arc<Term>) -> Self {
        Self { body, term, is_started: false }
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Body for WhileLeased<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.term.has_ended() {
            return Poll::Ready(Some(Err("the ack deadline expired before the request was sent".into())));
        }
        self.is_started = true;
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.is_started && self.body.is_end_stream()
    }

    /// A body that is known to be empty would not be polled.
    fn size_hint(&self) -> SizeHint {
        let size = self.body.size_hint();
        if size.exact() == Some(0) && self.term.has_ended() { SizeHint::default() } else { size }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::{
        broker::engine::room::Cost,
        connector::{
            delivery::{
                consumer::{Consumer, Found, Wanted},
                profile::Profile,
            },
            observer::meters::DeliveryType,
            rig::Rig,
        },
    };

    static PROFILE: Profile = Profile::delivering(DeliveryType::Push, Cost { copies: 1, per_message: 1 });

    /// What an endpoint receives of a request whose connection is ready after `delay`. The lease lasts ten seconds.
    async fn received(text: &'static str, delay: Duration) -> String {
        let rig = Rig::new().await;
        let entry = rig.connector.resources.subscription(&rig.subscription("sub", |_| {}).await).await.unwrap();
        rig.publish(&["m"]).await;
        let delivery = &rig.connector.delivery;
        let state = delivery.state(&entry.queue);
        let mut consumer = Consumer::new(&state, &PROFILE);
        let wanted = Wanted { messages: 1, bytes: 1000, deadline_ms: 10_000, max_inflight: 1 };
        let Ok(Found::Messages(batch)) = consumer.lease(delivery, &entry, wanted).await else { panic!("no messages") };

        let (near, mut far) = tokio::io::duplex(1000);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
        let body = Full::new(Bytes::from(text)).map_err(|never| -> BoxError { match never {} });
        let request = http::Request::post("/").body(WhileLeased::new(body, Arc::new(Term::of(&state, &batch)))).unwrap();
        let _response = sender.send_request(request);
        rig.pass(delay);
        let _ = tokio::time::timeout(Duration::from_secs(1), connection).await;

        let mut received = String::new();
        far.read_to_string(&mut received).await.unwrap();
        received
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_of_a_request_is_sent_after_its_lease() {
        for text in ["", "message"] {
            let request = format!("POST / HTTP/1.1\r\ncontent-length: {}\r\n\r\n{text}", text.len());
            assert_eq!(received(text, Duration::from_secs(9)).await, request);
            assert_eq!(received(text, Duration::from_secs(11)).await, "");
        }
    }
}
