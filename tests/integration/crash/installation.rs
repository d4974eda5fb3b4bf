//! What an operator runs: a load balancer, nodes under a memory limit, a broker and the destinations of exports.

pub mod balancer;
pub mod cores;
pub mod process;
pub mod relay;
pub mod store;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use landline::api::proto::pubsub::ListTopicsRequest;
use serde_json::json;
use tempfile::TempDir;

use self::{
    balancer::{Balancer, BalancerKind, Upstream},
    relay::Relay,
    store::{Store, StoreKind},
};
use super::rule::{Breach, Rule};
use crate::fixture::{
    Api, Transport, eventually,
    node::{Node, NodeSpec},
    ports,
    postgres::Postgres,
};

/// The smallest limit that the manual allows.
const MEMORY_LIMIT_MIB: u64 = 256;
const START_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub store: StoreKind,
    pub balancer: BalancerKind,
    /// `EXACTLY_ONCE_SCOPE=node`
    pub node_scope: bool,
}

impl Layout {
    /// What the manual asks for behind this load balancer. All other settings have their defaults.
    fn settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![("MEMORY_LIMIT_BYTES", format!("{MEMORY_LIMIT_MIB}MiB"))];
        if self.balancer == BalancerKind::Traefik {
            settings.push(("DRAIN_DELAY_SECONDS", "3".into()));
        }
        if self.node_scope {
            settings.push(("EXACTLY_ONCE_SCOPE", "node".into()));
        }
        if self.node_scope && self.balancer == BalancerKind::Nginx {
            settings.push(("STREAM_CLOSE_SECONDS", "20".into()));
        }
        settings
    }
}

/// The fields are dropped in order, so that nothing outlives what it depends on.
pub struct Installation {
    pub layout: Layout,
    /// The links from clients to the load balancer.
    pub entrances: Vec<Relay>,
    pub balancer: Balancer,
    pub nodes: Vec<Node>,
    /// The links from the second node to the broker, if the broker's addresses are fixed.
    pub broker_links: Vec<Relay>,
    pub store: Store,
    /// Has the table `exported`, of the dataset `matrix.sales`.
    pub warehouse: Postgres,
    /// The directory of the bucket `archive`.
    pub bucket: PathBuf,
    pub directory: TempDir,
}

impl Installation {
    pub async fn start(layout: Layout) -> Self {
        let directory = tempfile::Builder::new().prefix("landline-matrix-").tempdir().unwrap();
        let store = Store::start(layout.store, directory.path());
        let mut broker_links = Vec::new();
        for port in store.ports() {
            broker_links.push(Relay::start(Ipv4Addr::LOCALHOST, (Ipv4Addr::LOCALHOST, port).into()).await);
        }
        let relayed_ports: Vec<_> = broker_links.iter().map(|link| link.address.port()).collect();

        let warehouse = Postgres::start("");
        warehouse.sql(
            "CREATE TABLE exported (position bigserial, data text); GRANT ALL ON exported, exported_position_seq TO landline",
        );
        let bucket = directory.path().join("bucket");
        fs::create_dir(&bucket).unwrap();
        let exports = directory.path().join("exports.json");
        let mapping = json!({
            "buckets": {"archive": {"url": format!("file://{}", bucket.display()), "projects": ["*"]}},
            "datasets": {"matrix.sales": {"url": warehouse.url(), "projects": ["*"]}},
        });
        fs::write(&exports, mapping.to_string()).unwrap();

        let mut nodes = Vec::new();
        let mut upstreams = Vec::new();
        for (number, broker_ports) in [store.ports(), relayed_ports].iter().enumerate().take(layout.store.nodes()) {
            let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, ports::reserve()));
            let mut settings = layout.settings();
            settings.extend([
                ("BROKER_URL", store.url(broker_ports)),
                ("PORT", ports::reserve().to_string()),
                ("ADMIN_ADDRESS", admin.to_string()),
                ("EXPORTS_FILE", exports.display().to_string()),
            ]);
            let env = settings.into_iter().map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).collect();
            let log = directory.path().join(format!("node-{number}.log"));
            let node = Node::start(NodeSpec { wrapper: Vec::new(), env, log }).unwrap();
            wait_until_served(node.address).await;
            upstreams.push(Upstream { api: node.address, admin });
            nodes.push(node);
        }
        let balancer = Balancer::start(layout.balancer, &upstreams, directory.path());
        wait_until_served(balancer.address).await;
        Self { layout, entrances: Vec::new(), balancer, nodes, broker_links, store, warehouse, bucket, directory }
    }

    /// Adds a link to the load balancer, which sees its user as a new client machine.
    pub async fn new_entrance(&mut self) -> &Relay {
        let source = Ipv4Addr::new(127, 0, 0, 2 + self.entrances.len() as u8);
        self.entrances.push(Relay::start(source, self.balancer.address).await);
        &self.entrances[self.entrances.len() - 1]
    }

    /// A client that uses each of `machines` new entrances in turn.
    pub async fn client(&mut self, project: &str, machines: usize) -> Api {
        let mut addresses = Vec::new();
        for _ in 0..machines {
            addresses.push(self.new_entrance().await.address);
        }
        Api::connect(&addresses, project.to_owned(), Transport::Grpc).await
    }

    /// The most memory that a running node has used since the last call, in MiB.
    pub fn take_peak_memory(&self) -> u64 {
        self.nodes.iter().filter_map(|node| take_peak_memory(node.id())).max().unwrap_or(0)
    }
}

pub fn check_memory(peak_mib: u64) -> Option<Breach> {
    (peak_mib * 5 > MEMORY_LIMIT_MIB * 4)
        .then(|| Rule::Memory.breach(format!("a node used {peak_mib} of {MEMORY_LIMIT_MIB} MiB")))
}

/// Pages of the program's file do not count, because the kernel evicts them at a container's limit.
fn take_peak_memory(id: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
    let kib =
        |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok());
    let peak = kib("VmHWM:")?.saturating_sub(kib("RssFile:")?);
    // Resets VmHWM.
    let _ = fs::write(format!("/proc/{id}/clear_refs"), "5");
    Some(peak / 1024)
}

pub async fn wait_until_served(address: SocketAddr) {
    let api = Api::connect(&[address], "probe".into(), Transport::Grpc).await;
    let list = ListTopicsRequest { project: api.parent(), ..Default::default() };
    eventually(&format!("{address} serves requests"), START_DEADLINE, async || {
        tokio::time::timeout(START_DEADLINE, api.call(list.clone())).await.is_ok_and(|result| result.is_ok())
    })
    .await;
}
