//! Sends concurrent requests with one system call, as gRPC's Go and C clients do. With one call per HTTP/2 frame, small requests
//! cost the load generator more than they cost the server.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{
    budget::MemoryPool,
    server::coalesce::{Coalesce, Flusher, coalesce},
    tools::client::Socket,
};

/// A write schedules another poll of the connection. HTTP/2 reads on every poll, and that read sends what was written.
struct Buffered(Coalesce<Socket>, Flusher<Socket>);

pub fn buffered(socket: Socket) -> Socket {
    // A client reserves no memory, so its pool is never contended.
    let (io, flusher) = coalesce(socket, MemoryPool::new("client", 0));
    Box::new(Buffered(io, flusher))
}

impl AsyncRead for Buffered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Reading must continue while the socket is full.
        let _ = self.1.poll_drain(cx)?;
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for Buffered {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write_vectored(cx, pieces));
        cx.waker().wake_by_ref();
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
