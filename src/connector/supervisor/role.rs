//! Watches topics and subscriptions, and runs a worker for each one that needs it on this node.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::OptionFuture;
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    task::{Id, JoinError, JoinSet},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    broker::{Engine, EngineError, Event, Kind, Record, engine::pages::Pages},
    connector::cluster::{liveness::Function, membership::Membership},
    util::{retry::Throttle, supervision::restart_after_panics},
};

const SCAN_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The nodes that push divide the resources among themselves.
    OneNode,
    /// The same among the nodes that export.
    OneExportingNode,
    EveryNode,
    /// A worker starts on any node that hears of a subscription's dead letters or of a change, and ends by itself. The only
    /// node that heard may fail, so the others scan whenever the set of nodes changes.
    OnDemand,
}

/// A kind of background work.
pub(crate) trait Role: Send + Sync + 'static {
    /// What the workers use. The role ends when this is dropped.
    type Owner: Send + Sync + 'static;

    const NAME: &'static str;
    const PLACEMENT: Placement;
    const KINDS: &'static [Kind] = &[Kind::Subscription];
    /// How often all resources are read, in case an event was lost.
    const SCAN_INTERVAL: Duration = Duration::from_secs(60);

    /// The names of the records that need a worker.
    fn select(&self, owner: &Self::Owner, kind: Kind, records: Vec<Record>) -> impl Future<Output = Vec<String>> + Send;

    /// A worker that returns is started again when its resource is next selected, and one that panics after a backoff.
    fn work(self: Arc<Self>, owner: Arc<Self::Owner>, name: String, stop: CancellationToken) -> impl Future<Output = ()> + Send;
}

struct Worker {
    stop: CancellationToken,
    /// The resource was selected while the worker ran, which may have been too late for the worker to notice.
    restart: bool,
}

struct RoleRunner<R> {
    role: Arc<R>,
    stop: CancellationToken,
    membership: Arc<Membership>,
    /// Present if the nodes with this function divide the resources.
    function: Option<Function>,
    /// By resource name.
    workers: HashMap<String, Worker>,
    names: HashMap<Id, String>,
    tasks: JoinSet<()>,
    scan_at: Instant,
    warnings: Throttle,
}

/// What the supervisor does next.
enum Job {
    Scan,
    Handle(Event),
    Reap(Result<(Id, ()), JoinError>),
}

/// Runs the workers of a role until `stop` is cancelled, and then waits for them.
pub(super) fn run<R: Role>(
    broker: &Arc<dyn Engine>,
    owner: &Arc<R::Owner>,
    role: R,
    membership: Arc<Membership>,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<R> {
    let function = match R::PLACEMENT {
        Placement::OneNode => Some(Function::Pushing),
        Placement::OneExportingNode => Some(Function::Exporting),
        Placement::EveryNode | Placement::OnDemand => None,
    };
    let runner = RoleRunner {
        role: Arc::new(role),
        stop,
        function: function.filter(|_| broker.capabilities().multiple_nodes),
        membership,
        workers: HashMap::new(),
        names: HashMap::new(),
        tasks: JoinSet::new(),
        scan_at: Instant::now(),
        warnings: Throttle::default(),
    };
    runner.run(Arc::downgrade(owner), Arc::downgrade(broker), broker.events())
}

impl<R: Role> RoleRunner<R> {
    #[tracing::instrument(name = "supervisor", skip_all, fields(role = R::NAME))]
    async fn run(mut self, owner: Weak<R::Owner>, broker: Weak<dyn Engine>, mut events: Receiver<Event>) {
        let stop = self.stop.clone();
        let membership = self.membership.clone();
        let joining = OptionFuture::from(self.function.map(|function| membership.join(function)));
        let announcement = stop.run_until_cancelled(joining).await.flatten();
        let mut nodes_changed = membership.watch();

        loop {
            let job = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(ended) = self.tasks.join_next_with_id() => Job::Reap(ended),
                () = sleep_until(self.scan_at) => Job::Scan,
                Ok(()) = nodes_changed.changed(), if R::PLACEMENT != Placement::EveryNode => Job::Scan,
                event = events.recv() => match event {
                    Ok(Event::Reset) | Err(RecvError::Lagged(_)) => Job::Scan,
                    Ok(event) => Job::Handle(event),
                    Err(RecvError::Closed) => break,
                },
            };
            let Some((owner, broker)) = owner.upgrade().zip(broker.upgrade()) else { break };
            if let Some(Err(error)) = stop.run_until_cancelled(self.carry_out(&owner, broker.as_ref(), job)).await {
                if self.warnings.is_due() {
                    tracing::warn!(%error, "cannot read which topics and subscriptions need a worker");
                }
                self.scan_at = Instant::now() + SCAN_RETRY_DELAY;
            }
        }

        // The other nodes take over when the heartbeat expires, even if a worker is slow to end.
        drop(announcement);
        self.workers.values().for_each(|worker| worker.stop.cancel());
        while self.tasks.join_next().await.is_some() {}
        if let Some(function) = self.function {
            membership.leave(function).await;
        }
    }

    async fn carry_out(&mut self, owner: &Arc<R::Owner>, broker: &dyn Engine, job: Job) -> Result<(), EngineError> {
        let on_demand = R::PLACEMENT == Placement::OnDemand;
        match job {
            Job::Scan => self.scan(owner, broker).await?,
            Job::Handle(Event::DeadLetters(queue)) if on_demand => self.start(owner, queue.subscription_name()),
            Job::Handle(Event::RecordChanged { kind, name }) if R::KINDS.contains(&kind) => {
                let is_wanted = on_demand || {
                    let record = broker.get(kind, &name).await?;
                    !self.select(owner, kind, Vec::from_iter(record)).await.is_empty()
                };
                if is_wanted {
                    self.start(owner, name);
                } else if let Some(worker) = self.workers.get_mut(&name) {
                    worker.dismiss();
                }
            }
            Job::Handle(_) => {}
            Job::Reap(ended) => {
                let id = ended.as_ref().map_or_else(JoinError::id, |(id, ())| *id);
                if let Some(name) = self.names.remove(&id)
                    && self.workers.remove(&name).is_some_and(|worker| worker.restart)
                {
                    self.start(owner, name);
                }
            }
        }
        Ok(())
    }

    async fn select(&self, owner: &R::Owner, kind: Kind, mut records: Vec<Record>) -> Vec<String> {
        records.retain(|record| self.function.is_none_or(|function| self.membership.owns(function, &record.name)));
        self.role.select(owner, kind, records).await
    }

    async fn scan(&mut self, owner: &Arc<R::Owner>, broker: &dyn Engine) -> Result<(), EngineError> {
        let mut wanted = HashSet::new();
        for &kind in R::KINDS {
            let mut pages = Pages::new(broker, kind, "projects/");
            while let Some(page) = pages.next().await? {
                for name in self.select(owner, kind, page).await {
                    wanted.insert(name.clone());
                    self.start(owner, name);
                }
            }
        }
        if R::PLACEMENT != Placement::OnDemand {
            self.workers.iter_mut().filter(|(name, _)| !wanted.contains(*name)).for_each(|(_, worker)| worker.dismiss());
        }
        self.scan_at = Instant::now() + R::SCAN_INTERVAL;
        Ok(())
    }

    fn start(&mut self, owner: &Arc<R::Owner>, name: String) {
        if let Some(worker) = self.workers.get_mut(&name) {
            worker.restart = true;
            return;
        }
        let stop = self.stop.child_token();
        let task =
            self.tasks.spawn(crate::util::task::boxed(run_worker(self.role.clone(), owner.clone(), name.clone(), stop.clone())));
        self.names.insert(task.id(), name.clone());
        self.workers.insert(name, Worker { stop, restart: false });
    }
}

async fn run_worker<R: Role>(role: Arc<R>, owner: Arc<R::Owner>, name: String, stop: CancellationToken) {
    restart_after_panics(R::NAME, &stop, || role.clone().work(owner.clone(), name.clone(), stop.clone())).await;
}

impl Worker {
    fn dismiss(&mut self) {
        self.restart = false;
        self.stop.cancel();
    }
}
