//! Machines in network namespaces, joined by a bridge, and packet filters between them.
//!
//! tests/support/steps/crash starts each test in an empty network namespace. That one holds the bridge, the load balancer, the
//! clients and the destinations. Where namespaces are not permitted, every machine is the loopback interface and no packets can
//! be filtered.

use std::{
    io::Read,
    net::Ipv4Addr,
    process::{Child, Command, Stdio},
};

use crate::fixture::ports::Host;

pub fn has_namespaces() -> bool {
    std::env::var_os("LANDLINE_CRASH_IN_NAMESPACE").is_some()
}

/// The test's own machine, as the others reach it.
pub fn hub() -> Host {
    if has_namespaces() { Host { ip: Ipv4Addr::new(10, 77, 0, 1), namespace: None } } else { Host::LOCAL }
}

pub fn shell(host: Host, script: &str) {
    let output = host.command("sh").args(["-ec", script]).output().expect("sh");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

pub struct Network {
    /// Each keeps a namespace alive until its standard input closes.
    holders: Vec<Child>,
    interfaces: Vec<String>,
    pub machines: Vec<Host>,
}

impl Network {
    pub fn create() -> Self {
        let mut interfaces = Vec::new();
        if has_namespaces() {
            // Without a fixed address, a bridge takes that of one of its ports, and changes it when ports are added.
            shell(hub(), "ip link set lo up; ip link add name hub address 02:00:00:00:00:01 up type bridge");
            shell(hub(), &format!("ip address add {}/24 dev hub", hub().ip));
            interfaces.push("hub".to_owned());
        }
        Self { holders: Vec::new(), interfaces, machines: Vec::new() }
    }

    pub fn add_machine(&mut self) -> Host {
        if !has_namespaces() {
            return Host::LOCAL;
        }
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = command.spawn().expect("unshare");
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("a new network namespace");
        let id = holder.id();
        self.holders.push(holder);

        let number = 10 + self.machines.len() as u8;
        let host = Host { ip: Ipv4Addr::new(10, 77, 0, number), namespace: Some(id) };
        let port = format!("port{number}");
        shell(hub(), &format!("ip link add name {port} type veth peer name eth0 netns {id}; ip link set {port} master hub up"));
        shell(host, &format!("ip link set lo up; ip address add {}/24 dev eth0; ip link set eth0 up", host.ip));
        self.interfaces.push(port);
        self.machines.push(host);
        host
    }

    /// Separates some machines from the others. The hub still reaches both sides.
    pub fn isolate(&self, inside: &[Host]) -> Vec<Filter> {
        let outside: Vec<_> = self.machines.iter().copied().filter(|host| !inside.contains(host)).collect();
        between(inside, &outside, DROP)
    }

    /// Separates a machine from everything, including the hub.
    pub fn unplug(&self, host: Host) -> Vec<Filter> {
        self.isolate(&[host]).into_iter().chain(between(&[host], &[hub()], DROP)).collect()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for interface in &self.interfaces {
            let _ = Command::new("ip").args(["link", "delete", interface]).output();
        }
        for holder in &mut self.holders {
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}

pub const DROP: &str = "drop";
pub const RESET: &str = "tcp flags & rst == 0 reject with tcp reset";

/// Applies an nftables statement to the packets between two groups of machines.
pub fn between(these: &[Host], those: &[Host], action: &str) -> Vec<Filter> {
    let inbound = these.iter().map(|&host| Filter::new(those, host, action));
    inbound.chain(those.iter().map(|&host| Filter::new(these, host, action))).collect()
}

/// An nftables table that exists until this is dropped. It is on the receiving machine, so that the sender gets no local error.
pub struct Filter {
    host: Host,
    table: String,
}

impl Filter {
    pub fn new(from: &[Host], to: Host, action: &str) -> Self {
        let sources: Vec<_> = from.iter().map(|host| host.ip.to_string()).collect();
        Self::install(to, "", &format!("ip saddr {{ {} }} {action}", sources.join(", ")))
    }

    /// Passes each connection's packets up to and including its first of full size, which normally starts a longer message.
    pub fn after_full_packet(from: Host, to: Host) -> Self {
        let source = format!("ip saddr {}", from.ip);
        let rules = format!("{source} tcp sport @silent drop; {source} ip length 1500 add @silent {{ tcp sport }}");
        Self::install(to, "set silent { type inet_service; flags dynamic; };", &rules)
    }

    fn install(host: Host, sets: &str, rules: &str) -> Self {
        assert!(has_namespaces(), "packet filters need the network namespace that tests/support/steps/crash creates");
        let table = format!("fault{}", rand::random::<u32>());
        shell(
            host,
            &format!("nft 'table ip {table} {{ {sets} chain rules {{ type filter hook input priority 0; {rules}; }}; }}'"),
        );
        Self { host, table }
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            shell(self.host, &format!("nft delete table ip {}", self.table));
        }
    }
}
