//! The TCP connections of push, which detect a dead peer and buffer little.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::{
    client::legacy::connect::{Connected, Connection, HttpConnector},
    rt::TokioIo,
};
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::budget::CHUNK_BYTES;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 3;
/// A connection that accepts no data for this long is closed.
#[cfg(target_os = "linux")]
const STUCK_TIMEOUT: Duration = Duration::from_secs(30);

pub fn configured<R>(mut tcp: HttpConnector<R>) -> HttpConnector<R> {
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    // Divided among a host's addresses, so that each is tried.
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(STUCK_TIMEOUT));
    tcp
}

/// Limits only what waits to be sent, so that a distant endpoint still gets a full window.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(socket: &SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(CHUNK_BYTES as u32)
}

#[cfg(not(target_os = "linux"))]
fn limit_unsent_bytes(socket: &SockRef<'_>) -> io::Result<()> {
    socket.set_send_buffer_size(2 * CHUNK_BYTES)
}

pub struct Socket {
    stream: TokioIo<TcpStream>,
    /// The peer is a proxy that needs the whole URL in each request.
    is_forwarded: bool,
}

impl Socket {
    pub fn new(stream: TokioIo<TcpStream>, is_forwarded: bool) -> Self {
        if let Err(error) = limit_unsent_bytes(&SockRef::from(stream.inner())) {
            tracing::debug!(%error, "cannot limit the send buffer of a push connection");
        }
        Self { stream, is_forwarded }
    }
}

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl Read for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl Write for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, parts: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
