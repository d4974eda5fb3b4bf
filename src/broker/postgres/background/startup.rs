//! Prepares the database and starts a node's background tasks.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use super::{compaction, maintenance, monitor::Monitor};
use crate::{
    broker::{
        EngineError, Kind,
        common::older_nodes,
        postgres::{catalog, database::stalls, migrations, node::Node, writer},
    },
    util::supervision::supervise,
};

impl Node {
    pub async fn start(self: &Arc<Self>) -> Result<(), EngineError> {
        let (server, connection) = (&self.database.server, self.database.get().await?);
        for warning in &server.url.warnings {
            tracing::warn!("{warning}");
        }
        // Before the first commit, which would hang without its standby.
        server.durability.check(&server.url, &connection).await?;

        if migrations::has_data(&connection, &server.url.schema).await? {
            let list = |prefix| catalog::list(&connection, Kind::System, prefix, "", usize::MAX);
            older_nodes::require_stopped(migrations::server_ms(&connection).await?, list).await?;
        }

        // No running node may be left to release the lock of an interrupted migration.
        stalls::end(&connection, &server.url.schema).await;
        migrations::run(&connection, &server.url.schema).await?;
        self.usage.refresh(&connection).await?;
        connection.warm_up().await?;
        server.writes_batches.store(true, Relaxed);
        drop(connection);
        self.ready().await?;
        let monitor = Monitor::connect(self.clone()).await?;
        self.start_loops(monitor);
        Ok(())
    }

    fn start_loops(self: &Arc<Self>, monitor: Monitor) {
        // Workers still write while the broker closes, so the writer runs until the runtime ends.
        let never = CancellationToken::new();
        self.spawn_loop("postgres_writer", &never, |node| writer::run(node).instrument(info_span!("postgres_writer")));

        self.runtime.spawn(crate::util::task::boxed(monitor.run_supervised().instrument(info_span!("postgres_monitor"))));
        self.spawn_loop("postgres_notifications", &self.stop, |node| {
            async move { node.notifications.run().await }.instrument(info_span!("postgres_notifications"))
        });
        self.spawn_loop("postgres_maintenance", &self.stop, |node| {
            maintenance::run(node).instrument(info_span!("postgres_maintenance"))
        });
        self.spawn_loop("postgres_compaction", &self.stop, |node| {
            compaction::run(node).instrument(info_span!("postgres_compaction"))
        });
    }

    pub fn spawn_loop<F>(self: &Arc<Self>, name: &'static str, stop: &CancellationToken, run: fn(Arc<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let node = self.clone();
        let stop = stop.clone();
        self.runtime.spawn(crate::util::task::boxed(async move { supervise(name, &stop, || run(node.clone())).await }));
    }
}
