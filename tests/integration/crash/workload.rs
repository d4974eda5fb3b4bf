//! The topics of an installation and all of their clients.

pub mod bystander;
pub mod catalog;
pub mod endpoint;
mod exports;
mod library;
pub mod quiet;
pub mod replay;
mod resident;
pub mod script;
mod spanning;
mod staged;
pub mod worker;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use landline::api::proto::pubsub::{BigQueryConfig, CloudStorageConfig, PushConfig, Subscription, UpdateSubscriptionRequest};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use self::{
    bystander::Bystander, catalog::Catalog, endpoint::Endpoint, library::Library, quiet::Quiet, replay::Replay,
    resident::Resident, spanning::Spanning, staged::Staged, worker::Worker,
};
use super::{
    audit::Audit,
    installation::{Installation, age, store::StoreKind},
    load::{DUE, Load, Pace, Plan, Rules, SUBSCRIPTIONS, Target, next_number},
    retries::Retries,
};
use crate::fixture::{Api, mask};

const PROJECT: &str = "matrix";
/// The smallest size at which an export closes a file.
const FILE_BYTES: usize = 1000;
const PAUSED: &str = "landline-paused";
const POLL: Duration = Duration::from_millis(100);
/// How often a subscription that is awaited gets another message, in addition to those of the load.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub struct Size {
    /// Of Google's client libraries, as tests/clients/run names them.
    pub languages: Vec<&'static str>,
    /// Topics with one plain subscription, in addition to the others.
    pub plain_topics: usize,
    pub pace: Pace,
}

/// A topic under audit. Each kind of external consumer has its own, so that one's backlog does not stop the others' publishers.
pub struct Lane {
    pub name: String,
    pub api: Arc<Api>,
    pub target: Arc<Target>,
    pub audit: Arc<Audit>,
}

impl Lane {
    async fn create(api: Api, plan: Plan<'_>, audit: Arc<Audit>) -> Self {
        let target = Arc::new(Target::planned(&api, &plan).await);
        Self { name: plan.topic.to_owned(), api: Arc::new(api), target, audit }
    }

    /// Returns the subscriptions that have not acknowledged a message numbered `first` or higher within `bound`.
    pub async fn wait_until_served(&self, first: u64, bound: Duration) -> Vec<&'static str> {
        let probes = async {
            loop {
                let is_confirmed = self.target.publish(&self.api, &self.audit, &[String::new()]).await;
                sleep(if is_confirmed { PROBE_INTERVAL } else { POLL * 5 }).await;
            }
        };
        let deadline = Instant::now() + bound;
        let served = async {
            while !self.audit.unserved(first).is_empty() && Instant::now() < deadline {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = probes => {}
            () = served => {}
        }
        self.audit.unserved(first)
    }

    /// A topic with one ordered subscription of the same ID, which delivers by itself.
    async fn external(api: Api, id: &'static str, audit: &Arc<Audit>, configure: &dyn Fn(&mut Subscription)) -> Self {
        let rules = [Rules::external(id)];
        Self::create(api, Plan { configure, payload_bytes: FILE_BYTES, ..Plan::new(id, &rules) }, audit.clone()).await
    }
}

/// Google's libraries ask for leases of this length, so a message that one lost returns only then.
pub const LIBRARY_LEASE: Duration = Duration::from_secs(60);
/// That of all other consumers, which the bounds include.
const ACK_DEADLINE: Duration = Duration::from_secs(10);

pub struct Workload {
    pub lanes: Vec<Lane>,
    /// Its subscription has consumers, but is paused until the end of the run.
    pub paused: Lane,
    pub libraries: Vec<Library>,
    pub endpoint: Endpoint,
    pub retries: Retries,
    pub catalog: Catalog,
    pub bystander: Bystander,
    pub quiet: Quiet,
    pub replays: Vec<Replay>,
    pub worker: Worker,
    pub spanning: Spanning,
    pub resident: Resident,
    /// Only on Redis.
    pub staged: Option<Staged>,
    /// For the resources that faults create. They are deleted after each round.
    pub scratch: Arc<Api>,
    _readers: [AbortOnDropHandle<()>; 2],
}

impl Workload {
    pub async fn start(site: &mut Installation, size: &Size) -> Self {
        let store = site.layout.store;
        if store.is_postgres() {
            age::advance_postgres(site.store.postgres());
        }

        let mut lanes = vec![orders(site).await];
        for number in 0..size.plain_topics {
            let id = format!("plain-{number}").leak();
            let rules = [Rules::plain(id)];
            let plan = Plan { is_spread: number % 2 == 0, ..Plan::new(id, &rules) };
            lanes.push(Lane::create(site.client(PROJECT, 1).await, plan, Arc::new(Audit::new(&rules))).await);
        }

        let rules = [Rules::delayed("delayed", false), Rules::delayed("delayed-ordered", true)];
        let capped =
            |subscription: &mut Subscription| _ = subscription.labels.insert("landline-max-outstanding".into(), "50".into());
        let plan = Plan { configure: &capped, ..Plan::new("delayed", &rules) };
        lanes.push(Lane::create(site.client(PROJECT, machines(site)).await, plan, Arc::new(Audit::new(&rules))).await);
        let rules = [Rules::delayed("paused", false)];
        let pause = |subscription: &mut Subscription| _ = subscription.labels.insert(PAUSED.into(), "true".into());
        let plan = Plan { configure: &pause, ..Plan::new("paused", &rules) };
        let paused = Lane::create(site.client(PROJECT, 1).await, plan, Arc::new(Audit::new(&rules))).await;
        paused.audit.set_paused(true);

        let [pushes, files, rows] = ["push", "files", "rows"].map(|id| Arc::new(Audit::new(&[Rules::external(id)])));
        let endpoint = Endpoint::start(pushes.clone());
        let push = |subscription: &mut Subscription| {
            subscription.push_config = Some(PushConfig { push_endpoint: endpoint.url(""), ..Default::default() });
        };
        lanes.push(Lane::external(site.client(PROJECT, 1).await, "push", &pushes, &push).await);
        lanes.push(Lane::external(site.client(PROJECT, 1).await, "files", &files, &export_files).await);
        lanes.push(Lane::external(site.client(PROJECT, 1).await, "rows", &rows, &export_rows).await);
        let readers = [
            tokio::spawn(exports::read_files(site.bucket.clone(), files)),
            tokio::spawn(exports::read_rows(site.warehouse.address(), rows)),
        ];

        let mut libraries = Vec::new();
        for &language in &size.languages {
            let subscriptions = ["ordered", "once"].map(|kind| &*format!("{language}-{kind}").leak());
            let rules = [Rules::external(subscriptions[0]), Rules::external_once(subscriptions[1])];
            let audit = Arc::new(Audit::new(&rules));
            let topic = format!("client-{language}");
            lanes.push(Lane::create(site.client(PROJECT, 1).await, Plan::new(&topic, &rules), audit.clone()).await);
            let entrance = site.entrances.len();
            let address = site.new_entrance_with(None).await.address;
            let credentials = site.security.as_ref().map(|security| security.library_env.clone());
            let log = site.directory.path().join(format!("{language}.log"));
            let mut library = Library { language, entrance, address, subscriptions, audit, credentials, log, running: None };
            library.launch();
            libraries.push(library);
        }

        // Such a store may fail over at any time on a busy machine, and that can end leases early.
        if site.layout.store.fails_over_by_itself() {
            lanes.iter().for_each(|lane| lane.audit.forgetting(true));
        }
        let machines = machines(site);
        let quiet = Quiet::create(site.client("quiet", machines).await, store.is_postgres()).await;
        let mut replays = vec![Replay::create(site.client("replay", machines).await).await];
        if store == StoreKind::Cluster {
            replays.push(Replay::create_spread(site.client("replay", machines).await).await);
        }

        let mut staged = None;
        if store.is_redis() {
            staged = Some(Staged::create(site.client("staged", machines).await).await);
            age::advance_redis(site.store.redis_servers());
        }

        Self {
            quiet,
            replays,
            spanning: Spanning::create(site.client("spanning", machines).await).await,
            worker: Worker::create(site.client("worker", machines).await).await,
            resident: Resident::start(site.client("resident", 1).await).await,
            staged,
            lanes,
            paused,
            libraries,
            endpoint,
            retries: Retries::start(&Arc::new(site.client(PROJECT, machines).await), size.pace.interval).await,
            catalog: Catalog::create(site.client("catalog", machines).await).await,
            bystander: Bystander::create(site.new_entrance().await.address).await,
            scratch: Arc::new(site.client("scratch", 1).await),
            _readers: readers.map(AbortOnDropHandle::new),
        }
    }

    pub fn all_lanes(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().chain([&self.paused])
    }

    /// Resumes the paused subscription, without telling its audit.
    pub async fn resume(&self) {
        let (api, labels) = (&self.paused.api, [("landline-deliver-at".into(), DUE.into())].into());
        let subscription = Some(Subscription { name: api.subscription("paused"), labels, ..Default::default() });
        let request = UpdateSubscriptionRequest { subscription, update_mask: Some(mask(&["labels"])) };
        catalog::until_done(api, request, tonic::Code::Ok).await;
    }

    pub fn lane(&self, name: &str) -> &Lane {
        self.lanes.iter().find(|lane| lane.name == name).expect("a topic of the workload")
    }

    pub fn library(&mut self, language: &str) -> &mut Library {
        self.libraries.iter_mut().find(|library| library.language == language).expect("a running client library")
    }

    /// Starts the publishers, and the consumers that are not external.
    pub fn start_loads(&self, pace: Pace) -> Vec<Load> {
        // A message of `orders` causes many deliveries, and the topic has several publishers.
        let pace_of = |lane: &Lane| if lane.name == "orders" { Pace { interval: pace.interval * 3, ..pace } } else { pace };
        self.all_lanes().map(|lane| Load::start(&lane.api, &lane.target, &lane.audit, pace_of(lane))).collect()
    }

    /// Publishes a few messages of one key to each topic, so that a fault meets messages in flight however light the load is.
    /// The libraries get none, because each message that they lose delays the end of the run by a minute.
    pub async fn publish_bursts(&self) {
        let keys = vec!["burst".to_owned(); 3];
        let lanes = self.lanes.iter().filter(|lane| !lane.name.starts_with("client-"));
        join_all(lanes.map(|lane| lane.target.publish(&lane.api, &lane.audit, &keys))).await;
    }

    /// Waits until every subscription, apart from those of some topics, has acknowledged a message that is published from now on.
    /// Returns those that have not within `bound`.
    pub async fn wait_until_served(&self, except: &[String], bound: Duration) -> Vec<&'static str> {
        let first = next_number();
        let bound_of = |lane: &Lane| if lane.name.starts_with("client-") { bound + LIBRARY_LEASE - ACK_DEADLINE } else { bound };
        let lanes = self.lanes.iter().filter(|lane| !except.contains(&lane.name));
        join_all(lanes.map(|lane| lane.wait_until_served(first, bound_of(lane)))).await.concat()
    }
}

/// Clients spread their requests over the nodes, unless acks must return to the node that delivered.
fn machines(site: &Installation) -> usize {
    if site.layout.node_scope { 1 } else { 4 }
}

async fn orders(site: &mut Installation) -> Lane {
    let mut rules = SUBSCRIPTIONS;
    if site.layout.node_scope {
        // If its node failed, nobody could end a lease of 600 seconds.
        rules.iter_mut().filter(|rules| rules.exactly_once).for_each(|rules| rules.holds = 0);
    }
    let machines = machines(site);
    Lane::create(site.client(PROJECT, machines).await, Plan::orders(&rules), Arc::new(Audit::new(&rules))).await
}

fn export_files(subscription: &mut Subscription) {
    let config = CloudStorageConfig { bucket: "archive".into(), max_bytes: FILE_BYTES as i64, ..Default::default() };
    subscription.cloud_storage_config = Some(config);
    // It must not be shorter than the longest time that a file stays open.
    subscription.ack_deadline_seconds = 0;
}

fn export_rows(subscription: &mut Subscription) {
    subscription.bigquery_config = Some(BigQueryConfig { table: "matrix.sales.exported".into(), ..Default::default() });
}
