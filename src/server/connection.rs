//! One connection, from its first byte to its last.

use std::{
    future::Future,
    io,
    net::{SocketAddr, TcpStream},
    os::fd::{AsRawFd, RawFd},
    pin::pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures::TryFutureExt;
use http::{HeaderValue, Request, Version, header};
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::graceful::GracefulConnection,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::{io::InspectReader, sync::CancellationToken};

use super::{
    age::{Age, Retired},
    body::{Client, STREAMING_PULL},
    coalesce::{Flusher, Protocol, coalesce},
    dispatch::{Answer, Dispatch},
    linger::linger,
    plaintext,
    stall::Activity,
    stranded::Stranded,
};
use crate::{
    api::proxy::Proxy,
    auth::Peer,
    budget::limit,
    connector::session::{HangUp, PING_INTERVAL},
    settings::Config,
    tls::{Acceptor, PeerName, ReadAhead},
    util::{platform, proxy_protocol::Balancers},
};

/// The name that `LOG` filters use for this module.
const LOG_TARGET: &str = "landline::app::connection";
/// Time from the connection to its first bytes; a client that means to speak does it at once.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/1: time from the end of one request to the end of the next one's head. Longer than the 60 seconds that load
/// balancers keep idle connections by default, so that theirs is the side that closes.
const HTTP1_HEAD_TIMEOUT: Duration = Duration::from_secs(75);
/// Larger frames save the sender's and our time: 10 KB messages cost a third.
const FRAME_BYTES: u32 = 256 * 1024;
/// A connection keeps a read buffer for its largest frame, so a node with less than 1 GiB accepts only smaller frames.
const SMALL_NODE_FRAME_BYTES: u32 = 32 * 1024;
/// A peer's small frames are charged against half of this window until they are read: at HTTP/2's default one burst of
/// 5,000 acknowledgements ends the connection. 16 MiB takes 200,000.
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// 4 MiB keeps a stream of 10 MB publishes going over a round trip of tens of milliseconds.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Bytes of a request's head. Clients put routing parameters, tokens and trace state there; HTTP/2's own count adds 32
/// a field. Google's front end takes at least 16 KiB.
pub const HEADER_LIST_BYTES: u32 = 256 * 1024;
/// Answer bytes a stream may hold that its peer has not made room for.
const SEND_BUFFER_BYTES: usize = 256 * 1024;
/// Streams opened and reset before we took them: one read of [`super::coalesce::BUFFER_BYTES`] holds about 2,000 pairs
/// of a small request and its reset, as when a client cancels many calls at once.
const PENDING_RESETS: usize = 2048;
/// Resets we send for the peer's mistakes before the connection is given up; a client that races its cancellations
/// against our answers collects some.
const LOCAL_RESETS: usize = 4096;
/// A connection is closed if the response to a ping takes longer. A Node.js handler that blocks its event loop delays that response.
const PING_TIMEOUT: Duration = Duration::from_secs(45);
/// Replaces the usual timeout of a socket on which a proxy has opened a StreamingPull. nginx stops reading the socket while a busy
/// client does not read its stream, and Google's libraries extend a job's deadline for up to an hour.
const PROXIED_STREAM_SEND_TIMEOUT: Duration = Duration::from_secs(3600);

/// How connections are served; cheap to clone.
#[derive(Clone)]
pub struct Server {
    shared: Arc<Shared>,
}

struct Shared {
    http1: http1::Builder,
    http2: http2::Builder<TokioExecutor>,
    balancers: Balancers,
    tls: Option<Acceptor>,
    dispatch: Dispatch,
    stop: CancellationToken,
    drain: CancellationToken,
    max_age: Option<Duration>,
    retired: Retired,
}

/// The socket beneath a stream.
#[derive(Clone, Copy)]
struct Socket {
    descriptor: RawFd,
    /// The client's, also behind a load balancer that uses the PROXY protocol.
    address: SocketAddr,
}

impl Server {
    /// `stop` is the start of the drain, and `drain` tells every connection to end after the calls under way. With `tls` every
    /// connection must begin with it.
    pub fn new(
        config: &Config,
        tls: Option<Acceptor>,
        dispatch: Dispatch,
        stop: CancellationToken,
        drain: CancellationToken,
    ) -> Self {
        let mut http1 = http1::Builder::new();
        http1.timer(TokioTimer::new()).header_read_timeout(HTTP1_HEAD_TIMEOUT).max_buf_size(HEADER_LIST_BYTES as usize);
        let mut http2 = http2::Builder::new(TokioExecutor::new());
        http2
            .timer(TokioTimer::new())
            .adaptive_window(false)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .max_frame_size(if limit::is_small() { SMALL_NODE_FRAME_BYTES } else { FRAME_BYTES })
            .max_header_list_size(HEADER_LIST_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_concurrent_streams(config.api.max_concurrent_streams)
            .max_pending_accept_reset_streams(PENDING_RESETS)
            .max_local_error_reset_streams(LOCAL_RESETS)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT);
        let dispatch = dispatch.with_browser_guard(config);
        let retired = Retired::new(config.api.max_connections);
        let (balancers, max_age) = (config.api.balancers.clone(), config.max_connection_age());
        Self { shared: Arc::new(Shared { http1, http2, balancers, tls, dispatch, stop, drain, max_age, retired }) }
    }

    pub(super) fn retired(&self) -> Retired {
        self.shared.retired.clone()
    }

    pub(super) fn start_age(&self) -> Arc<Age> {
        Arc::new(Age::start(self.shared.max_age, self.retired()))
    }

    /// Serves one connection to its end.
    pub(super) async fn serve(&self, stream: TcpStream, age: &Arc<Age>) {
        if let Err(error) = self.serve_socket(stream, age).await {
            // Clients come and go as they like: of interest only when one is looked at closely.
            tracing::debug!(target: LOG_TARGET, %error, "connection ended");
        }
    }

    async fn serve_socket(&self, stream: TcpStream, age: &Arc<Age>) -> Result<(), Ended> {
        let mut stream = tokio::net::TcpStream::from_std(stream)?;
        let address = tokio::select! {
            biased;
            client = self.shared.balancers.client(&mut stream) => client?,
            () = self.shared.drain.cancelled() => return Ok(()),
        };

        let socket = Socket { descriptor: stream.as_raw_fd(), address };
        match &self.shared.tls {
            Some(tls) => self.serve_tls(tls, stream, socket, age).await,
            None => self.serve_stream(stream, Peer::default(), socket, age).await,
        }
    }

    async fn serve_tls(
        &self,
        tls: &Acceptor,
        stream: tokio::net::TcpStream,
        socket: Socket,
        age: &Arc<Age>,
    ) -> Result<(), Ended> {
        let handshake = |stream| async move {
            if plaintext::is_plaintext(&stream).await? {
                return Err(plaintext::reject(stream).await);
            }
            tls.accept(ReadAhead::new(stream)).await
        };
        let stream = tokio::select! {
            stream = tls.handshakes.run(stream, socket.address, handshake) => stream?,
            () = self.shared.drain.cancelled() => return Ok(()),
        };
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let name = certificate.and_then(PeerName::of);
        self.serve_stream(stream, Peer::new(name.as_ref().map(|name| name.0.as_str())), socket, age).await
    }

    async fn serve_stream<S>(&self, stream: S, peer: Peer, socket: Socket, age: &Arc<Age>) -> Result<(), Ended>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Shared { http1, http2, dispatch, stop, drain, .. } = &*self.shared;
        let Socket { descriptor, address } = socket;
        let last_read = age.last_read.clone();
        let stream = InspectReader::new(stream, move |_| last_read.record());
        let (io, flusher) = coalesce(stream, dispatch.pools.requests.clone());
        let protocol = tokio::select! {
            protocol = tokio::time::timeout(FIRST_BYTES_TIMEOUT, io.protocol()) => protocol.unwrap_or(Err(io::ErrorKind::TimedOut.into()))?,
            () = drain.cancelled() => return Ok(()),
        };
        let io = TokioIo::new(io.for_protocol(protocol));
        let dispatch =
            dispatch.for_peer(peer.at(Some(address.ip()))).with_client(Client { address: Some(address), drain: drain.clone() });

        let closing = drain.child_token();
        let activity = Activity::default();
        let service = service_fn(|request| {
            activity.follow(request, |request| respond(&dispatch, request, descriptor, age, &activity.hang_up, &closing))
        });
        let serving = async {
            match protocol {
                Protocol::Http1 => drive(http1.serve_connection(io, service), &flusher, &closing).await?,
                Protocol::Http2 => drive(http2.serve_connection(io, service), &flusher, &closing).await?,
            }

            linger(&flusher, descriptor, protocol, drain).await;
            Ok(())
        };
        let stalled = async {
            // Each poll locks the token, so the connections do not share one.
            stop.child_token().cancelled().await;
            Box::pin(activity.stalled(descriptor, &closing)).await;
            activity.hang_up.record();
        };

        // A response that has just been completed is written first.
        tokio::select! {
            biased;
            served = serving => served,
            () = stalled => Err(Ended::Stalled),
        }
    }
}

/// Dispatches a request, and asks the client of an old or stranded connection to send the next one on a new connection.
fn respond(
    dispatch: &Dispatch,
    mut request: Request<Incoming>,
    socket: RawFd,
    age: &Arc<Age>,
    hang_up: &HangUp,
    closing: &CancellationToken,
) -> Answer {
    if request.uri().path() == STREAMING_PULL {
        prepare_stream(&mut request, socket, age, hang_up);
    }

    if let Some(stranded) = dispatch.outages().and_then(|outages| Stranded::of(&request, outages, age, closing)) {
        return stranded.watch(dispatch.call(request));
    }

    if !age.is_last_request(&request) || !age.retire() {
        return dispatch.call(request);
    }

    if request.version() == Version::HTTP_2 {
        // The GOAWAY comes first, so that the client reopens its streams on a new connection.
        closing.cancel();
        age.retirement.token.cancel();
        return dispatch.call(request);
    }

    Box::pin(dispatch.call(request).map_ok(|mut response| {
        // An error can precede the end of its request, and closing a socket with unread bytes can discard the response.
        if response.status().is_success() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }))
}

/// Gives a StreamingPull what it needs to know about its connection.
fn prepare_stream(request: &mut Request<Incoming>, socket: RawFd, age: &Age, hang_up: &HangUp) {
    request.extensions_mut().insert(hang_up.clone());
    request.extensions_mut().insert(age.retirement.clone());
    // HTTP/1 has no pings.
    if request.version() == Version::HTTP_2 {
        request.extensions_mut().insert(age.last_read.liveness());
    }

    if let Some(proxy) = Proxy::of(request) {
        request.extensions_mut().insert(proxy);
        if let Err(error) = platform::set_send_timeout(socket, PROXIED_STREAM_SEND_TIMEOUT) {
            tracing::debug!(target: LOG_TARGET, %error, "cannot change the socket's timeout");
        }
    }
}

/// Why a connection ended early.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("the node is stopping, and the client does not read")]
    Stalled,
}

/// Runs the protocol, writes out at the end of each turn what it left to write, and passes the wish to drain on.
async fn drive<C, S>(connection: C, flusher: &Flusher<S>, drain: &CancellationToken) -> Result<(), Ended>
where
    C: GracefulConnection<Error = hyper::Error>,
    S: AsyncWrite + Unpin,
{
    let mut connection = pin!(connection);
    let mut drained = pin!(drain.cancelled());
    let mut told = false;
    let mut outcome = None;
    std::future::poll_fn(|cx| {
        if !told && drained.as_mut().poll(cx).is_ready() {
            told = true;
            connection.as_mut().graceful_shutdown();
        }
        if outcome.is_none()
            && let Poll::Ready(ended) = connection.as_mut().poll(cx)
        {
            outcome = Some(ended);
        }
        ready!(flusher.poll_drain(cx))?;
        match outcome.take() {
            Some(ended) => Poll::Ready(ended.map_err(Ended::from)),
            None => Poll::Pending,
        }
    })
    .await
}
