//! The node's background tasks: which are running, and when they end.

mod follow;
mod role;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::role::{Placement, Role};
use super::{cluster::membership::Membership, secret::SigningId};
use crate::{broker::Engine, util::supervision::supervise};

/// Dropping the supervisor aborts the tasks that it has spawned.
pub(crate) struct Supervisor {
    broker: Arc<dyn Engine>,
    /// Cancelled when the node stops.
    pub(super) draining: CancellationToken,
    /// Everything that must finish before the broker may be closed.
    pub(super) tasks: TaskTracker,
    pub membership: Arc<Membership>,
    spawned: Mutex<Vec<AbortHandle>>,
}

impl Supervisor {
    pub fn new(broker: Arc<dyn Engine>, signing_id: Option<SigningId>) -> Self {
        let mut membership = Membership::new(broker.clone());
        if let Some(id) = signing_id {
            membership.instance.add_signing_id(&id);
        }

        let membership = Arc::new(membership);
        let supervisor = Self {
            broker,
            draining: CancellationToken::new(),
            tasks: TaskTracker::new(),
            membership: membership.clone(),
            spawned: Mutex::default(),
        };

        if supervisor.broker.capabilities().multiple_nodes {
            // Push is stopped separately, and can continue after a drain.
            supervisor
                .spawn_past_drain(async move { supervise("membership", &CancellationToken::new(), || membership.run()).await });
        }
        supervisor
    }

    /// Spawns a task that a drain waits for.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawned.lock().push(self.tasks.spawn(crate::util::task::boxed(task)).abort_handle());
    }

    /// Spawns a task that continues after a drain.
    pub(super) fn spawn_past_drain(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawned.lock().push(crate::util::task::spawn(task).abort_handle());
    }

    /// For tasks that end by themselves, and that the drain must wait for.
    pub fn tracker(&self) -> TaskTracker {
        self.tasks.clone()
    }

    /// Runs the future that `start` makes until the node drains, and starts it again if it panics.
    pub(super) fn spawn_service<F>(&self, name: &'static str, start: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = ()> + Send,
    {
        let draining = self.draining.clone();
        self.spawn(async move {
            supervise(name, &draining, start).await;
        });
    }

    /// Runs the workers of a role until the node drains.
    pub fn spawn_role<R: Role>(&self, owner: &Arc<R::Owner>, role: R) {
        self.spawn(self.run_role(owner, role, self.draining.clone()));
    }

    /// Runs the workers of a role until `stop` is cancelled, and then waits for them.
    pub fn run_role<R: Role>(
        &self,
        owner: &Arc<R::Owner>,
        role: R,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<R> {
        role::run(&self.broker, owner, role, self.membership.clone(), stop)
    }

    /// Tells the tasks to stop, and waits for them.
    pub(super) async fn drain(&self) {
        self.draining.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(super) fn abort_all(&self) {
        self.spawned.lock().drain(..).for_each(|task| task.abort());
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.abort_all();
    }
}

#[cfg(test)]
mod tests;
