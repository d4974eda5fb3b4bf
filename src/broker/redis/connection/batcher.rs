//! Sends calls that are not urgent together, so that they share a round trip and an fsync. Each has its own result.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{Failure, Request, Shards, combining, link::Link};

/// The longest that a call waits, for each shard. It waits only if another queue had such a call this recently.
const WINDOW_PER_SHARD: Duration = Duration::from_millis(40);
/// Google's libraries hold acks for this long themselves.
const MAX_WINDOW: Duration = Duration::from_millis(100);
/// A batch occupies Redis for a millisecond or two.
const MAX_CALLS: usize = 32;

/// `None` means that the call was not carried out.
type Reply = oneshot::Sender<Option<Result<Value, Failure>>>;

struct Waiting {
    /// The calls of one group can run in one function: those of a hash slot, or all without a Cluster.
    group: u16,
    call: Cmd,
    reply: Reply,
}

/// Calls that are sent together.
struct Batch {
    calls: Vec<Waiting>,
    /// Sends them early.
    flush: Arc<Notify>,
}

impl Batch {
    fn groups(&self) -> impl Iterator<Item = &[Waiting]> {
        self.calls.chunk_by(|a, b| a.group == b.group).flat_map(|group| group.chunks(MAX_CALLS))
    }

    fn commands(&self) -> Vec<Cmd> {
        self.groups().map(|group| combining::combine(&group.iter().map(|waiting| &waiting.call).collect::<Vec<_>>())).collect()
    }

    /// Takes the response to the [`commands`](Self::commands).
    fn respond(self, response: Result<Vec<Value>, Failure>) {
        let mut values = response.map(|values| {
            let results = self.groups().zip(values).flat_map(|(group, value)| combining::separate(value, group.len()));
            results.collect::<Vec<_>>().into_iter()
        });
        for Waiting { reply, .. } in self.calls {
            let _ = reply.send(match &mut values {
                Ok(values) => values.next().filter(|value| !matches!(value, Value::ServerError(_))).map(Ok),
                Err(lost @ Failure::Lost(_)) => Some(Err(lost.clone())),
                Err(_) => None,
            });
        }
    }
}

#[derive(Default)]
struct State {
    batch: Option<Batch>,
    /// The time and queue of the latest call.
    latest: Option<(Instant, u64)>,
}

/// The calls that wait for one primary.
#[derive(Default)]
pub(super) struct Batcher(Mutex<State>);

impl Shards {
    /// Like [`call`](Self::call), but may wait for other calls to the same server until `urgent` resolves. `queue`
    /// is an incarnation.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn call_batched(
        &self,
        slot: u16,
        queue: u64,
        call: Cmd,
        urgent: impl Future<Output = ()>,
    ) -> Result<Vec<Value>, Failure> {
        let link = self.link(&self.owner(slot)?);
        let (reply, mut response) = oneshot::channel();
        let waiting = Waiting { group: if self.is_cluster() { slot } else { 0 }, call: call.clone(), reply };
        if let Some(flush) = self.join_batch(&link, queue, waiting) {
            let response = tokio::select! {
                response = &mut response => response,
                () = urgent => {
                    flush.notify_one();
                    response.await
                }
            };
            match response {
                Ok(Some(result)) => return result.map(|value| vec![value]),
                Ok(None) => {}
                Err(_) => return Err(Failure::Lost("the node is stopping".into())),
            }
        }
        // This follows redirections, loads the library and reports errors.
        self.call(slot, &Request::One(call)).await
    }

    /// Each shard gets only its share of the calls. With a fixed window, more shards would mean smaller batches and more fsyncs.
    fn batch_window(&self) -> Duration {
        let shards = self.slots.read().shard_count().max(1);
        (WINDOW_PER_SHARD * shards).min(MAX_WINDOW)
    }

    /// Returns the batch's flush signal, or `None` if there is nothing to wait for.
    fn join_batch(&self, link: &Arc<Link>, queue: u64, waiting: Waiting) -> Option<Arc<Notify>> {
        let window = self.batch_window();
        let now = Instant::now();
        let mut state = link.batcher.0.lock();
        let has_company = state.latest.replace((now, queue)).is_some_and(|(at, other)| other != queue && now < at + window);
        if state.batch.is_none() && has_company {
            let flush = Arc::new(Notify::new());
            crate::util::task::spawn(self.this.upgrade()?.send_batch(link.clone(), flush.clone(), window));
            state.batch = Some(Batch { calls: Vec::new(), flush });
        }

        let batch = state.batch.as_mut()?;
        let end_of_group = batch.calls.partition_point(|other| other.group <= waiting.group);
        batch.calls.insert(end_of_group, waiting);
        if batch.calls.len() >= MAX_CALLS {
            batch.flush.notify_one();
        }
        Some(batch.flush.clone())
    }

    /// Sends the waiting calls at the end of the window, or at their signal.
    async fn send_batch(self: Arc<Self>, link: Arc<Link>, flush: Arc<Notify>, window: Duration) {
        let _ = tokio::time::timeout(window, flush.notified()).await;
        let Some(batch) = link.batcher.0.lock().batch.take() else { return };

        let response = self.call_at(&link.endpoint, &Request::Independent(batch.commands()), false).await;
        batch.respond(response);
    }
}
