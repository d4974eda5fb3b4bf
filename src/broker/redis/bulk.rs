//! Bulk export and import.

mod export;
mod import;

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;

use super::{
    Redis, calls, info,
    keys::{self, topic_key},
    node::Node,
    slots::slot_of,
};
use crate::broker::{
    EngineError, TopicRef,
    common::url_file::BrokerUrl,
    engine::bulk::{BATCH_BYTES, Bulk, Export, Import, Load, Scope, check_fit},
};

fn unexpected() -> EngineError {
    EngineError::Corrupt("unexpected response from Redis during a backup or restore".into())
}

/// The memory that counts towards `maxmemory`, and that limit or 0.
fn memory(info: &str) -> (u64, u64) {
    let number = |name| info::number(info, name).unwrap_or(0);
    (number("used_memory").saturating_sub(number("mem_not_counted_for_evict")), number("maxmemory"))
}

impl Redis {
    /// Connects for records and exports only. It does not register as a node, and starts no timers, compaction or recovery.
    pub(crate) async fn open_read_only(url: BrokerUrl<'_>) -> Result<Arc<Self>, EngineError> {
        Ok(Arc::new(Self { node: Node::connect_to_read(url).await? }))
    }
}

#[async_trait]
impl Bulk for Redis {
    /// In a Cluster, a topic's messages count towards the topic's own shard.
    async fn check_space(&self, loads: &[(TopicRef, Load)]) -> Result<(), EngineError> {
        let shares = self.node.catalog.format().await?.shares;
        let mut needed_by_server = HashMap::<String, u64>::new();

        for (topic, load) in loads {
            let info: String = self.node.executor.query(&topic_key(topic), &redis::cmd("INFO")).await?;
            let (used, limit) = memory(&info);
            if limit == 0 {
                continue;
            }

            let bytes = if shares { load.delivered_bytes.min(load.bytes + load.partial_bytes) } else { load.delivered_bytes };
            let needed = needed_by_server.entry(info::field(&info, "run_id").unwrap_or_default().to_owned()).or_default();
            // The allocator rounds a size up by at most a quarter.
            *needed += bytes + bytes / 4;
            // While a batch arrives, it is also in the connection's buffer and in the command's arguments.
            let in_flight = load.bytes.min(BATCH_BYTES as u64) * 5 / 2;
            check_fit(*needed + in_flight, limit.saturating_sub(used), "the maxmemory of Redis")?;
        }
        Ok(())
    }

    async fn used_percent(&self) -> Result<u64, EngineError> {
        let executor = &self.node.executor;
        let mut highest = 0;
        for server in executor.shards.masters() {
            let info: String = executor.query_server(&server, &redis::cmd("INFO")).await?;
            let (used, limit) = memory(&info);
            highest = highest.max((used * 100).checked_div(limit).unwrap_or_default());
        }
        Ok(highest)
    }

    async fn export(&self, scope: Scope) -> Result<Box<dyn Export>, EngineError> {
        Ok(Box::new(export::Exporter::new(self.node.clone(), &scope).await?))
    }

    async fn close_snapshot(&self, topic: &TopicRef, snapshot: u64) -> Result<(), EngineError> {
        let topic = topic_key(topic);
        self.node.executor.durably(async |writer| self.node.seeking.close_snapshot(writer, snapshot, &topic).await).await?;
        self.node.queues.purge(&topic).await
    }

    async fn has_snapshot(&self, topic: &TopicRef, snapshot: u64) -> Result<bool, EngineError> {
        let topic = topic_key(topic);
        let name = keys::snapshot_name(snapshot);

        let found = self.node.executor.run(&topic, calls::ReadRetention { snapshot: Some(&name) }).await?;
        let entries: u64 = self.node.executor.query(&topic, redis::cmd("XLEN").arg(keys::snapshot(&topic, &name))).await?;
        Ok(found.boundary.is_some() && entries >= found.sealed_entries)
    }

    fn shard_of(&self, topic: &TopicRef) -> String {
        self.node.executor.shards.owner(slot_of(&topic_key(topic))).map(|server| server.to_string()).unwrap_or_default()
    }

    fn import(&self, scope: Scope) -> Box<dyn Import> {
        Box::new(import::Importer::new(self.node.clone(), scope))
    }

    async fn recover(&self) -> Result<(), EngineError> {
        self.node.catalog.complete_interrupted(0).await
    }

    async fn reclaim(&self, deleted: &[Scope]) -> Result<(), EngineError> {
        for scope in deleted {
            for (config, _) in &scope.queues {
                self.node.queues.purge(&self.node.queues.view(&config.queue).await?.key).await?;
            }
            self.node.queues.purge(&topic_key(&scope.topic)).await?;
        }
        Ok(())
    }
}
