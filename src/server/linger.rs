//! Keeps a socket open until its client has read the last response.
//!
//! The kernel resets a closed socket that receives more bytes, and drops what it has not sent yet. An HTTP/2 client sends window
//! updates and pings while it reads, so the end of a large response would be lost.

use std::os::fd::RawFd;

use tokio::{io::AsyncRead, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    body::{DRAINING_LINGER, LINGER},
    coalesce::{Flusher, Protocol},
};
use crate::util::platform;

/// A TLS alert and a FIN, which follow the last response.
const CLOSING_BYTES: usize = 32;

/// Discards what arrives until the client closes its side. `socket` is that of `flusher`, and has been shut down for writing.
pub(super) async fn linger<S>(flusher: &Flusher<S>, socket: RawFd, protocol: Protocol, drain: &CancellationToken)
where
    S: AsyncRead + Unpin,
{
    let is_received = || platform::unacknowledged_bytes(socket) <= CLOSING_BYTES;

    // An HTTP/1 client writes nothing in order to read, and its pool does not notice the end of an idle connection.
    if protocol == Protocol::Http1 && is_received() {
        return;
    }

    let discard = async {
        loop {
            match timeout(DRAINING_LINGER, flusher.discard()).await {
                Ok(Ok(0) | Err(_)) => return,
                Err(_) if (protocol == Protocol::Http1 || drain.is_cancelled()) && is_received() => return,
                _ => {}
            }
        }
    };
    let _ = timeout(LINGER, discard).await;
}
