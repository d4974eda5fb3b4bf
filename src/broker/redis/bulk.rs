//! Bulk export and import.

mod export;
mod import;

use std::sync::Arc;

use async_trait::async_trait;

use super::{Redis, keys::topic_key, node::Node};
use crate::broker::{
    EngineError,
    bulk::{Bulk, Export, Import, Scope},
};

fn unexpected() -> EngineError {
    EngineError::Damaged("unexpected response from Redis during a backup or restore".into())
}

impl Redis {
    /// Connects for records and exports only. It does not register as a node, and starts no timers, compaction or recovery.
    pub(crate) async fn open_read_only(url: &str) -> Result<Arc<Self>, EngineError> {
        Ok(Arc::new(Self { node: Node::connect_to_read(url).await? }))
    }
}

#[async_trait]
impl Bulk for Redis {
    async fn export(&self, scope: Scope) -> Result<Box<dyn Export>, EngineError> {
        Ok(Box::new(export::Exporter::new(self.node.clone(), &scope).await?))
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
