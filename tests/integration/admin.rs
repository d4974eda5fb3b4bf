//! The admin API and the commands that use it.

mod api;
mod console;
mod controls;
mod dead_letter_transforms;
mod deduplication;
mod diagnosis;
mod installation;
mod labels;
mod messages;
pub mod metrics;
mod redrive;
mod telemetry;

use std::{fs, process::Stdio, time::Duration};

use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::fixture::{Api, Backend, Fixture, OWN_ADDRESS, node::binary, rest, wait::SOON, within};

const PASSWORD: &str = "correct horse battery staple";

/// Runs each test on the embedded broker, and on two nodes of each other broker.
macro_rules! for_each_broker {
    ($(#$attribute:tt)* $($name:ident),+ $(,)?) => {
        crate::tests_on! {
            $(#$attribute)*
            [embedded Embedded, two_nodes TwoNodes, postgres_two_nodes PostgresTwoNodes]
            $($name)+
        }
    };
}
use for_each_broker;

/// Clients use the last node and operators the first, so evidence has to cross nodes.
struct Site {
    fixture: Fixture,
    api: Api,
    password: NamedTempFile,
}

struct Outcome {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Site {
    async fn start(backend: Backend) -> Self {
        Self::launch(backend, &[], false).await
    }

    /// With `movable_clock`, [`set_clock`](Self::set_clock) moves the nodes' wall clock.
    async fn launch(backend: Backend, settings: &[(&str, &str)], movable_clock: bool) -> Self {
        let password = NamedTempFile::new().unwrap();
        fs::write(&password, PASSWORD).unwrap();
        let common = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", password.path().to_str().unwrap())];
        let wrapper =
            |folder: &std::path::Path| if movable_clock { crate::delivery::clock::with_clock(folder) } else { Vec::new() };
        let fixture = Fixture::try_start_in(backend, &[&common[..], settings].concat(), wrapper).unwrap();
        let api = fixture.api_of_node(fixture.nodes.len() - 1, &fixture.api().await).await;
        Self { fixture, api, password }
    }

    fn set_clock(&self, seconds: i64) {
        crate::delivery::clock::set_clock(&self.fixture.folder.path().join("clock"), seconds);
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> rest::Answer {
        rest::send(self.fixture.admins[0].parse().unwrap(), method, path, headers, body.to_owned()).await
    }

    async fn call(&self, method: &str, subscription: &str, route: &str, body: &str) -> rest::Answer {
        let bearer = format!("Bearer {PASSWORD}");
        self.send(method, &path(subscription, route), &[("authorization", &bearer), ("content-type", "application/json")], body)
            .await
    }

    async fn get(&self, subscription: &str, route: &str) -> Value {
        let response = self.call("GET", subscription, route, "").await;
        assert_eq!(response.status, 200, "{:?}", response.body);
        response.json()
    }

    /// The data of a subscription's unacknowledged messages.
    async fn backlog(&self, subscription: &str) -> Vec<String> {
        column(&self.get(subscription, "messages?limit=1000").await["messages"], "text")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command.env("CONNECTORS_GCP_ADMIN_ADDRESS", &self.fixture.admins[0]);
        command.env("CONNECTORS_GCP_ADMIN_PASSWORD_FILE", self.password.path());
        command
    }

    async fn run(&self, arguments: &[&str]) -> Outcome {
        let output = within(SOON, "the command", self.command(arguments).output()).await.unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Outcome { code: output.status.code().unwrap(), stdout, stderr }
    }

    /// Runs a command with `--json` and returns its lines as an array.
    async fn json(&self, code: i32, arguments: &[&str]) -> Value {
        let outcome = self.run(&[arguments, &["--json"]].concat()).await;
        assert_eq!(outcome.code, code, "{}{}", outcome.stdout, outcome.stderr);
        outcome.stdout.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).collect()
    }
}

/// `PROJECT/ID`.
fn short(subscription: &str) -> String {
    subscription.replace("projects/", "").replace("subscriptions/", "")
}

fn path(subscription: &str, route: &str) -> String {
    format!("/api/v1/subscriptions/{}/{route}", short(subscription))
}

fn column(rows: &Value, field: &str) -> Vec<String> {
    rows.as_array().unwrap().iter().map(|row| row[field].as_str().unwrap().to_owned()).collect()
}

#[track_caller]
fn assert_mentions(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}
