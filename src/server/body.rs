//! Request bodies: counted against their owner's share of the budget, and given up when they stop arriving.

use std::{
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Version, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use percent_encoding::percent_decode;
use tokio::{runtime::Handle, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    api::admission::{exhausted, resource_in, resource_named},
    budget::{CHUNK_BYTES, Exhausted, Idle, Permit, Pools, RequestKind, Reservation, Revoked, UNCOUNTED_BYTES},
    model::limits::MAX_REQUEST_BYTES,
};

/// The only method whose requests are a stream.
pub(super) const STREAMING_PULL: &str = "/google.pubsub.v1.Subscriber/StreamingPull";
/// The ends of the paths, in gRPC and REST, of the methods that ack messages or change their deadlines.
const ACK_METHODS: [&str; 5] = ["/Acknowledge", "/ModifyAckDeadline", "/StreamingPull", ":acknowledge", ":modifyAckDeadline"];
/// A gRPC message begins with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// Fewer bytes than this do not extend the idle deadline, so that a trickle cannot hold memory for days.
pub(super) const PROGRESS_BYTES: usize = CHUNK_BYTES / 4;
/// How long, and for how many bytes, the rest of a request is discarded after it has been answered.
pub(super) const LINGER: Duration = Duration::from_secs(30);
const LINGER_BYTES: usize = 4 * MAX_REQUEST_BYTES;
/// The same while the node drains.
pub(super) const DRAINING_LINGER: Duration = Duration::from_secs(1);

/// What a request knows of its connection.
#[derive(Default)]
pub struct Client {
    pub address: Option<SocketAddr>,
    pub drain: CancellationToken,
}

pub(super) fn kind_of(path: &str) -> RequestKind {
    // REST ignores trailing slashes.
    let path = path.trim_end_matches('/');
    if path.ends_with("/Publish") || path.ends_with(":publish") {
        RequestKind::Publish
    } else if ACK_METHODS.iter().any(|method| path.ends_with(method)) {
        RequestKind::Ack
    } else {
        RequestKind::Other
    }
}

/// Wraps the body of a request, and returns the reservation that it counts against.
pub fn count<B: RequestBody>(
    request: Request<B>,
    is_grpc: bool,
    client: Arc<Client>,
    pools: &Arc<Pools>,
) -> (Request<Counted<B>>, Arc<Reservation>) {
    let path = request.uri().path();
    let reservation = Reservation::new(pools, kind_of(path));
    let is_stream = is_grpc && path == STREAMING_PULL;
    let routing = request.headers().get("x-goog-request-params").filter(|_| is_grpc).cloned();
    // Reading such a body would invite the client to send it.
    let lingers = request.version() == Version::HTTP_2 || !request.headers().contains_key(header::EXPECT);
    if !is_grpc {
        let path = || percent_decode(path.split_once("/projects/")?.1.as_bytes()).decode_utf8().ok();
        reservation.identify(|| resource_named(&format!("projects/{}", path()?)));
    }
    let counted = |inner| Counted {
        inner: Some(inner),
        reservation: reservation.clone(),
        client,
        routing,
        is_stream,
        messages: is_grpc.then(Messages::default),
        has_message_ended: false,
        unreported: 0,
        deadline: None,
        awaiting_data: None,
        lingers,
    };
    (request.map(counted), reservation)
}

pub trait RequestBody: Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + Unpin + 'static {}

impl<B: Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + Unpin + 'static> RequestBody for B {}

pub struct Counted<B: RequestBody> {
    /// `None` once the body has ended.
    inner: Option<B>,
    reservation: Arc<Reservation>,
    client: Arc<Client>,
    /// The header in which Google's clients name the resource.
    routing: Option<HeaderValue>,
    /// A stream holds memory and has a deadline only while it is in the middle of a message.
    is_stream: bool,
    /// Set for gRPC.
    messages: Option<Messages>,
    /// A gRPC message ended in the latest data frame.
    has_message_ended: bool,
    /// Bytes since the deadline was last extended.
    unreported: usize,
    deadline: Option<(Idle, BoxFuture<'static, Revoked>)>,
    /// The overhead of a request that has had to wait for its body.
    awaiting_data: Option<Permit>,
    lingers: bool,
}

/// Follows the boundaries of the gRPC messages in a stream.
#[derive(Default)]
struct Messages {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of the current message, including its prefix.
    received: usize,
}

impl Messages {
    /// Returns whether a message ended within `data`.
    fn advance(&mut self, mut data: &[u8]) -> bool {
        let mut ended = false;
        while let [first, ..] = data {
            let mut taken = 1;
            match self.prefix.get_mut(self.received) {
                Some(byte) => *byte = *first,
                None => taken = data.len().min(self.length() - self.received),
            }
            (self.received, data) = (self.received + taken, &data[taken..]);
            if self.received >= PREFIX_BYTES && self.received == self.length() {
                (self.received, ended) = (0, true);
            }
        }
        ended
    }

    fn length(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        (u32::from_be_bytes(length) as usize).saturating_add(PREFIX_BYTES)
    }
}

impl<B: RequestBody> Counted<B> {
    /// Whether the latest data frame completed a request. gRPC decodes a message without waiting for the end of the body.
    pub fn is_decodable(&self) -> bool {
        if self.messages.is_some() { self.has_message_ended } else { self.is_end_stream() }
    }

    fn partial_message_bytes(&self) -> usize {
        self.messages.as_ref().map_or(0, |messages| messages.received)
    }

    /// What the client has announced of the current request and not yet sent.
    fn remaining_bytes(&self) -> usize {
        match &self.messages {
            Some(messages) if messages.received >= PREFIX_BYTES => messages.length() - messages.received,
            Some(_) => 0,
            None => self.size_hint().upper().and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX),
        }
    }

    /// The resource in the first message or in the routing header, or else the client's address.
    fn owner(&self, data: &[u8]) -> Option<String> {
        let in_message = || resource_in(data.strip_prefix(b"\0")?.get(PREFIX_BYTES - 1..)?);
        let in_header = || form_urlencoded::parse(self.routing.as_ref()?.as_bytes()).find_map(|(_, name)| resource_named(&name));
        in_message().or_else(in_header).or_else(|| self.connection_name())
    }

    fn connection_name(&self) -> Option<String> {
        self.client.address.map(|address| format!("clients/{}/{}", address.ip(), address.port()))
    }

    /// Flow control does not hold back headers, so an overloaded proxy opens thousands of requests long before their bodies
    /// arrive. They name no topic yet, and count against the connection.
    fn count_wait(&mut self) -> Result<(), Status> {
        let overhead = self.reservation.overhead();
        if overhead == 0 || self.awaiting_data.is_some() {
            return Ok(());
        }
        let Some(connection) = self.connection_name() else { return Ok(()) };
        let permit = self.awaiting_data.insert(self.reservation.pools().requests.account(&connection).permit());
        if permit.try_resize(overhead) { Ok(()) } else { Err(exhausted(&Exhausted(RequestKind::Publish))) }
    }

    fn hold(&mut self, data: &[u8]) -> Result<(), Status> {
        self.has_message_ended = self.messages.as_mut().is_some_and(|messages| messages.advance(data));
        let partial_bytes = self.partial_message_bytes();

        // Some clients end the request in a frame of its own.
        let is_whole = self.is_end_stream() || (self.unreported == 0 && self.has_message_ended && partial_bytes == 0);
        // The small unary request, which is the common one, is spared the search.
        if self.is_stream || !is_whole || data.len() > UNCOUNTED_BYTES {
            self.reservation.identify(|| self.owner(data));
            self.reservation.expect(data.len().saturating_add(self.remaining_bytes()));
        }

        let mut bytes = data.len();
        if self.is_stream && self.has_message_ended {
            self.reservation.release();
            self.deadline = None;
            bytes = partial_bytes;
        }

        self.unreported += data.len();
        if let Some((idle, _)) = self.deadline.as_ref().filter(|_| self.unreported >= PROGRESS_BYTES) {
            idle.moved();
            self.unreported = 0;
        }
        self.reservation.grow(bytes, || None).map_err(|error| exhausted(&error))
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if self.is_stream && self.partial_message_bytes() == 0 {
            return Poll::Pending;
        }
        let (_, expired) = self.deadline.get_or_insert_with(|| {
            let idle = Idle::new(&self.reservation.pools().requests);
            (idle.clone(), self.reservation.clone().revoked(idle).boxed())
        });
        expired.poll_unpin(cx).map(|revoked| {
            self.deadline = None;
            let text = "The request did not arrive in time.";
            if self.is_stream || revoked == Revoked::ForWaiter {
                Status::unavailable(text)
            } else {
                Status::deadline_exceeded(text)
            }
        })
    }
}

impl<B: RequestBody> Body for Counted<B> {
    type Data = Bytes;
    type Error = tower::BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let polled = Pin::new(inner).poll_frame(cx).map_err(Into::into);
        match polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.lingers = true;
                let counted = frame.data_ref().map_or(Ok(()), |data| self.hold(data));
                Poll::Ready(Some(counted.map(|()| frame).map_err(Into::into)))
            }
            Poll::Ready(last) => {
                self.inner = None;
                Poll::Ready(last)
            }
            Poll::Pending => {
                self.count_wait()?;
                self.poll_deadline(cx).map(|status| Some(Err(status.into())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

/// Dropping an unfinished request resets its stream or connection. A proxy may forward that reset ahead of the response, and
/// the client then sees CANCELLED instead of the status. So the rest is discarded until the client has closed its side.
impl<B: RequestBody> Drop for Counted<B> {
    fn drop(&mut self) {
        let Some(mut rest) = self.inner.take().filter(|rest| self.lingers && !rest.is_end_stream()) else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let (client, start) = (self.client.clone(), Instant::now());
        runtime.spawn(crate::util::task::boxed(async move {
            let discard = async {
                let mut bytes = 0;
                while bytes < LINGER_BYTES
                    && let Some(Ok(length)) =
                        rest.frame().await.map(|frame| frame.map(|frame| frame.data_ref().map_or(0, Bytes::len)).map_err(drop))
                {
                    bytes += length;
                }
            };
            let drained = async {
                client.drain.cancelled().await;
                tokio::time::sleep_until(start + DRAINING_LINGER).await;
            };
            tokio::select! {
                _ = tokio::time::timeout(LINGER, discard) => {}
                () = drained => {}
            }
        }));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::{StreamExt, stream};
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Reads a gRPC request whose parts each arrive after a delay, and then stays silent for an hour.
    async fn read(path: &str, parts: Vec<(Duration, Vec<u8>)>) -> (Result<usize, Code>, Duration) {
        let parts = stream::iter(parts.into_iter().chain([(3600 * SECOND, Vec::new())])).then(|(delay, part)| async move {
            tokio::time::sleep(delay).await;
            Ok::<_, tower::BoxError>(Frame::data(Bytes::from(part)))
        });
        let request = Request::post(path).body(Box::pin(StreamBody::new(parts))).unwrap();
        let mut body = count(request, true, Arc::default(), &Arc::default()).0.into_body();
        let start = Instant::now();
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => bytes += frame.into_data().unwrap().len(),
                Err(error) => return (Err(error.downcast::<Status>().unwrap().code()), start.elapsed()),
            }
        }
        (Ok(bytes), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_is_given_up_when_it_stops_however_much_has_arrived() {
        let late = |after: u32| (Err(Code::DeadlineExceeded), after * SECOND);
        assert_eq!(read("/", vec![(Duration::ZERO, vec![0; 9_000_000])]).await, late(30));
        assert_eq!(read("/", vec![(SECOND * 7, vec![0]); 100]).await, late(30));
        assert_eq!(read("/", vec![(SECOND * 20, vec![0; 20_000]); 100]).await, late(2030));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_has_a_deadline_only_within_a_message() {
        let messages = [&b"\0\0\0\0\0"[..], b"\0\0\0\0\x03abc"].concat().repeat(2);
        for cut in 1..=messages.len() {
            let (result, _) = read(STREAMING_PULL, messages[..cut].chunks(3).map(|part| (SECOND, part.to_vec())).collect()).await;
            assert_eq!(result, if [0, 5].contains(&(cut % 13)) { Ok(cut) } else { Err(Code::Unavailable) }, "{cut}");
        }
    }
}
