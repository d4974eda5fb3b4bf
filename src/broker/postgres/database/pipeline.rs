//! Lets concurrent reads share a pooled connection.
//!
//! The statistics of a busy queue take one or two round trips, and the monitor needs those of a thousand queues every few seconds.
//! With a connection each, they would either fill the pool or, with a distant server, fall behind. The driver sends a statement
//! without waiting for the response to the previous one, so one connection can carry many.

use std::sync::{Arc, Weak};

use tokio::{sync::OnceCell, time::Instant};

use super::{
    Database, Pooled, Purpose,
    connection::{Connection, SLOW_REQUEST},
};
use crate::broker::EngineError;

/// A statement that is slow or fails affects at most this many readers. The monitor's reads then need two or three connections.
const MAX_READERS: usize = 32;

/// A connection that returns to the pool when its last reader drops it. No reader may begin a transaction.
#[derive(Default)]
pub struct Pipeline(OnceCell<Result<Pooled, EngineError>>);

impl Pipeline {
    /// The readers share a failure too. Otherwise each would wait for the timeouts of those before it.
    pub async fn get(&self, database: &Database, purpose: Purpose) -> Result<&Connection, EngineError> {
        let take = async || database.get_for(purpose).await.inspect(|pooled| pooled.set_shared(true));
        self.0.get_or_init(|| Box::pin(take())).await.as_deref().map_err(Clone::clone)
    }

    fn has_failed(&self) -> bool {
        self.0.get().is_some_and(|pooled| pooled.as_deref().map_or(true, Connection::is_closed))
    }
}

/// The pipeline that the next reader joins.
pub struct Newest {
    pipeline: Weak<Pipeline>,
    readers: usize,
    opened: Instant,
}

impl Newest {
    pub fn new() -> Self {
        Self { pipeline: Weak::new(), readers: 0, opened: Instant::now() }
    }

    /// An old pipeline that is still in use may hang, so it gets no more readers.
    pub fn join(&mut self) -> Arc<Pipeline> {
        let is_open = self.readers < MAX_READERS && self.opened.elapsed() < SLOW_REQUEST;
        if let Some(pipeline) = self.pipeline.upgrade().filter(|pipeline| is_open && !pipeline.has_failed()) {
            self.readers += 1;
            return pipeline;
        }

        let pipeline = Arc::default();
        *self = Self { pipeline: Arc::downgrade(&pipeline), readers: 1, opened: Instant::now() };
        pipeline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::postgres::database::closed;

    #[tokio::test(start_paused = true)]
    async fn no_reader_joins_a_pipeline_that_is_full_or_slow_or_has_failed() {
        let mut newest = Newest::new();
        let full = newest.join();
        assert!((1..MAX_READERS).all(|_| Arc::ptr_eq(&newest.join(), &full)));

        let slow = newest.join();
        assert!(!Arc::ptr_eq(&slow, &full));

        tokio::time::advance(SLOW_REQUEST).await;
        let failed = newest.join();
        assert!(!Arc::ptr_eq(&failed, &slow));

        assert!(failed.0.set(Err(closed())).is_ok());
        assert!(!Arc::ptr_eq(&newest.join(), &failed));
    }
}
