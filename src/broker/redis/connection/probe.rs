//! Makes a node's connections for `check-config`, without writing anything to Redis.

use futures::future::join_all;
use tokio::sync::mpsc;

use super::{Shards, dial, functions};
use crate::broker::{
    EngineError, Guarantee,
    durability::Probed,
    redis::{
        address::{Address, Arrangement, Endpoint},
        durability::Durability,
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
            let is_standalone = self.dial_primary(&self.address.endpoints[0]).await.is_ok_and(|(.., status)| !status.is_cluster);
            return if is_standalone { Ok(Probed::Unsuitable(error)) } else { Err(error) };
        }

        let mut guarantees = Vec::new();
        for endpoint in self.masters() {
            let (server, mut connection, status) = self.dial_primary(&endpoint).await?;
            if let Err(reason) = self.check_primary(&mut connection, &status).await {
                let error = dial::unavailable(&server, reason);
                let is_reachable = redis::cmd("PING").exec_async(&mut *connection).await.is_ok();
                return if is_reachable { Ok(Probed::Unsuitable(error)) } else { Err(error) };
            }
            if let Some(reason) = functions::obstacle(&mut connection).await {
                return Ok(Probed::Unsuitable(dial::unavailable(&server, reason)));
            }
            guarantees.push(status.guarantee(&self.address, self.durability, status.replication.online()));
        }

        Ok(Probed::Suitable(guarantees.into_iter().reduce(Guarantee::weakest).unwrap_or_default()))
    }

    /// The error of a server that is reachable, but with which TLS or the login fails. The servers that a Cluster or the Sentinels
    /// announce can have other names than those in the URL.
    async fn find_rejection(&self) -> Option<EngineError> {
        let address = &self.address;
        let first_rejection = async |servers: &[Endpoint], login| {
            let attempts = servers.iter().map(|server| dial::rejection(address, server, &login));
            join_all(attempts).await.into_iter().flatten().next()
        };

        let Arrangement::Sentinel(name) = &address.arrangement else {
            let mut servers = self.masters();
            if servers.is_empty() {
                servers.clone_from(&address.endpoints);
            }
            return first_rejection(&servers, address.login()).await;
        };

        match self.ask_sentinels(name).await {
            Ok((primary, _)) => first_rejection(&[primary], address.login()).await,
            Err(_) => first_rejection(&address.endpoints, address.sentinel_login()).await,
        }
    }
}
