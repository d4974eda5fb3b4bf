//! The engine's parts, from the bottom up. Each uses only those before it, which `tests/integration/repository/layers.rs` checks.

mod held;

use std::sync::{Arc, atomic::AtomicU64};

use tokio::sync::{Notify, mpsc};

use self::held::StreamTotals;
use super::{
    Durability, Options,
    catalog::Catalog,
    connection::{Happened, Shards},
    executor::Executor,
    leasing::Leasing,
    maintenance::Maintenance,
    publishing::Publishing,
    queues::Queues,
    seeking::Seeking,
};
use crate::broker::{EngineError, common::url_file::BrokerUrl};

pub struct Node {
    pub executor: Arc<Executor>,
    pub queues: Arc<Queues>,
    pub seeking: Arc<Seeking>,
    pub catalog: Arc<Catalog>,
    pub leasing: Arc<Leasing>,
    pub publishing: Arc<Publishing>,
    pub maintenance: Arc<Maintenance>,
    pub stream_totals: StreamTotals,
}

impl Node {
    /// Connects and checks the stored format. Starts no maintenance, and stores nothing.
    pub async fn connect(
        url: BrokerUrl<'_>,
        options: Options,
        happened: mpsc::UnboundedSender<Happened>,
    ) -> Result<Arc<Self>, EngineError> {
        let address = options.address(url)?;
        let node = Self::new(Shards::open(address, options.durability, happened).await?, options.set_clock);
        if options.expects_service {
            node.executor.outages.expect_service();
        }

        node.executor.learn_time().await?;
        node.catalog.check_format().await?;
        Ok(node)
    }

    pub async fn connect_to_read(url: BrokerUrl<'_>) -> Result<Arc<Self>, EngineError> {
        Self::connect(url, Options { durability: Durability::None, ..Options::default() }, mpsc::unbounded_channel().0).await
    }

    pub fn new(shards: Arc<Shards>, test_clock: Option<Arc<AtomicU64>>) -> Arc<Self> {
        let executor = Executor::new(shards, test_clock);
        let queues = Queues::new(executor.clone());
        let seeking = Seeking::new(executor.clone(), queues.clone());
        let catalog = Catalog::new(executor.clone(), queues.clone(), seeking.clone());
        let leasing = Leasing::new(executor.clone(), queues.clone());
        let publishing = Publishing::new(executor.clone(), queues.clone());

        let maintenance = Arc::new(Maintenance {
            executor: executor.clone(),
            queues: queues.clone(),
            seeking: seeking.clone(),
            catalog: catalog.clone(),
            leasing: leasing.clone(),
            publishing: publishing.clone(),
            channel: Default::default(),
            shard_connected: Notify::new(),
        });
        Arc::new(Self {
            executor,
            queues,
            seeking,
            catalog,
            leasing,
            publishing,
            maintenance,
            stream_totals: StreamTotals::default(),
        })
    }
}
