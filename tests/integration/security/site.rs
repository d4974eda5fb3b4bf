//! An installation that two teams share. The callers of [`Security`] have their roles in `p1`, and `rival` administers `hidden`.

use std::{fs, process::Command};

use reqwest::{Method, RequestBuilder, redirect::Policy};
use serde_json::{Value, json};

use super::{CALLERS, Security};
use crate::fixture::{Backend, Fixture, OWN_ADDRESS, node::binary};

pub const PASSWORD: &str = "correct horse battery staple";

pub struct Site {
    pub fixture: Fixture,
    pub security: Security,
    /// The admin endpoint of the last node. The Pub/Sub API is called on the first.
    pub admin: String,
    http: reqwest::Client,
}

pub fn binding(role: &str, name: &str) -> Value {
    json!({"role": format!("roles/pubsub.{role}"), "members": [format!("serviceAccount:{name}@p1.example")]})
}

pub fn policy() -> Value {
    let bindings: Vec<_> = CALLERS[..5].iter().map(|name| binding(name, name)).collect();
    json!({"projects": {"p1": bindings, "hidden": [binding("admin", "rival")]}})
}

impl Site {
    pub async fn start(backend: Backend, more: &[(&'static str, &str)]) -> Self {
        let security = Security::new().with_key("root").with_key("rival");
        security.write_policy(&policy());
        for (name, key, _) in &security.keys {
            key.write(&security.path(&format!("{name}.json")));
        }

        let password = security.path("password");
        fs::write(&password, PASSWORD).unwrap();
        let settings = [
            ("ADMIN_ADDRESS", OWN_ADDRESS),
            ("ADMIN_PASSWORD_FILE", password.to_str().unwrap()),
            ("AUTH_ADMINS", "serviceAccount:root@p1.example"),
            ("PRELOAD", "p1,orders:billing,dead:letters;hidden,hidden-topic:hidden-queue"),
        ];
        let fixture = security.start(backend, &[&settings[..], more].concat()).await;

        let admin = format!("http://{}", fixture.admins.last().unwrap());
        Self { fixture, security, admin, http: reqwest::Client::builder().redirect(Policy::none()).build().unwrap() }
    }

    /// `caller` is the name of a key, or one of the other kinds of credential below.
    pub fn request(&self, caller: &str, method: Method, url: &str) -> RequestBuilder {
        let request = self.http.request(method, url).header("content-type", "application/json");
        match caller {
            "anonymous" => request,
            "password" => request.bearer_auth(PASSWORD),
            "old password" => request.bearer_auth("last year's password"),
            "invalid token" => request.bearer_auth(self.security.key("root").1.sign("https://elsewhere.example")),
            name => request.bearer_auth(self.security.token(name)),
        }
    }

    pub async fn get(&self, caller: &str, path: &str) -> (u16, String) {
        send(self.request(caller, Method::GET, &format!("{}{path}", self.admin))).await
    }

    pub async fn json(&self, caller: &str, path: &str) -> Value {
        let (status, text) = self.get(caller, &format!("/api/v1{path}")).await;
        assert_eq!(status, 200, "{path}: {text}");
        serde_json::from_str(&text).unwrap()
    }

    pub async fn post(&self, caller: &str, path: &str, body: &str) -> (u16, String) {
        send(self.request(caller, Method::POST, &format!("{}{path}", self.admin)).body(body.to_owned())).await
    }

    /// Calls the Pub/Sub API, as in `PUT p1/topics/orders`.
    pub async fn rest(&self, caller: &str, line: &str, body: Value) -> u16 {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("http://{}/v1/projects/{path}", self.fixture.nodes[0].address);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        send(self.request(caller, method.parse().unwrap(), &url).body(body)).await.0
    }

    pub async fn as_root(&self, line: &str, body: Value) {
        assert_eq!(self.rest("root", line, body).await, 200, "{line}");
    }

    /// Runs a command in the directory of the keys, and returns its exit code and output.
    pub fn run(&self, line: &str) -> (i32, String) {
        let output = Command::new(binary()).args(line.split(' ')).current_dir(&self.security.folder).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    pub fn run_as(&self, caller: &str, line: &str) -> (i32, String) {
        self.run(&format!("{line} --admin {} --key-file {caller}.json", self.admin))
    }
}

pub async fn send(request: RequestBuilder) -> (u16, String) {
    let response = request.send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

/// The body of a publish.
pub fn messages(count: usize) -> Value {
    json!({"messages": vec![json!({"data": "cGF5bG9hZA=="}); count]})
}
