//! Makes a node's connections for `check-config`. Only the test of a hidden sync policy writes to Redis.

use futures::future::join_all;
use redis::{Value, aio::MultiplexedConnection, cmd};
use tokio::sync::mpsc;

use super::{Shards, dial, functions, sentinels::unknown_master};
use crate::broker::{
    EngineError, Guarantee,
    common::durability::Probed,
    redis::{
        address::{Address, Arrangement, Endpoint},
        durability::Durability,
        format::{Format, unsupported},
        keys::CATALOG,
    },
};

impl Shards {
    /// Reads the guarantee that a node would give.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] if a primary is unreachable.
    pub async fn probe(address: Address, durability: Durability) -> Result<Probed, EngineError> {
        let shards = Self::new(address, durability, mpsc::unbounded_channel().0);
        match shards.probe_primaries().await {
            Err(error) => shards.find_rejection().await.map(Probed::Unsuitable).ok_or(error),
            probed => probed,
        }
    }

    async fn probe_primaries(&self) -> Result<Probed, EngineError> {
        if self.is_cluster()
            && let Err(error) = self.refresh_slots().await
        {
            let is_reachable = self.dial_primary(&self.address.endpoints[0]).await.is_ok();
            return if is_reachable { Ok(Probed::Unsuitable(error)) } else { Err(error) };
        }

        let mut statuses = Vec::new();
        for endpoint in self.masters() {
            let (server, mut connection, status) = self.dial_primary(&endpoint).await?;
            if let Err(reason) = self.check_primary(&mut connection, &status).await {
                let error = dial::unavailable(&server, reason);
                let is_reachable = cmd("PING").exec_async(&mut *connection).await.is_ok();
                return if is_reachable { Ok(Probed::Unsuitable(error)) } else { Err(error) };
            }
            if let Some(reason) = functions::obstacle(&mut connection).await {
                return Ok(Probed::Unsuitable(dial::unavailable(&server, reason)));
            }
            if let Some(error) = unsupported_format(&mut connection).await {
                return Ok(Probed::Unsuitable(error));
            }
            if let Err(reason) = status.check_persistence(&self.address, self.durability) {
                return Ok(Probed::Unsuitable(dial::unavailable(&server, reason)));
            }
            self.note_replicas(&status.replication);
            statuses.push(status);
        }

        let guarantees = statuses
            .iter()
            .map(|status| status.guarantee(&self.address, self.durability, status.replication.online(), self.expects_failover()));
        Ok(Probed::Suitable(guarantees.reduce(Guarantee::weakest).unwrap_or_default()))
    }

    /// The error of a server that is reachable, but rejects a node's first request. The servers that a Cluster or the Sentinels
    /// announce can have other names than those in the URL.
    async fn find_rejection(&self) -> Option<EngineError> {
        let Arrangement::Sentinel(name) = &self.address.arrangement else {
            let mut servers = self.masters();
            if servers.is_empty() {
                servers.clone_from(&self.address.endpoints);
            }
            return join_all(servers.iter().map(|server| self.server_rejection(server))).await.into_iter().flatten().next();
        };

        if let Ok((primary, _)) = self.ask_sentinels(name).await {
            return self.server_rejection(&primary).await;
        }
        let attempts = self.address.endpoints.iter().map(|sentinel| self.sentinel_rejection(sentinel, name));
        join_all(attempts).await.into_iter().flatten().next()
    }

    async fn server_rejection(&self, server: &Endpoint) -> Option<EngineError> {
        dial::try_command(&self.address, server, &self.address.login(), &cmd("INFO")).await.err()
    }

    async fn sentinel_rejection(&self, sentinel: &Endpoint, name: &str) -> Option<EngineError> {
        let mut lookup = cmd("SENTINEL");
        lookup.arg("GET-MASTER-ADDR-BY-NAME").arg(name);

        match dial::try_command(&self.address, sentinel, &self.address.sentinel_login(), &lookup).await {
            Ok(Some(Value::Nil)) => Some(unknown_master(sentinel, name)),
            response => response.err(),
        }
    }
}

/// The error for a catalog in a format that this build cannot read. In a Cluster, only one primary has the key.
async fn unsupported_format(connection: &mut MultiplexedConnection) -> Option<EngineError> {
    let stored: Option<String> = cmd("HGET").arg(CATALOG).arg("v").query_async(connection).await.ok()?;
    stored.filter(|stored| Format::parse(stored.as_bytes()).is_none()).map(|stored| unsupported(CATALOG, &stored))
}
