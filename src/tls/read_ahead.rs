//! Reads a socket in large pieces on behalf of rustls, which asks for 4 KiB at a time.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 64 * 1024;

/// Unlike a `BufReader`, it has a buffer only while that holds something, so idle connections and small requests need none.
pub(crate) struct ReadAhead<S> {
    stream: S,
    ahead: BytesMut,
    /// The last read from the stream filled its buffer, so more is probably waiting.
    expects_more: bool,
}

impl<S> ReadAhead<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, ahead: BytesMut::new(), expects_more: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.ahead.is_empty() {
            if !std::mem::take(&mut self.expects_more) {
                ready!(Pin::new(&mut self.stream).poll_read(cx, into))?;
                self.expects_more = into.remaining() == 0;
                return Poll::Ready(Ok(()));
            }

            let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
            self.expects_more = ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut buffer))? == BUFFER_BYTES;
            self.ahead = buffer;
        }

        let count = self.ahead.len().min(into.remaining());
        into.put_slice(&self.ahead[..count]);
        self.ahead.advance(count);
        if self.ahead.is_empty() {
            self.ahead = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio_util::io::InspectReader;

    use super::*;

    #[tokio::test]
    async fn a_megabyte_in_small_reads_takes_few_reads_of_the_socket() {
        let sent: Vec<u8> = (0..1_000_000).map(|at| (at % 251) as u8).collect();
        let mut reads = 0;
        let mut stream = ReadAhead::new(InspectReader::new(sent.as_slice(), |_| reads += 1));

        let mut piece = [0; 4000];
        for expected in sent.chunks(piece.len()) {
            stream.read_exact(&mut piece).await.unwrap();
            assert_eq!(piece, expected);
        }
        assert_eq!(stream.read(&mut piece).await.unwrap(), 0);
        assert_eq!(stream.ahead.capacity(), 0);
        assert!(reads < 20, "{reads}");
    }
}
