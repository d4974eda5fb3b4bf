//! Which builds of Landline are running on this Redis.
//!
//! Besides its notification channel, each node subscribes to `gcp.build:NODE:REVISION:LIBRARY`. A subscription ends with its
//! process and is visible from every database, as libraries are.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use redis::{Value, cmd};

use super::Catalog;
use crate::broker::{
    EngineError, Kind,
    common::older_nodes,
    redis::{
        keys::{self, BUILD_CHANNELS},
        library,
    },
};

/// The newest revision of the stored layout that this build reads. See docs/contributing/storage-formats.md.
const REVISION: u32 = 10;
const MAX_HEARTBEATS: usize = 1000;
/// A library is removed when two checks this far apart find it unused, so a node that reconnects keeps its library.
const LIBRARY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The channel by which a node of this build identifies itself.
pub fn build_channel(node: &str) -> String {
    format!("{}{node}:{REVISION}:{}", BUILD_CHANNELS, library::name())
}

fn library_of(build_channel: &str) -> Option<String> {
    build_channel.strip_prefix(BUILD_CHANNELS)?.split(':').nth(2).map(str::to_owned)
}

fn library_name(description: &Value) -> Option<String> {
    let text = redis::from_redis_value_ref::<String>;
    let (_, name) = description.as_map_iter()?.find(|(field, _)| text(field).is_ok_and(|field| field == "library_name"))?;
    text(name).ok()
}

impl Catalog {
    /// The IDs of the nodes that have registered and have not been found dead.
    pub async fn nodes(&self) -> Result<Vec<String>, EngineError> {
        let nodes: Vec<Bytes> = self.executor.query(keys::NODES, cmd("SMEMBERS").arg(keys::NODES)).await?;
        Ok(nodes.iter().map(|node| String::from_utf8_lossy(node).into_owned()).collect())
    }

    /// The libraries of this node and of the connected ones.
    async fn used_libraries(&self) -> Result<HashSet<String>, EngineError> {
        let mut used = HashSet::from([library::name()]);
        for server in self.executor.shards.masters() {
            let mut list = cmd("PUBSUB");
            list.arg("CHANNELS").arg(format!("{BUILD_CHANNELS}*"));
            let channels: Vec<Bytes> = self.executor.query_server(&server, &list).await?;
            used.extend(channels.iter().filter_map(|channel| library_of(&String::from_utf8_lossy(channel))));
        }
        Ok(used)
    }

    /// Fails while a node from before release 0.10.0 is running on this database.
    pub async fn require_no_older_nodes(&self) -> Result<(), EngineError> {
        let now_ms = self.executor.server_ms().await?;
        older_nodes::require_stopped(now_ms, |prefix| self.list(Kind::System, prefix, "", MAX_HEARTBEATS)).await
    }

    /// Returns the libraries that no live node uses, after removing those of them that are also in `unused_before`.
    pub async fn remove_unused_libraries(&self, unused_before: &HashSet<String>) -> Result<HashSet<String>, EngineError> {
        let used = self.used_libraries().await?;
        let mut unused = HashSet::new();
        for server in self.executor.shards.masters() {
            let mut list = cmd("FUNCTION");
            list.arg("LIST").arg("LIBRARYNAME").arg("landline*");
            for description in self.executor.query_server::<Vec<Value>>(&server, &list).await? {
                let name = library_name(&description).filter(|name| library::is_ours(name) && !used.contains(name));
                let Some(name) = name else { continue };
                if unused_before.contains(&name) {
                    let mut delete = cmd("FUNCTION");
                    delete.arg("DELETE").arg(&name);
                    self.executor.query_server::<Value>(&server, &delete).await?;
                    tracing::info!(%server, library = name, "removed an unused function library");
                }
                unused.insert(name);
            }
        }
        Ok(unused)
    }

    /// Removes the libraries of builds that no longer run.
    pub async fn run_library_removal(self: Arc<Self>) {
        let mut unused = HashSet::new();
        loop {
            tokio::time::sleep(LIBRARY_CHECK_INTERVAL).await;
            let checked = self.remove_unused_libraries(&unused).await;
            unused = checked.inspect_err(|error| tracing::debug!(%error, "cannot remove unused libraries")).unwrap_or_default();
        }
    }
}
