//! Two endpoints and the commands that move a project between them.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use bytes::Bytes;
use futures::FutureExt;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use landline::api::proto::pubsub::{PublishRequest, PubsubMessage};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;

use crate::fixture::{
    Api, Backend, Fixture, Received, Transport, api::channel, eventually, node::binary, ports, rest, wait::SOON,
};

pub const ORDERS: &str = "projects/shop/topics/orders";

/// A process with its output in files. Dropping it kills it.
pub struct Process {
    child: Child,
    files: [PathBuf; 2],
}

impl Process {
    pub fn spawn(command: &mut Command, directory: &Path) -> Self {
        Self::spawn_with(command, directory, Stdio::from)
    }

    /// Every write to standard error fails, as it does once a terminal is closed.
    pub fn spawn_with_closed_stderr(command: &mut Command, directory: &Path) -> Self {
        Self::spawn_with(command, directory, |_| std::io::pipe().unwrap().1.into())
    }

    fn spawn_with(command: &mut Command, directory: &Path, stderr: fn(File) -> Stdio) -> Self {
        let id: u64 = rand::random();
        let files = ["out", "err"].map(|kind| directory.join(format!("{id}.{kind}")));
        let [out, err] = files.each_ref().map(|path| File::create(path).unwrap());
        Self { child: command.current_dir(directory).stdout(out).stderr(stderr(err)).spawn().unwrap(), files }
    }

    pub fn stdout(&self) -> String {
        fs::read_to_string(&self.files[0]).unwrap_or_default()
    }

    pub fn output(&self) -> String {
        self.stdout() + &fs::read_to_string(&self.files[1]).unwrap_or_default()
    }

    pub async fn prints(&self, text: &str) {
        eventually(text, SOON, async || self.output().contains(text)).await;
    }

    pub fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
    }

    pub fn hang_up(&self) {
        kill_process(Pid::from_child(&self.child), Signal::HUP).unwrap();
    }

    pub fn exit_code(&mut self) -> Option<i32> {
        self.child.try_wait().unwrap().map(|status| status.code().unwrap_or(-1))
    }

    /// Checks the exit code and a part of the output.
    pub async fn exits(mut self, code: i32, text: &str) -> Self {
        eventually("the command exits", SOON, async || self.child.try_wait().unwrap().is_some()).await;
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

pub async fn start_emulator(address: SocketAddr, options: &str, directory: &Path) -> Process {
    let line = format!("emulator --host-port {address} --set ADMIN_ADDRESS=127.0.0.1:0 {options}");
    let emulator = Process::spawn(&mut landline(&line), directory);
    eventually("the emulator listens", SOON, async || TcpStream::connect(address).is_ok()).await;
    emulator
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

    /// Starts `landline emulator` as the source, for its faults and its clock.
    pub async fn from_emulator(to: Backend) -> (Self, (Process, Fixture)) {
        let (destination, address) = (Fixture::start(to).await, SocketAddr::from(([127, 0, 0, 1], ports::reserve())));
        let emulator = start_emulator(address, "", destination.folder.path()).await;
        (Self::between(address, destination.nodes[0].address).await, (emulator, destination))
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
        Process::spawn(&mut self.command_across(line), self.directory.path())
    }

    pub fn command_across(&self, line: &str) -> Command {
        landline(&format!("{line} --from {} --to {}", self.old.address(), self.new.address()))
    }

    pub async fn apply(&self, side: &Api, resources: &Value) -> String {
        fs::write(self.directory.path().join("resources.json"), resources.to_string()).unwrap();
        self.run(&format!("apply -f resources.json --endpoint {}", side.address())).exits(0, "applied: ").await.output()
    }

    /// Creates resources at the source and imports them. Returns the output of `import`.
    pub async fn import(&self, resources: &Value) -> String {
        self.apply(&self.old, resources).await;
        self.import_again().await
    }

    pub async fn import_again(&self) -> String {
        let import = self.run(&format!("import --from {} --project shop --standby", self.old.address())).exits(0, "").await;
        self.apply(&self.new, &serde_json::from_str(&import.stdout()).unwrap()).await;
        import.output()
    }

    pub async fn mirror(&self, options: &str) -> Process {
        let mirror = self.across(&format!("mirror --project shop --ack-deadline-seconds 10 --report-seconds 1 {options}"));
        mirror.prints("subscribed to").await;
        mirror
    }

    pub fn finish(&self) -> Process {
        self.across("mirror --project shop --finish --quiet-seconds 1 --ack-deadline-seconds 10")
    }

    /// Whether a subscription pushes or exports at the source, and at the destination.
    pub async fn delivering(&self, id: &str) -> [bool; 2] {
        let is_delivering = async |side: &Api| {
            let found = side.get_subscription(&side.subscription(id)).await.unwrap();
            let pushes = found.push_config.is_some_and(|push| !push.push_endpoint.is_empty());
            pushes || found.bigquery_config.is_some() || found.cloud_storage_config.is_some()
        };
        [is_delivering(&self.old).await, is_delivering(&self.new).await]
    }

    pub async fn cut_over(&self, arguments: &str) {
        let active = if arguments.contains("--reverse") { "source is active" } else { "destination is active" };
        self.across(&format!("cutover shop/{arguments}")).exits(0, active).await;
    }
}

pub type Proxied = Result<http::Response<Body>, tonic::transport::Error>;

/// A gRPC proxy. `handle` is given each request, and a channel to the node.
pub async fn proxy<F>(
    node: SocketAddr,
    handle: impl Fn(http::Request<Incoming>, Channel) -> F + Clone + Send + 'static,
) -> SocketAddr
where
    F: Future<Output = Proxied> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let upstream = channel(node);
            let handle = handle.clone();
            let service = service_fn(move |request: http::Request<Incoming>| handle(request, upstream.clone()).boxed());
            tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service));
        }
    });
    address
}

/// A proxy that makes a node treat publishes as Google does: it ignores the mirror header and does not preserve their encoding.
pub async fn other_service(node: SocketAddr) -> SocketAddr {
    proxy(node, |request, upstream| async move {
        let (mut head, body) = request.into_parts();
        head.headers.remove("x-landline-mirror");
        let body = if head.uri.path().ends_with("/Publish") { reencoded(body).await } else { Body::new(body) };
        upstream.oneshot(http::Request::from_parts(head, body)).await
    })
    .await
}

/// The body of a gRPC call with one message.
pub fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0][..], &length, message].concat().into()
}

async fn reencoded(body: Incoming) -> Body {
    let frame = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    // The body is incomplete if its sender was killed.
    let Some(Ok(mut request)) = frame.get(5..).map(PublishRequest::decode) else { return Body::empty() };
    for message in &mut request.messages {
        *message = PubsubMessage::decode(message.clone()).unwrap().encode_to_vec().into();
    }
    Body::new(Full::new(framed(&request.encode_to_vec())))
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
