//! The cached list of a topic's queues and filters.
//!
//! Creating or deleting a subscription makes it stale, and the broker then rejects the publishes that use it. While such changes
//! follow each other without a pause, a new route is stale before it is used. A publish that meets this takes a [`Hold`], for which
//! later changes wait.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::RwLock;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    broker::{Engine, MAX_ROUTE_HOLD, QueueRef, TopicRef, common::matches::FilteredQueues},
    connector::{ConnectorError, observer::filter_counts::FilterCounts},
    rules::filter::FilterIndex,
};

/// The queues of a topic and what they take.
#[derive(Debug)]
pub(in crate::connector) struct Route {
    /// As the broker counts it.
    pub version: u64,
    /// Version of the topic's schema; none without one.
    pub schema: Option<u64>,
    /// False if a subscription lacked its record, because it was being created or deleted. Such a route is not cached.
    pub is_complete: bool,
    pub unfiltered: Vec<QueueRef>,
    pub filtered: Option<Arc<FilteredQueues>>,
    /// The distinct filters, and the queues of each.
    pub filters: FilterIndex,
    pub by_filter: Vec<Vec<QueueRef>>,
    pub counts: Option<Arc<FilterCounts>>,
}

impl Route {
    pub fn queues(&self) -> impl Iterator<Item = &QueueRef> {
        self.unfiltered.iter().chain(self.by_filter.iter().flatten())
    }
}

/// Delays the changes of a route until it is dropped, for at most [`MAX_ROUTE_HOLD`].
pub(in crate::connector) struct Hold {
    _on_this_node: watch::Receiver<()>,
    _in_broker: DropGuard,
}

#[derive(Debug, Default)]
pub(in crate::connector) struct RouteCache {
    current: RwLock<Option<Arc<Route>>>,
    /// Locked during a rebuild, so that the waiting publishes share it.
    last_rebuild: Mutex<Rebuild>,
    wants_hold: AtomicBool,
    /// Each hold has a receiver.
    holds: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Rebuild {
    hold: Weak<Hold>,
    failure: Option<(Instant, ConnectorError)>,
}

impl RouteCache {
    pub fn current(&self) -> Option<Arc<Route>> {
        self.current.read().clone()
    }

    /// The cached route, if it was built for this version of the topic's schema.
    pub fn get(&self, schema: Option<u64>) -> Option<Arc<Route>> {
        self.current().filter(|route| route.schema == schema)
    }

    /// Runs `build`, unless another publish rebuilds the route first. The caller keeps `hold` until its append has ended.
    pub async fn rebuild(
        &self,
        broker: &dyn Engine,
        topic: &TopicRef,
        schema: Option<u64>,
        hold: &mut Option<Arc<Hold>>,
        build: impl Future<Output = Result<Option<Route>, ConnectorError>>,
    ) -> Result<Option<Arc<Route>>, ConnectorError> {
        let arrived = Instant::now();
        let mut last = self.last_rebuild.lock().await;
        *hold = last.hold.upgrade();
        if let Some(route) = self.get(schema) {
            return Ok(Some(route));
        }
        // Otherwise the waiting publishes would run into the same timeout one after another.
        if let Some((_, error)) = last.failure.as_ref().filter(|(at, _)| *at > arrived) {
            return Err(error.clone());
        }

        let result = async {
            if self.wants_hold.swap(false, Relaxed) {
                let released = CancellationToken::new();
                let new = Arc::new(Hold { _on_this_node: self.holds.subscribe(), _in_broker: released.clone().drop_guard() });
                broker.hold_route(topic, released).await?;
                last.hold = Arc::downgrade(&new);
                *hold = Some(new);
            }
            build.await
        }
        .await;

        last.failure = result.as_ref().err().map(|error| (Instant::now(), error.clone()));
        let route = result?.map(Arc::new);
        *self.current.write() = route.clone().filter(|route| route.is_complete);
        Ok(route)
    }

    /// The broker has reported this version as stale.
    pub fn forget(&self, version: u64) {
        self.current.write().take_if(|route| route.version <= version);
    }

    /// Makes the next rebuild take a hold.
    pub fn request_hold(&self) {
        self.wants_hold.store(true, Relaxed);
    }

    pub(super) async fn wait_for_holds(&self) {
        let _ = tokio::time::timeout(MAX_ROUTE_HOLD, self.holds.closed()).await;
    }
}
