//! A load balancer that runs its file from deploy/balancers, with only the addresses and paths replaced.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::process::{Frozen, signal};
use crate::fixture::ports;

const START_DEADLINE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalancerKind {
    Haproxy,
    Nginx,
    Traefik,
}

impl BalancerKind {
    pub const ALL: [Self; 3] = [Self::Haproxy, Self::Nginx, Self::Traefik];

    pub fn program(self) -> &'static str {
        match self {
            Self::Haproxy => "haproxy",
            Self::Nginx => "nginx",
            Self::Traefik => "traefik",
        }
    }

    /// The files for nginx and Traefik are always sticky.
    fn file(self, is_sticky: bool) -> &'static str {
        match self {
            Self::Haproxy if is_sticky => "haproxy-sticky.cfg",
            Self::Haproxy => "haproxy.cfg",
            Self::Nginx => "nginx.conf",
            Self::Traefik => "traefik.yaml",
        }
    }
}

/// The addresses of a node.
pub struct Upstream {
    pub api: SocketAddr,
    pub admin: SocketAddr,
}

pub struct Balancer {
    kind: BalancerKind,
    file: &'static str,
    pub address: SocketAddr,
    directory: PathBuf,
    /// The last one accepts connections. The others are HAProxy processes from before a reload.
    processes: Vec<Child>,
}

impl Balancer {
    pub fn start(kind: BalancerKind, is_sticky: bool, port: u16, nodes: &[Upstream], directory: &Path) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let file = kind.file(is_sticky);
        let mut balancer = Self { kind, file, address, directory: directory.to_owned(), processes: Vec::new() };
        fs::write(balancer.config(), balancer.adapted_file(nodes)).unwrap();
        balancer.launch();
        balancer
    }

    fn config(&self) -> PathBuf {
        self.directory.join(self.file)
    }

    fn adapted_file(&self, nodes: &[Upstream]) -> String {
        let mut text = fs::read_to_string(Path::new("deploy/balancers").join(self.file)).unwrap();
        if nodes.len() == 1 {
            text = text.split_inclusive('\n').filter(|line| !line.contains("node-b:8085")).collect();
        }
        let mut replace = |from: &str, to: String| {
            assert!(text.contains(from), "{} lacks {from}", self.file);
            text = text.replace(from, &to);
        };
        for (name, node) in ["node-a:8085", "node-b:8085"].into_iter().zip(nodes) {
            let check = if self.kind == BalancerKind::Haproxy { format!(" port {}", node.admin.port()) } else { String::new() };
            replace(name, format!("{}{check}", node.api));
        }
        match self.kind {
            BalancerKind::Haproxy => replace("bind :8085", format!("bind {}", self.address)),
            BalancerKind::Nginx => {
                replace("listen 8085", format!("listen {}", self.address));
                replace("listen 8086", format!("listen 127.0.0.1:{}", ports::reserve()));
                let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};"));
                replace("\nhttp {", format!("\nhttp {{ {}", paths.concat()));
            }
            BalancerKind::Traefik => {
                replace("\":8085\"", self.address.to_string());
                replace("127.0.0.1:8084", format!("127.0.0.1:{}", ports::reserve()));
                replace("/etc/traefik/traefik.yaml", self.config().display().to_string());
            }
        }
        text
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.kind.program());
        match self.kind {
            BalancerKind::Haproxy => command.args(["-db", "-n", "2000", "-f"]),
            BalancerKind::Nginx => {
                command.args(["-e", "stderr", "-g", "daemon off; pid nginx.pid;", "-p"]).arg(&self.directory).arg("-c")
            }
            BalancerKind::Traefik => command.arg("--configFile"),
        };
        let log = File::options().create(true).append(true).open(self.log()).unwrap();
        command.arg(self.config()).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command
    }

    fn log(&self) -> PathBuf {
        self.directory.join("balancer.log")
    }

    pub fn launch(&mut self) {
        let mut process = self.command().spawn().unwrap_or_else(|error| panic!("{}: {error}", self.kind.program()));
        let deadline = Instant::now() + START_DEADLINE;
        while TcpStream::connect(self.address).is_err() && process.try_wait().unwrap().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        self.processes.push(process);
        assert!(TcpStream::connect(self.address).is_ok(), "{} did not start", self.kind.program());
    }

    pub fn id(&self) -> u32 {
        self.processes.last().expect("a running load balancer").id()
    }

    pub fn kill(&mut self) {
        for mut process in self.processes.drain(..) {
            Frozen::new(process.id()).kill();
            let _ = process.wait();
        }
    }

    /// Stops it as a service manager does.
    pub fn terminate(&mut self) {
        for mut process in self.processes.drain(..) {
            signal(process.id(), Signal::TERM);
            process.wait().unwrap();
        }
    }

    /// Makes it load its configuration again.
    pub fn reload(&mut self) {
        match self.kind {
            BalancerKind::Haproxy => {
                let successor = self.command().args(["-sf", &self.id().to_string()]).spawn();
                self.processes.push(successor.unwrap());
            }
            BalancerKind::Nginx => signal(self.id(), Signal::HUP),
            BalancerKind::Traefik => {
                // Traefik ignores a file that has not changed.
                let text = fs::read_to_string(self.config()).unwrap();
                let changed = text.replace("PathPrefix(`/`)", "PathPrefix(`/`) || Path(`/`)");
                fs::write(self.config(), changed).unwrap();
                signal(self.id(), Signal::HUP);
            }
        }
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.log()).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- log of {}:\n{}", self.kind.program(), lines[lines.len().saturating_sub(20)..].join("\n"));
        }
    }
}
