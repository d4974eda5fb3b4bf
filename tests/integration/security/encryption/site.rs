//! Nodes that each have their own file of keys, and the search for plain text in all that they store.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use landline::api::proto::pubsub::Topic;
use serde_json::Value;
use tempfile::TempDir;

use crate::fixture::{
    Api, Backend, Fixture, OWN_ADDRESS, Transport,
    encryption::Keys,
    eventually,
    node::{Node, NodeSpec, binary},
    ports,
    wait::SOON,
};

const LOADED: &str = "loaded the encryption keys";

pub struct Site {
    pub fixture: Fixture,
    /// Has the keys and the archives, and is not searched.
    directory: TempDir,
}

fn key_file(directory: &Path, node: usize) -> PathBuf {
    directory.join(format!("keys-{node}.json"))
}

pub async fn create_topic(api: &Api, id: &str, key: &str) -> String {
    api.ok(Topic { name: api.topic(id), kms_key_name: key.into(), ..Default::default() }).await.name
}

impl Site {
    pub async fn start(backend: Backend, keys: &Keys, more: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let password = directory.path().join("password");
        fs::write(&password, "correct horse battery").unwrap();

        let started = Cell::new(0);
        let with_own_file = |_: &Path| {
            let file = key_file(directory.path(), started.replace(started.get() + 1));
            keys.write(&file);
            vec!["env".to_owned(), format!("CONNECTORS_GCP_ENCRYPTION_KEYS_FILE={}", file.display())]
        };
        let settings =
            [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", password.to_str().unwrap()), ("LOG", "info,landline=debug")];
        let fixture = Fixture::try_start_in(backend, &[&settings[..], more].concat(), with_own_file).unwrap();

        let site = Self { fixture, directory };
        for node in 0..site.fixture.nodes.len() {
            eventually("the first reload", SOON, async || site.log(node).contains(LOADED)).await;
        }
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn key_file(&self, node: usize) -> PathBuf {
        key_file(self.directory.path(), node)
    }

    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(&self.fixture.nodes[node].spec.log).unwrap()
    }

    pub fn logs(&self) -> String {
        (0..self.fixture.nodes.len()).map(|node| self.log(node)).collect()
    }

    /// Returns once the node has these keys, which must differ from its last ones.
    pub async fn load_on(&self, node: usize, keys: &Keys) {
        let loads = || self.log(node).matches(LOADED).count();
        let before = loads();
        keys.write(&self.key_file(node));
        eventually("the reload", SOON, async || loads() > before).await;
    }

    pub async fn load(&self, keys: &Keys) {
        futures::future::join_all((0..self.fixture.nodes.len()).map(|node| self.load_on(node, keys))).await;
    }

    /// A running node rejects a file that drops a version in use, but a starting node accepts it.
    pub async fn restart_on(&mut self, node: usize, keys: &Keys) {
        let process = &mut self.fixture.nodes[node];
        process.terminate();
        process.wait(SOON).expect("the node stops");

        let before = self.log(node).matches(LOADED).count();
        keys.write(&self.key_file(node));
        self.fixture.nodes[node].restart();
        eventually("the first reload", SOON, async || self.log(node).matches(LOADED).count() > before).await;
    }

    /// Returns a new client in the project of `api`.
    pub async fn restart(&mut self, keys: &Keys, api: &Api) -> Api {
        for node in 0..self.fixture.nodes.len() {
            self.restart_on(node, keys).await;
        }
        self.connect(api, Transport::Grpc).await
    }

    pub async fn connect(&self, like: &Api, transport: Transport) -> Api {
        let addresses: Vec<_> = self.fixture.nodes.iter().map(|node| node.address).collect();
        let mut api = Api::connect(&addresses, like.project.clone(), transport).await;
        api.ack_deadline_seconds = like.ack_deadline_seconds;
        api
    }

    /// Starts a node with these keys on a restored copy of an archive.
    pub fn restore(&self, archive: &str, keys: &Keys) -> Node {
        keys.write(&self.path("restored-keys.json"));
        let settings = [
            ("BROKER_URL", format!("embedded:{}", self.path("restored").display())),
            ("ENCRYPTION_KEYS_FILE", self.path("restored-keys.json").display().to_string()),
            ("PORT", ports::reserve().to_string()),
            ("ADMIN_ADDRESS", String::new()),
        ];
        let env = settings.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).to_vec();

        let restore = Command::new(binary()).arg("restore").arg(self.path(archive)).envs(env.clone()).output().unwrap();
        assert!(restore.status.success(), "{restore:?}");
        Node::start(NodeSpec { wrapper: Vec::new(), env, log: self.path("restored.log") }).unwrap()
    }

    /// The exit code of a command, and both of its outputs.
    pub fn outcome(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    /// A command for the first node's admin endpoint.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.args(line.split(' ')).args(["--admin", self.fixture.admins[0].as_str(), "--password-file", "password"]);
        command.current_dir(self.directory.path());
        command
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The backlog as the first node shows it. `arguments` begin with the subscription.
    pub fn peek(&self, arguments: &str) -> Vec<Value> {
        self.run(&format!("peek {arguments} --json --limit 100"))
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Whether the broker's files or the logs have the text, also inside base64.
    pub fn stores(&self, text: &str) -> bool {
        let mut grep = Command::new("grep");
        grep.args(["--recursive", "--quiet", "--text", "--fixed-strings", "--no-messages", "-e", text]).env("LC_ALL", "C");
        for start in 0..3 {
            let aligned = &text.as_bytes()[start..];
            grep.arg("-e").arg(STANDARD.encode(&aligned[..aligned.len() / 3 * 3]));
        }

        grep.arg(self.fixture.folder.path()).args(self.fixture.postgres.as_ref().map(|server| server.directory()));
        grep.status().unwrap().success()
    }

    /// Writes an archive with this name, and returns its decompressed items as text.
    pub fn back_up(&self, name: &str) -> String {
        self.run(&format!("backup --out {name}"));
        let archive = fs::read(self.path(name)).unwrap();
        let number = |at: usize| u32::from_le_bytes(archive[at..at + 4].try_into().unwrap()) as usize;

        let (mut items, mut at) = (Vec::new(), 20);
        while number(at) == 1 {
            let length = number(at + 4);
            items.extend(zstd::decode_all(&archive[at + 12..at + 12 + length]).unwrap());
            at += 16 + length;
        }
        String::from_utf8_lossy(&items).into_owned()
    }
}
