//! Two endpoints and the commands that move a project between them.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::LONG;
use crate::fixture::{Api, Backend, Fixture, Received, Transport, eventually, node::binary, rest};

pub const ORDERS: &str = "projects/shop/topics/orders";

/// A process with its output in files. Dropping it kills it.
pub struct Process {
    child: Child,
    files: [PathBuf; 2],
}

impl Process {
    pub fn spawn(command: &mut Command, directory: &Path) -> Self {
        let id: u64 = rand::random();
        let files = ["out", "err"].map(|kind| directory.join(format!("{id}.{kind}")));
        let [out, err] = files.each_ref().map(|path| File::create(path).unwrap());
        Self { child: command.current_dir(directory).stdout(out).stderr(err).spawn().unwrap(), files }
    }

    pub fn stdout(&self) -> String {
        fs::read_to_string(&self.files[0]).unwrap_or_default()
    }

    pub fn output(&self) -> String {
        self.stdout() + &fs::read_to_string(&self.files[1]).unwrap_or_default()
    }

    pub async fn prints(&self, text: &str) {
        eventually(text, LONG, async || self.output().contains(text)).await;
    }

    pub fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
    }

    /// Checks the exit code and a part of the output.
    pub async fn exits(mut self, code: i32, text: &str) -> Self {
        eventually("the command exits", LONG, async || self.child.try_wait().unwrap().is_some()).await;
        assert_eq!(self.child.wait().unwrap().code(), Some(code));
        assert!(self.output().contains(text), "expected {text:?}");
        self
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- process output:\n{}", self.output());
        }
    }
}

pub fn landline(line: &str) -> Command {
    let mut command = Command::new(binary());
    command.args(line.split_whitespace());
    command
}

/// A migration of the project `shop`.
pub struct Migration {
    pub old: Api,
    pub new: Api,
    pub directory: TempDir,
}

impl Migration {
    /// Starts a source and a destination.
    pub async fn start(from: Backend, to: Backend) -> (Self, [Fixture; 2]) {
        let servers = [Fixture::start(from).await, Fixture::start(to).await];
        (Self::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await, servers)
    }

    pub async fn between(from: SocketAddr, to: SocketAddr) -> Self {
        let api = async |address| Api::connect(&[address], "shop".into(), Transport::Grpc).await;
        Self { old: api(from).await, new: api(to).await, directory: tempfile::tempdir().unwrap() }
    }

    pub fn run(&self, line: &str) -> Process {
        Process::spawn(&mut landline(line), self.directory.path())
    }

    /// Runs a command with `--from` and `--to`.
    pub fn across(&self, line: &str) -> Process {
        self.run(&format!("{line} --from {} --to {}", self.old.address(), self.new.address()))
    }

    pub async fn apply(&self, side: &Api, resources: &Value) -> String {
        fs::write(self.directory.path().join("resources.json"), resources.to_string()).unwrap();
        self.run(&format!("apply -f resources.json --endpoint {}", side.address())).exits(0, "applied: ").await.output()
    }

    /// Creates resources at the source and imports them. Returns the output of `import`.
    pub async fn import(&self, resources: &Value) -> String {
        self.apply(&self.old, resources).await;
        let import = self.run(&format!("import --from {} --project shop --standby", self.old.address())).exits(0, "").await;
        self.apply(&self.new, &serde_json::from_str(&import.stdout()).unwrap()).await;
        import.output()
    }

    pub async fn mirror(&self, options: &str) -> Process {
        let mirror = self.across(&format!("mirror --project shop --ack-deadline-seconds 10 --report-seconds 1 {options}"));
        mirror.prints("subscribed to").await;
        mirror
    }

    pub async fn cut_over(&self, arguments: &str) {
        let active = if arguments.contains("--reverse") { "source is active" } else { "destination is active" };
        self.across(&format!("cutover shop/{arguments}")).exits(0, active).await;
    }
}

/// A subscription of the topic `orders`.
pub fn subscription(id: &str, mut fields: Value) -> Value {
    fields["name"] = format!("projects/shop/subscriptions/{id}").into();
    fields["topic"] = ORDERS.into();
    fields
}

/// One transform that runs these statements on `message`.
pub fn transform(statements: &str) -> Value {
    json!([{"javascriptUdf": {"functionName": "f", "code": format!("function f(message) {{ {statements}; return message; }}")}}])
}

/// The project's topics, subscriptions and snapshots.
pub async fn inventory(side: &Api) -> String {
    let mut all = String::new();
    for collection in ["topics", "subscriptions", "snapshots"] {
        all += &rest::get(side.address(), &format!("/v1/projects/shop/{collection}")).await.success().to_string();
    }
    all
}

/// Receives and acknowledges messages up to the one with this text, which is not returned.
pub async fn until(side: &Api, id: &str, last: &str) -> Vec<Received> {
    let mut all = Vec::new();
    loop {
        let received = side.take(&side.subscription(id)).await;
        if received.text() == last {
            return all;
        }
        all.push(received);
    }
}
