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

use super::{
    Connector,
    cluster::liveness::{self, Nodes},
    delivery::channel::subscription_name,
};
use crate::{
    broker::{BrokerError, Event, Kind, Record, pages::Pages},
    retry::Throttle,
};

const SCAN_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    /// The nodes that push divide the resources among themselves.
    #[cfg_attr(not(feature = "push"), allow(dead_code))]
    OneNode,
    /// The same among the nodes that export.
    #[cfg_attr(not(feature = "exports"), allow(dead_code))]
    OneExportingNode,
    EveryNode,
    /// A worker starts on any node that hears of a subscription's dead letters or of a change, and ends by itself.
    OnDemand,
}

/// A kind of background work.
pub(crate) trait Role: Send + Sync + 'static {
    const NAME: &'static str;
    const PLACEMENT: Placement;
    const KINDS: &'static [Kind] = &[Kind::Subscription];
    /// How often all resources are read, in case an event was lost.
    const SCAN_INTERVAL: Duration = Duration::from_secs(60);

    /// The names of the records that need a worker.
    fn select(&self, connector: &Connector, kind: Kind, records: Vec<Record>) -> impl Future<Output = Vec<String>> + Send;

    /// A worker that returns is started again when its resource is next selected.
    fn work(self: Arc<Self>, connector: Arc<Connector>, name: String, stop: CancellationToken)
    -> impl Future<Output = ()> + Send;
}

struct Worker {
    stop: CancellationToken,
    /// The resource was selected while the worker ran, which may have been too late for the worker to notice.
    restart: bool,
}

struct Supervisor<R> {
    role: Arc<R>,
    stop: CancellationToken,
    nodes: Option<Nodes>,
    /// By resource name.
    workers: HashMap<String, Worker>,
    names: HashMap<Id, String>,
    tasks: JoinSet<()>,
    scan_at: Instant,
    warnings: Throttle,
}

/// What the supervisor does next.
enum Job {
    Beat,
    Scan,
    Handle(Event),
    Reap(Result<(Id, ()), JoinError>),
}

impl Connector {
    /// Runs the workers of a role until `stop` is cancelled, and then waits for them.
    pub(crate) fn supervise<R: Role>(self: &Arc<Self>, role: R, stop: CancellationToken) -> impl Future<Output = ()> + use<R> {
        let nodes = match R::PLACEMENT {
            Placement::OneNode => Some(Nodes::pushing(self.broker.clone())),
            Placement::OneExportingNode => Some(Nodes::exporting(self.broker.clone())),
            Placement::EveryNode | Placement::OnDemand => None,
        };
        let supervisor = Supervisor {
            role: Arc::new(role),
            stop,
            nodes: nodes.filter(|_| self.broker.capabilities().multiple_nodes),
            workers: HashMap::new(),
            names: HashMap::new(),
            tasks: JoinSet::new(),
            scan_at: Instant::now(),
            warnings: Throttle::default(),
        };
        supervisor.run(Arc::downgrade(self), self.broker.events())
    }

    /// Runs the workers of a role until the node drains, which waits for them.
    pub(crate) fn supervise_until_drain<R: Role>(self: &Arc<Self>, role: R) {
        self.delivery.tasks.spawn(self.supervise(role, self.delivery.draining.clone()));
    }
}

impl<R: Role> Supervisor<R> {
    #[tracing::instrument(name = "supervisor", skip_all, fields(role = R::NAME))]
    async fn run(mut self, connector: Weak<Connector>, mut events: Receiver<Event>) {
        let (stop, mut beat_at) = (self.stop.clone(), self.nodes.as_ref().map(|_| Instant::now()));
        loop {
            let job = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(()) = OptionFuture::from(beat_at.map(sleep_until)) => Job::Beat,
                Some(ended) = self.tasks.join_next_with_id() => Job::Reap(ended),
                () = sleep_until(self.scan_at) => Job::Scan,
                event = events.recv() => match event {
                    Ok(Event::Reset) | Err(RecvError::Lagged(_)) => Job::Scan,
                    Ok(event) => Job::Handle(event),
                    Err(RecvError::Closed) => break,
                },
            };
            if matches!(job, Job::Beat) {
                beat_at = Some(Instant::now() + liveness::BEAT);
            }
            let Some(connector) = connector.upgrade() else { break };
            if let Some(Err(error)) = stop.run_until_cancelled(self.carry_out(&connector, job)).await {
                if self.warnings.is_due() {
                    tracing::warn!(%error, "cannot read which topics and subscriptions need a worker");
                }
                self.scan_at = Instant::now() + SCAN_RETRY_DELAY;
            }
        }
        self.workers.values().for_each(|worker| worker.stop.cancel());
        while self.tasks.join_next().await.is_some() {}
        if let Some(nodes) = &mut self.nodes {
            nodes.leave().await;
        }
    }

    async fn carry_out(&mut self, connector: &Arc<Connector>, job: Job) -> Result<(), BrokerError> {
        let on_demand = R::PLACEMENT == Placement::OnDemand;
        match job {
            Job::Beat => match OptionFuture::from(self.nodes.as_mut().map(Nodes::beat)).await {
                Some(Ok(true)) => self.scan(connector).await?,
                Some(Err(error)) => tracing::debug!(%error, "cannot announce this node to the others"),
                _ => {}
            },
            Job::Scan => self.scan(connector).await?,
            Job::Handle(Event::DeadLetters(queue)) if on_demand => self.start(connector, subscription_name(&queue)),
            Job::Handle(Event::RecordChanged { kind, name }) if R::KINDS.contains(&kind) => {
                let is_wanted = on_demand || {
                    let record = connector.broker.get(kind, &name).await?;
                    !self.select(connector, kind, Vec::from_iter(record)).await.is_empty()
                };
                if is_wanted {
                    self.start(connector, name);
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
                    self.start(connector, name);
                }
            }
        }
        Ok(())
    }

    async fn select(&self, connector: &Connector, kind: Kind, mut records: Vec<Record>) -> Vec<String> {
        records.retain(|record| self.nodes.as_ref().is_none_or(|nodes| nodes.owns(&record.name)));
        self.role.select(connector, kind, records).await
    }

    async fn scan(&mut self, connector: &Arc<Connector>) -> Result<(), BrokerError> {
        let mut wanted = HashSet::new();
        for &kind in R::KINDS {
            let mut pages = Pages::new(connector.broker.as_ref(), kind, "projects/");
            while let Some(page) = pages.next().await? {
                for name in self.select(connector, kind, page).await {
                    wanted.insert(name.clone());
                    self.start(connector, name);
                }
            }
        }
        if R::PLACEMENT != Placement::OnDemand {
            self.workers.iter_mut().filter(|(name, _)| !wanted.contains(*name)).for_each(|(_, worker)| worker.dismiss());
        }
        self.scan_at = Instant::now() + R::SCAN_INTERVAL;
        Ok(())
    }

    fn start(&mut self, connector: &Arc<Connector>, name: String) {
        if let Some(worker) = self.workers.get_mut(&name) {
            worker.restart = true;
            return;
        }
        let stop = self.stop.child_token();
        let task = self.tasks.spawn(self.role.clone().work(connector.clone(), name.clone(), stop.clone()));
        self.names.insert(task.id(), name.clone());
        self.workers.insert(name, Worker { stop, restart: false });
    }
}

impl Worker {
    fn dismiss(&mut self) {
        self.restart = false;
        self.stop.cancel();
    }
}
