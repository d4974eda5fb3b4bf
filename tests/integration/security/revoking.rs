//! Access that was revoked where it was granted stays revoked. Each way to grant it has an account and a subscription of its own,
//! in a directory from `landline init`.

use std::{collections::BTreeMap, fs, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{AUDIENCE, site::send};
use crate::{
    fixture::{Backend, Fixture, OWN_ADDRESS, eventually, keys::KeyFile, node::binary, wait::SOON},
    for_durable_backends,
};

for_durable_backends!(
    #[before_commit(Embedded)]
    revoked_access_stays_revoked
);

/// The control, whose access nobody revokes.
const KEPT: &str = "kept";

/// Where each account gets its access, and loses it.
const WAYS: [&str; 14] = [
    KEPT,
    "project-role",
    "team",
    "custom-role",
    "key",
    "administrator",
    "api",
    "preloaded-member",
    "preloaded-policy",
    "preloaded-by-hand",
    "preloaded-then-deleted",
    "applied-member",
    "applied-policy",
    "applied-then-deleted",
];

struct Installation {
    fixture: Fixture,
    directory: TempDir,
}

fn member(way: &str) -> String {
    format!("serviceAccount:{way}@shop.landline.local")
}

/// The ways that begin with `applied` have a project of their own, which is pruned.
fn subscription(way: &str) -> String {
    format!("projects/{}/subscriptions/{way}", if way.starts_with("applied") { "applied" } else { "shop" })
}

fn bindings(ways: &[&str]) -> Value {
    json!([{"role": "roles/pubsub.subscriber", "members": ways.iter().map(|way| member(way)).collect::<Vec<_>>()}])
}

/// The subscriptions of a project, with the members of each policy.
fn resources(project: &str, policies: &[(&str, &[&str])]) -> String {
    let topic = format!("projects/{project}/topics/orders");
    let names = WAYS.map(subscription).into_iter().filter(|name| name.starts_with(&format!("projects/{project}/")));
    let subscriptions: Vec<_> = names.map(|name| json!({"name": name, "topic": topic})).collect();
    let policies: Vec<_> =
        policies.iter().map(|(way, ways)| json!({"resource": subscription(way), "bindings": bindings(ways)})).collect();
    json!({"topics": [{"name": topic}], "subscriptions": subscriptions, "policies": policies}).to_string()
}

fn run(directory: &TempDir, line: &str) -> Result<(), String> {
    let output = Command::new(binary()).args(line.split(' ')).current_dir(directory).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(format!("{line}: {output:?}")) }
}

fn accounts() -> String {
    WAYS.map(|way| if way == "team" { "--team shop".to_owned() } else { format!("--app shop/{way}") }).join(" ")
}

impl Installation {
    async fn start(backend: Backend) -> Self {
        let directory = tempfile::tempdir().unwrap();
        run(&directory, &format!("init host --name localhost {}", accounts())).unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();

        let mut roles = bindings(&[KEPT, "key", "project-role", "team"]);
        roles.as_array_mut().unwrap().push(json!({"role": "projects/shop/roles/reader", "members": [member("custom-role")]}));
        let policy =
            json!({"projects": {"shop": roles}, "roles": {"projects/shop/roles/reader": ["pubsub.subscriptions.consume"]}});
        fs::write(path("policy.yaml"), policy.to_string()).unwrap();

        let preloaded = ["preloaded-member", "preloaded-policy", "preloaded-by-hand", "preloaded-then-deleted"].map(|way| [way]);
        fs::write(path("preload.json"), resources("shop", &preloaded.each_ref().map(|way| (way[0], &way[..])))).unwrap();
        let applied = ["applied-member", "applied-policy", "applied-then-deleted"].map(|way| [way]);
        fs::write(path("resources.json"), resources("applied", &applied.each_ref().map(|way| (way[0], &way[..])))).unwrap();

        let [keys, policy, preload, password] = ["keys.json", "policy.yaml", "preload.json", "password"].map(path);
        let administrators = format!("serviceAccount:admin@landline.local,{}", member("administrator"));
        let settings = [
            ("AUTH", "enforce"),
            ("AUTH_ADMINS", &administrators),
            ("AUTH_KEYS_FILE", &keys),
            ("AUTH_POLICY_FILE", &policy),
            ("PRELOAD_FILE", &preload),
            ("PRELOAD_EXISTING", "merge"),
            ("UNDO_WINDOW", "1h"),
            ("ADMIN_ADDRESS", OWN_ADDRESS),
            ("ADMIN_PASSWORD_FILE", &password),
        ];
        let installation = Self { fixture: Fixture::start_with(backend, &settings).await, directory };
        installation.wait().await;
        installation
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).unwrap();
    }

    fn key(&self, name: &str) -> KeyFile {
        KeyFile::read(&self.directory.path().join(name))
    }

    fn keys(&self) -> Vec<(&'static str, KeyFile)> {
        WAYS.map(|way| (way, self.key(&format!("shop-{way}.json")))).into()
    }

    async fn call(&self, key: &KeyFile, method: &str, url: String, body: Value) -> u16 {
        let request = reqwest::Client::new().request(method.parse().unwrap(), url).bearer_auth(key.sign(AUDIENCE));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        send(request.header("content-type", "application/json").body(body)).await.0
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/v1/{path}", self.fixture.nodes[0].address)
    }

    async fn as_admin(&self, method: &str, url: String, body: Value) {
        assert_eq!(self.call(&self.key("admin.json"), method, url.clone(), body).await, 200, "{method} {url}");
    }

    async fn set_policy(&self, way: &str, ways: &[&str]) {
        let url = self.url(&format!("{}:setIamPolicy", subscription(way)));
        self.as_admin("POST", url, json!({"policy": {"bindings": bindings(ways)}})).await;
    }

    async fn delete(&self, way: &str) {
        self.as_admin("DELETE", self.url(&subscription(way)), Value::Null).await;
    }

    async fn undo(&self, way: &str, target: &str) {
        let url = format!("http://{}/api/v1/undo", self.fixture.admins[0]);
        self.as_admin("POST", url, json!({"name": subscription(way), "as": target})).await;
    }

    fn apply(&self) -> Result<(), String> {
        let endpoint = self.fixture.nodes[0].address;
        run(&self.directory, &format!("apply -f resources.json --prune applied --key-file admin.json --endpoint {endpoint}"))
    }

    async fn wait(&self) {
        let (key, url) = (self.key("admin.json"), self.url("projects/shop/topics"));
        eventually("the node serves", SOON, async || self.call(&key, "GET", url.clone(), Value::Null).await == 200).await;
    }

    async fn restart(&mut self) {
        self.fixture.crash_and_restart();
        self.wait().await;
    }

    async fn may_pull(&self, key: &KeyFile, subscription: &str) -> bool {
        let pull = json!({"maxMessages": 1, "returnImmediately": true});
        self.call(key, "POST", self.url(&format!("{subscription}:pull")), pull).await == 200
    }

    async fn readers(&self, keys: &[(&'static str, KeyFile)]) -> Vec<&'static str> {
        let mut readers = Vec::new();
        for (way, key) in keys {
            readers.extend(self.may_pull(key, &subscription(way)).await.then_some(*way));
        }
        readers
    }

    async fn revoke_everything(&mut self) {
        let key = self.key("shop-key.json").id().to_owned();
        run(&self.directory, &format!("keys delete {key} --set AUTH_KEYS_FILE=keys.json")).unwrap();

        let mut roles = bindings(&[KEPT, "key"]);
        roles.as_array_mut().unwrap().push(json!({"role": "projects/shop/roles/reader", "members": [member("custom-role")]}));
        self.write("policy.yaml", &json!({"projects": {"shop": roles}, "roles": {"projects/shop/roles/reader": []}}).to_string());
        self.fixture.nodes[0].spec.env.push(("CONNECTORS_GCP_AUTH_ADMINS".into(), "serviceAccount:admin@landline.local".into()));

        for way in ["api", "preloaded-by-hand"] {
            self.set_policy(way, &[]).await;
        }
        for way in ["preloaded-then-deleted", "applied-then-deleted"] {
            self.delete(way).await;
        }

        let preloaded: [(_, &[_]); 2] = [("preloaded-member", &[KEPT]), ("preloaded-by-hand", &["preloaded-by-hand"])];
        self.write("preload.json", &resources("shop", &preloaded));
        self.restart().await;

        let mut applied: Vec<(_, &[_])> = vec![("applied-member", &[KEPT]), ("applied-then-deleted", &[KEPT])];
        self.write("resources.json", &resources("applied", &applied));
        assert!(self.apply().unwrap_err().contains("bindings: []"));
        applied.push(("applied-policy", &[]));
        self.write("resources.json", &resources("applied", &applied));
        self.apply().unwrap();
    }
}

async fn revoked_access_stays_revoked(backend: Backend) {
    let mut site = Installation::start(backend).await;
    site.apply().unwrap();
    site.set_policy("api", &["api"]).await;
    let mut keys = site.keys();
    assert_eq!(site.readers(&keys).await, WAYS);

    let mut readers = BTreeMap::new();
    site.revoke_everything().await;
    readers.insert("the revocation", site.readers(&keys).await);

    // `apply` has created its subscription again, so the undo needs another name.
    site.undo("preloaded-then-deleted", "preloaded-then-deleted").await;
    site.undo("applied-then-deleted", "copy").await;
    assert!(!site.may_pull(&site.key("shop-applied-then-deleted.json"), "projects/applied/subscriptions/copy").await);
    readers.insert("the undo of an earlier deletion", site.readers(&keys).await);

    site.restart().await;
    readers.insert("a restart", site.readers(&keys).await);

    site.apply().unwrap();
    readers.insert("another apply", site.readers(&keys).await);

    let again = format!("init host {}", accounts());
    assert!(run(&site.directory, &again).unwrap_err().contains("is not a current key"));
    for way in WAYS {
        let path = site.directory.path().join(format!("shop-{way}.json"));
        fs::rename(&path, path.with_extension("json.old")).unwrap();
    }
    run(&site.directory, &again).unwrap();
    site.restart().await;
    keys.extend(site.keys().into_iter().filter(|(way, _)| !["key", KEPT].contains(way)));
    readers.insert("new keys from init", site.readers(&keys).await);

    for way in WAYS {
        site.delete(way).await;
        site.undo(way, way).await;
    }
    readers.insert("the undo of a later deletion", site.readers(&keys).await);

    site.restart().await;
    readers.insert("a restart after the undo", site.readers(&keys).await);

    readers.retain(|_, ways| *ways != [KEPT]);
    assert!(readers.is_empty(), "access after each event: {readers:#?}");
}
