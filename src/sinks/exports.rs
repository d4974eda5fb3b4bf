//! Export subscriptions: Cloud Storage subscriptions write files, and BigQuery subscriptions write rows to PostgreSQL.

pub(crate) mod archives;
mod files;
mod mapping;
mod outcomes;
mod rows;
mod sink;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use self::{mapping::Mapping, rows::blame::History, sink::Exporter};
use crate::{
    broker::{Engine, Findings, Kind, Leased, Outcome, Record},
    budget::Pools,
    connector::{
        Connector, Stored,
        catalog::queue_ref,
        export::Destinations,
        record,
        resources::export_status::Status,
        schemas::{
            TopicSchemas,
            export::{SchemaLookup, TopicSchema},
        },
        supervisor::{Placement, Role},
    },
    model::{
        Subscription,
        export::{Export, Fault, FaultKind},
    },
    util::text_file::{reload_status::FileKind, watched::Watched},
};

const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a write may continue after its worker is told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const METADATA: [&str; 4] = ["subscription_name", "message_id", "publish_time", "attributes"];

pub(crate) struct Exports {
    path: PathBuf,
    mapping: RwLock<Mapping>,
    is_started: AtomicBool,
    /// How the database of each of this node's workers can lose rows, by the incarnation of its subscription.
    findings: Mutex<HashMap<u64, Findings>>,
}

/// One subscription's view of the destinations.
#[derive(Clone, Copy)]
struct Job<'a> {
    exports: &'a Exports,
    broker: &'a dyn Engine,
    schemas: &'a TopicSchemas,
    pools: &'a Pools,
    subscription: &'a Subscription,
    export: &'a Export,
    stop: &'a CancellationToken,
}

impl Exports {
    pub fn load(path: &Path) -> Result<Arc<Self>, String> {
        let mapping = RwLock::new(Mapping::read(path)?);
        Ok(Arc::new(Self { path: path.into(), mapping, is_started: AtomicBool::new(false), findings: Mutex::default() }))
    }

    pub fn check_dataset_files(&self) -> Result<(), String> {
        self.mapping.read().check_dataset_files().map_err(|why| format!("{}: {why}", self.path.display()))
    }

    /// Runs the workers and reloads the file until the node drains.
    pub fn start(self: &Arc<Self>, connector: &Arc<Connector>) {
        self.is_started.store(true, Relaxed);
        crate::util::task::spawn(self.clone().follow());
        connector.supervisor.spawn_role(connector, Workers(self.clone()));
    }

    #[tracing::instrument(name = "exports_reload", skip_all)]
    async fn follow(self: Arc<Self>) {
        let reload = || {
            let mapping = Mapping::read(&self.path)?;
            let places = mapping.places();
            *self.mapping.write() = mapping;

            // Resolving links blocks if a file system hangs.
            std::thread::spawn(move || mapping::overlaps(places).iter().for_each(|warning| tracing::warn!("{warning}")));
            tracing::info!("loaded the exports file");
            Ok(())
        };

        // The first pass covers a change since the file was loaded. If it fails, the watch repeats it and reports the error,
        // except for a pipe, which can be read only once.
        let watched = Watched::new([self.path.clone()]);
        let watched = if reload().is_ok() || !self.path.is_file() { watched } else { watched.unseen() };
        watched.follow(FileKind::Exports, "the exports file changed but can't be used; keeping the previous one", reload).await;
    }
}

#[async_trait]
impl Destinations for Exports {
    async fn check(
        &self,
        broker: &dyn Engine,
        schemas: &TopicSchemas,
        pools: &Pools,
        stored: &Stored,
        is_new: bool,
    ) -> Result<Status, Fault> {
        let Stored { subscription, export, .. } = stored;
        let stop = CancellationToken::new();
        let job = Job { exports: self, broker, schemas, pools, subscription, export, stop: &stop };
        if self.is_started.load(Relaxed) {
            return job.check(&mut History::default(), is_new).await.map(|()| Status::default());
        }
        let (mapping, project) = (self.mapping.read(), subscription.name.project());
        export.bigquery_config.iter().try_for_each(|config| mapping.dataset(config, project).map(drop))?;
        export.cloud_storage_config.iter().try_for_each(|config| mapping.bucket(config, project).map(drop))?;
        Ok(Status { is_new, ..Status::default() })
    }

    fn findings(&self) -> Vec<Findings> {
        self.findings.lock().values().cloned().collect()
    }
}

impl Job<'_> {
    /// Tests the destination without leaving anything in it.
    async fn check(self, history: &mut History, is_new: bool) -> Result<(), Fault> {
        let check = async {
            match self.export {
                Export { bigquery_config: Some(config), .. } => rows::check(self, config, history, is_new).await,
                Export { cloud_storage_config: Some(config), .. } => files::check(self, config).await,
                _ => Ok(()),
            }
        };
        self.within(CHECK_TIMEOUT, check).await
    }

    async fn within<T>(self, limit: Duration, work: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
        let stopped = async {
            self.stop.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            done = work => done,
            () = tokio::time::sleep(limit) => Err(FaultKind::Unavailable.because(format!("no response within {limit:?}"))),
            () = stopped => Err(FaultKind::Unavailable.because("the worker stopped")),
        }
    }

    async fn find_schema(self, messages: &[Leased]) -> Result<SchemaLookup, Fault> {
        let found = self.schemas.of_subscription(self.subscription, messages).await;
        found.map_err(|error| FaultKind::Unavailable.because(format!("cannot read the topic's schema: {error}")))
    }

    async fn topic_schema(self, is_used: bool, messages: &[Leased]) -> Result<Option<TopicSchema>, Fault> {
        if !is_used {
            return Ok(None);
        }
        let problem = match self.find_schema(messages).await? {
            SchemaLookup::Found(schema) => return Ok(Some(schema)),
            SchemaLookup::Missing => "the topic has no schema",
            SchemaLookup::TopicDeleted => "the topic was deleted, and its messages name no schema that exists",
        };
        Err(FaultKind::SchemaMismatch.because(format!("use_topic_schema is set, but {problem}")))
    }

    /// Whether the broker confirms that a message is still leased. A seek ends every lease, so the message that was leased first
    /// stands for those after it.
    async fn is_leased(self, leased: &Leased) -> bool {
        let outcomes = self.broker.ack_order(&queue_ref(self.subscription), &[leased.token]).await;
        outcomes.is_ok_and(|outcomes| !outcomes.contains(&Outcome::Invalid))
    }

    /// Runs CPU-bound work on another thread.
    async fn encode<T: Send + 'static>(self, work: impl FnOnce() -> Result<T, Fault> + Send + 'static) -> Result<T, Fault> {
        run_encoder(self.pools, self.subscription.name.project(), work).await
    }
}

async fn run_encoder<T: Send + 'static>(
    pools: &Pools,
    project: &str,
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let permit = pools.export_encoders.account(&format!("projects/{project}")).acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    task.await.map_err(|error| FaultKind::Unavailable.because(error))?
}

struct Workers(Arc<Exports>);

impl Role for Workers {
    type Owner = Connector;

    const NAME: &'static str = "exports";
    const PLACEMENT: Placement = Placement::OneExportingNode;

    async fn select(&self, connector: &Connector, _: Kind, records: Vec<Record>) -> Vec<String> {
        let is_exported = |stored: Stored| !stored.export.is_none() && sink::serves(connector.config(), &stored.subscription);
        records.into_iter().filter(|found| record::decode(found).is_ok_and(is_exported)).map(|found| found.name).collect()
    }

    #[tracing::instrument(name = "export", skip_all, fields(subscription = %name))]
    async fn work(self: Arc<Self>, connector: Arc<Connector>, name: String, stop: CancellationToken) {
        // Each returns at once unless the subscription is of its kind.
        connector
            .delivery
            .drive_serially(&name, stop.clone(), |state| Some(Exporter::<true>::new(&self.0, &connector, state, &stop)))
            .await;
        connector
            .delivery
            .drive_serially(&name, stop.clone(), |state| Some(Exporter::<false>::new(&self.0, &connector, state, &stop)))
            .await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn one_project_cannot_occupy_every_encoder() {
        let pools = Pools::default();
        let gate = Arc::new(Semaphore::new(0));
        let stuck = || {
            let gate = gate.clone();
            run_encoder(&pools, "busy", move || Ok(futures::executor::block_on(gate.acquire()).is_ok()))
        };
        let other = async {
            let done = tokio::time::timeout(Duration::from_secs(60), run_encoder(&pools, "other", || Ok(()))).await;
            gate.close();
            done
        };
        let (_, done) = futures::future::join(futures::future::join_all((0..8).map(|_| stuck())), other).await;
        assert_eq!(done, Ok(Ok(())));
    }
}
