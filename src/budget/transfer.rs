//! Bytes on their way to a peer that may stop reading.
//!
//! An HTTP library keeps whatever it is handed until the peer has taken it, and stops polling the body meanwhile. A transfer
//! therefore hands over small chunks with allocations of their own, and keeps the rest where a timer can drop it.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::OptionFuture;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::{Idle, Permit, Revoked};

/// Larger chunks cost less CPU time, but a slow peer must take one within each idle deadline.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// A buffer in chunks of [`CHUNK_BYTES`].
#[derive(Default)]
pub(crate) struct Chunks {
    full: VecDeque<Bytes>,
    last: Vec<u8>,
    len: usize,
    expected: usize,
}

impl Chunks {
    /// For `expected` bytes in total.
    pub fn with_capacity(expected: usize) -> Self {
        Self { expected, ..Self::default() }
    }

    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut chunks = Self::with_capacity(bytes.len());
        chunks.put(bytes);
        chunks
    }

    pub fn put(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.last.len() == CHUNK_BYTES {
                self.full.push_back(std::mem::take(&mut self.last).into());
            }
            if self.last.is_empty() {
                self.last.reserve_exact(self.expected.saturating_sub(self.len).min(CHUNK_BYTES));
            }
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.last.len()));
            self.last.extend_from_slice(part);
            (self.len, bytes) = (self.len + part.len(), rest);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let chunk = self.full.pop_front().or_else(|| (!self.last.is_empty()).then(|| std::mem::take(&mut self.last).into()))?;
        self.len -= chunk.len();
        Some(chunk)
    }
}

/// The transfer has lost its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the recipient stopped reading")]
pub(crate) struct Stalled;

/// Hands out chunks, and shrinks its permit accordingly. If it is [`Revoked`], it drops the chunks, the permit and the `guard`.
pub(crate) struct Transfer<G> {
    state: Arc<Mutex<Option<State<G>>>>,
    watchdog: Option<(Idle, AbortOnDropHandle<()>)>,
    revocation: Option<oneshot::Receiver<Revoked>>,
    remaining: usize,
}

struct State<G> {
    chunks: Chunks,
    permit: Option<Permit>,
    guard: G,
}

impl<G: Send + 'static> Transfer<G> {
    /// Without a permit there is no deadline.
    pub fn new(chunks: Chunks, mut permit: Option<Permit>, guard: G) -> Self {
        let remaining = chunks.len;
        // The transport takes a single chunk at once.
        let idle = permit.as_mut().filter(|_| remaining > CHUNK_BYTES).map(|permit| {
            permit.resize(remaining);
            Idle::of(permit)
        });
        let state = Arc::new(Mutex::new(Some(State { chunks, permit, guard })));
        let watch = |idle: Idle| {
            let (report, revocation) = oneshot::channel();
            let task = crate::util::task::spawn(revoke_when_expired(idle.clone(), state.clone(), report));
            ((idle, AbortOnDropHandle::new(task)), revocation)
        };
        let (watchdog, revocation) = idle.map(watch).unzip();
        Self { state, watchdog, revocation, remaining }
    }

    pub fn remaining(&self) -> usize {
        self.remaining
    }

    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Stalled> {
        let mut state = self.state.lock();
        let State { chunks, permit, .. } = state.as_mut().ok_or(Stalled)?;
        let chunk = chunks.pop();
        self.remaining = chunks.len;
        if let Some(permit) = permit {
            permit.resize(self.remaining);
        }
        // Once no memory is held, the peer may take its time.
        self.watchdog.take_if(|_| self.remaining == 0);
        if let Some((idle, _)) = &self.watchdog {
            idle.moved();
        }
        Ok(chunk)
    }

    /// Resolves if the transfer loses its memory. A transport that waits for its peer would not notice that.
    pub fn revoked(&mut self) -> impl Future<Output = Revoked> + use<G> {
        let revocation = OptionFuture::from(self.revocation.take());
        async {
            match revocation.await {
                Some(Ok(revoked)) => revoked,
                _ => std::future::pending().await,
            }
        }
    }

    /// Ends the transfer and returns its guard.
    pub fn finish(&mut self) -> Result<G, Stalled> {
        self.state.lock().take().map(|state| state.guard).ok_or(Stalled)
    }
}

async fn revoke_when_expired<G>(idle: Idle, state: Arc<Mutex<Option<State<G>>>>, report: oneshot::Sender<Revoked>) {
    let give_way = |has_stopped| {
        state.lock().as_mut().and_then(|state| state.permit.as_mut()).is_none_or(|permit| permit.give_way(has_stopped))
    };
    let _ = report.send(idle.expired(give_way).await);

    // The guard is dropped outside the lock.
    let revoked = state.lock().take();
    drop(revoked);
}

/// An HTTP body of known length. Its guard is called when the last chunk is handed over.
impl<G: FnOnce() + Send + 'static> Body for Transfer<G> {
    type Data = Bytes;
    type Error = Stalled;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Stalled>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let chunk = self.next_chunk()?;
        if self.is_end_stream() {
            self.finish()?();
        }
        Poll::Ready(chunk.map(Frame::data).map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::budget::MemoryPool;

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_finishes_and_a_stalled_one_releases_everything() {
        let pool = &MemoryPool::new("test", 1 << 30);
        let (bytes, guard): (Vec<u8>, _) = ((0..1_000_000_u32).map(|n| (n % 251) as u8).collect(), Arc::new(()));
        let start = |name| Transfer::new(Chunks::copy_of(&bytes), Some(pool.account(name).permit()), guard.clone());
        let (mut slow, mut stalled, mut received) = (start("slow"), start("stalled"), Vec::new());
        assert_eq!(stalled.next_chunk().unwrap().unwrap().len(), CHUNK_BYTES);
        assert_eq!(pool.usage(0).used, 2 * bytes.len() - CHUNK_BYTES);
        while let Some(chunk) = slow.next_chunk().unwrap() {
            received.extend_from_slice(&chunk);
            tokio::time::sleep(Duration::from_secs(25)).await;
        }
        assert!(received == bytes && slow.finish().is_ok());
        assert_eq!((pool.usage(0).used, Arc::strong_count(&guard), stalled.next_chunk()), (0, 1, Err(Stalled)));
    }
}
