//! What an operator runs: a load balancer, nodes under a memory limit, a broker and the destinations of exports.

pub mod age;
pub mod balancer;
pub mod cores;
pub mod network;
pub mod process;
pub mod relay;
mod security;
pub mod store;

use std::{
    fs,
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use landline::api::proto::pubsub::ListTopicsRequest;
use serde_json::json;
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use self::{
    balancer::{Balancer, BalancerKind, Upstream},
    network::{Network, hub},
    relay::Relay,
    security::Security,
    store::{Store, StoreKind},
};
use super::rule::{Breach, Rule};
use crate::fixture::{
    Api, Transport,
    encryption::{KEY, Keys},
    eventually,
    node::{Node, NodeSpec},
    ports::{self, Host},
    postgres::Postgres,
};

/// The smallest limit that the manual allows.
const MEMORY_LIMIT_MIB: u64 = 256;
const START_DEADLINE: Duration = Duration::from_secs(120);
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);
/// In node scope. The manual says 60, which only the C# library needs. Recovery takes that much longer.
const NGINX_STREAM_SECONDS: u64 = 20;
/// Set by a header in deploy/balancers/traefik.yaml.
const TRAEFIK_STREAM_SECONDS: u64 = 60;
/// Every request is counted against these, but the load stays below them.
const QUOTAS: [(&str, u64); 5] = [
    ("LIMIT_REQUESTS_PER_SECOND", 100_000),
    ("LIMIT_PUBLISH_BYTES_PER_SECOND", 1 << 30),
    ("LIMIT_TOPICS", 10_000),
    ("LIMIT_SUBSCRIPTIONS", 10_000),
    ("LIMIT_BACKLOG_BYTES", 16 << 30),
];

#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub store: StoreKind,
    pub balancer: BalancerKind,
    /// `EXACTLY_ONCE_SCOPE=node`
    pub node_scope: bool,
    /// TLS and `AUTH=enforce`. Only HAProxy's shipped file passes TLS.
    pub secured: bool,
    /// A default key encrypts every topic.
    pub encrypted: bool,
}

impl Layout {
    /// What the manual asks for behind this load balancer. All other settings have their defaults.
    fn settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![("MEMORY_LIMIT_BYTES", format!("{MEMORY_LIMIT_MIB}MiB")), ("UNDO_WINDOW", "10m".into())];
        settings.extend(QUOTAS.map(|(name, limit)| (name, limit.to_string())));
        if !self.secured {
            settings.push(("AUTH", "off".into()));
        }
        if self.balancer == BalancerKind::Traefik {
            settings.push(("DRAIN_DELAY_SECONDS", "3".into()));
        }
        if self.node_scope {
            settings.push(("EXACTLY_ONCE_SCOPE", "node".into()));
        }
        if self.node_scope && self.balancer == BalancerKind::Nginx {
            settings.push(("STREAM_CLOSE_SECONDS", NGINX_STREAM_SECONDS.to_string()));
        }
        settings
    }

    /// How long a stream can stay on one node while its client's other requests go to a node that rejects its ack IDs. A library
    /// discards the exactly-once messages that it receives meanwhile. This is a stream's lifetime plus 10%.
    pub fn misrouted_for(&self) -> Duration {
        let seconds = match self.balancer {
            BalancerKind::Traefik if self.node_scope => TRAEFIK_STREAM_SECONDS,
            BalancerKind::Nginx if self.node_scope => NGINX_STREAM_SECONDS,
            _ => 0,
        };
        Duration::from_secs(seconds).mul_f64(1.1)
    }
}

/// Where a node runs, and how to reach it without the load balancer.
pub struct Machine {
    pub host: Host,
    pub link: Relay,
    admin: SocketAddr,
}

impl Machine {
    pub fn is_ready(&self) -> bool {
        self.admin_page("/readyz", READINESS_TIMEOUT).is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    }

    /// The whole response, with its status line and headers.
    pub fn admin_page(&self, path: &str, timeout: Duration) -> io::Result<String> {
        let mut socket = TcpStream::connect_timeout(&self.admin, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").as_bytes())?;

        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        Ok(response)
    }
}

/// The fields are dropped in order, so that nothing outlives what it depends on.
pub struct Installation {
    pub layout: Layout,
    /// The links from clients to the load balancer.
    pub entrances: Vec<Relay>,
    pub balancer: Balancer,
    pub nodes: Vec<Node>,
    /// In the order of the nodes.
    pub machines: Vec<Machine>,
    pub store: Store,
    /// Has the table `exported`, of the dataset `matrix.sales`.
    pub warehouse: Postgres,
    /// The directory of the bucket `archive`.
    pub bucket: PathBuf,
    pub security: Option<Security>,
    pub network: Network,
    pub directory: TempDir,
}

impl Installation {
    pub async fn start(layout: Layout) -> Self {
        let directory = tempfile::Builder::new().prefix("landline-matrix-").tempdir().unwrap();
        let mut network = Network::create();
        let store = Store::start(layout.store, &mut network, directory.path());
        let port = ports::reserve();
        let security = layout.secured.then(|| Security::create(directory.path(), port));

        let warehouse = Postgres::start_on(hub(), "");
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

        let password = directory.path().join("password");
        fs::write(&password, "correct horse battery").unwrap();

        let mut nodes = Vec::new();
        let mut upstreams = Vec::new();
        let mut machines = Vec::new();
        for number in 0..layout.store.nodes() {
            let host = network.add_machine();
            let admin = SocketAddr::from((host.ip, ports::reserve()));
            let mut settings = layout.settings();
            settings.extend(security.iter().flat_map(|security| security.node_settings.clone()));
            settings.extend([
                ("BROKER_URL", store.url()),
                ("BIND", host.ip.to_string()),
                ("PORT", ports::reserve().to_string()),
                ("ADMIN_ADDRESS", admin.to_string()),
                ("ADMIN_PASSWORD_FILE", password.display().to_string()),
                ("EXPORTS_FILE", exports.display().to_string()),
            ]);
            if layout.encrypted {
                write_keys(directory.path(), number, 1);
                settings.push(("ENCRYPTION_KEYS_FILE", key_file(directory.path(), number).display().to_string()));
            }
            let env = settings.into_iter().map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).collect();
            let log = directory.path().join(format!("node-{number}.log"));
            let node = Node::start(NodeSpec { wrapper: host.wrapper(), env, log }).unwrap();
            let link = Relay::start(hub().ip, node.address, security.as_ref().map(|security| security.connector.clone())).await;
            wait_until_served(link.address).await;
            machines.push(Machine { host, link, admin });
            upstreams.push(Upstream { api: node.address, admin });
            nodes.push(node);
        }
        let balancer = Balancer::start(layout.balancer, layout.node_scope, port, &upstreams, directory.path());
        let entrances = Vec::new();
        let site = Self { layout, entrances, balancer, nodes, machines, store, warehouse, bucket, security, network, directory };
        wait_until_served(site.link_to(site.balancer.address).await.address).await;
        site
    }

    fn tls(&self) -> Option<TlsConnector> {
        self.security.as_ref().map(|security| security.connector.clone())
    }

    /// A link to a node or the load balancer that no fault cuts.
    pub async fn link_to(&self, address: SocketAddr) -> Relay {
        Relay::start(Ipv4Addr::UNSPECIFIED, address, self.tls()).await
    }

    /// Adds a link to the load balancer, which sees its user as a new client machine.
    pub async fn new_entrance(&mut self) -> &Relay {
        self.new_entrance_with(self.tls()).await
    }

    /// Without `tls`, the link's user must bring its own TLS and credentials, if the installation requires them.
    pub async fn new_entrance_with(&mut self, tls: Option<TlsConnector>) -> &Relay {
        let source = Ipv4Addr::new(127, 0, 0, 2 + self.entrances.len() as u8);
        self.entrances.push(Relay::start(source, self.balancer.address, tls).await);
        &self.entrances[self.entrances.len() - 1]
    }

    /// A client of one node, which bypasses the load balancer.
    pub async fn node_client(&self, project: &str, node: usize) -> Api {
        Api::connect(&[self.machines[node].link.address], project.to_owned(), Transport::Grpc).await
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

/// Each node has its own, as the volume of a Secret is updated for each pod in its own time.
pub fn key_file(directory: &Path, node: usize) -> PathBuf {
    directory.join(format!("encryption-keys-{node}.json"))
}

pub fn write_keys(directory: &Path, node: usize, versions: u32) {
    Keys::default().with(KEY, versions, &[]).by_default(KEY).write(&key_file(directory, node));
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
