//! What a start changes, and what it leaves: on a full broker, after changes by hand, and after changes to the file.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use reqwest::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    fixture::{
        Backend, Fixture, eventually,
        node::{Node, binary},
        wait::SOON,
    },
    for_durable_backends, for_one_backend, for_two_nodes, tests_on,
};

for_durable_backends!(
    keep_changes_no_existing_policy,
    an_interrupted_creation_gets_its_policy,
    a_merge_applies_the_changes_of_the_file_and_keeps_the_others,
    a_pause_stays_when_the_file_drops_its_label,
    a_restored_backup_gets_the_later_changes_of_the_file,
);
for_one_backend!(
    a_removed_field_returns_to_its_default,
    a_merge_leaves_a_deleted_resource_until_its_entry_changes,
    a_topic_that_a_merge_creates_again_has_its_subscriptions,
    an_immutable_field_holds_back_no_other_change,
    the_first_merge_changes_nothing_that_exists,
    a_reverted_file_takes_back_what_a_failed_start_has_granted,
);
for_two_nodes!(a_node_with_the_earlier_file_undoes_nothing_but_a_revert_does, nodes_that_start_together_all_serve);
tests_on! { [redis Redis, two_nodes TwoNodes] what_a_full_broker_left_out_is_created_once_there_is_space }

const BILLING: &str = "subscriptions/billing";

/// Nodes that each have their own copy of the file.
struct Site {
    fixture: Fixture,
    files: TempDir,
}

impl Site {
    async fn start(backend: Backend, mode: &str, text: &str) -> Self {
        let files = tempfile::tempdir().unwrap();
        let first = files.path().join("0");
        write(&first, text);
        let settings = [("PRELOAD_FILE", first.to_str().unwrap()), ("PRELOAD_EXISTING", mode)];
        let mut site = Self { fixture: Fixture::start_with(backend, &settings).await, files };

        for node in 1..site.fixture.nodes.len() {
            write(&site.file(node), text);
            site.set(node, "PRELOAD_FILE", site.file(node).to_str().unwrap());
            site.restart(node).await;
        }
        site.wait(0).await;
        site
    }

    fn file(&self, node: usize) -> PathBuf {
        self.files.path().join(node.to_string())
    }

    fn set(&mut self, node: usize, key: &str, value: &str) {
        self.fixture.nodes[node].spec.env.push((format!("CONNECTORS_GCP_{key}"), value.to_owned()));
    }

    async fn wait(&self, node: usize) {
        eventually("the node serves", SOON, async || self.call_on(node, "GET topics", Value::Null).await.0 == 200).await;
    }

    async fn restart(&mut self, node: usize) {
        self.fixture.nodes[node].restart();
        self.wait(node).await;
    }

    async fn deploy(&mut self, node: usize, text: &str) {
        write(&self.file(node), text);
        self.restart(node).await;
    }

    /// Starts the first node with a file that it rejects after making some of its changes.
    fn fail_to_deploy(&mut self, text: &str) {
        write(&self.file(0), text);
        self.fixture.nodes[0].kill();
        let log = Node::start(self.fixture.nodes[0].spec.clone()).err().expect("the start fails");
        assert!(log.contains("can't create"), "{log}");
    }

    async fn call_on(&self, node: usize, line: &str, body: Value) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("http://{}/v1/projects/shop/{path}", self.fixture.nodes[node].address);
        let request = reqwest::Client::new().request(method.parse::<Method>().unwrap(), url);
        let response = request.body(if body.is_null() { String::new() } else { body.to_string() }).send().await.unwrap();
        (response.status().as_u16(), serde_json::from_str(&response.text().await.unwrap()).unwrap())
    }

    async fn ok(&self, line: &str, body: Value) -> Value {
        let (status, body) = self.call_on(0, line, body).await;
        assert_eq!(status, 200, "{line}: {body}");
        body
    }

    async fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), Value::Null).await
    }

    async fn exists(&self, path: &str) -> bool {
        self.call_on(0, &format!("GET {path}"), Value::Null).await.0 == 200
    }

    async fn update(&self, fields: Value) {
        let mask: Vec<_> = fields.as_object().unwrap().keys().cloned().collect();
        self.ok(&format!("PATCH {BILLING}"), json!({"subscription": fields, "updateMask": mask.join(",")})).await;
    }

    /// The letters of the users who have a role.
    async fn members(&self, path: &str) -> String {
        let policy = self.get(&format!("{path}:getIamPolicy")).await;
        let members =
            policy["bindings"].as_array().into_iter().flatten().flat_map(|binding| binding["members"].as_array().unwrap());
        let mut letters: Vec<_> = members.map(|member| &member.as_str().unwrap()["user:".len()..][..1]).collect();
        letters.sort_unstable();
        letters.concat()
    }

    async fn set_members(&self, path: &str, letters: &str) {
        self.ok(&format!("POST {path}:setIamPolicy"), json!({"policy": {"bindings": bindings(letters)}})).await;
    }
}

fn write(path: &Path, text: &str) {
    fs::write(path, text.replace("P/", "projects/shop/")).unwrap();
}

fn bindings(letters: &str) -> Value {
    let members: Vec<_> = letters.chars().map(|letter| format!("user:{letter}@shop.example")).collect();
    json!([{"role": "roles/pubsub.subscriber", "members": members}])
}

fn subscription(id: &str, topic: &str, fields: &str) -> String {
    format!("---\nsubscriptions: [{{name: P/subscriptions/{id}, topic: P/topics/{topic}, {fields}}}]\n")
}

fn policy(path: &str, letters: &str) -> String {
    format!("---\npolicies: [{{resource: P/{path}, bindings: {}}}]\n", bindings(letters))
}

/// Two topics, and the subscription `billing` with these fields and members.
fn file(fields: &str, letters: &str) -> String {
    let policy = if letters.is_empty() { String::new() } else { policy(BILLING, letters) };
    format!("topics: [{{name: P/topics/orders}}, {{name: P/topics/dead}}]\n{}{policy}", subscription("billing", "orders", fields))
}

async fn what_a_full_broker_left_out_is_created_once_there_is_space(backend: Backend) {
    for mode in ["keep", "merge", "update"] {
        let mut site = Site::start(backend, mode, &file("", "ab")).await;
        let limit =
            |site: &Site, bytes| site.fixture.redis.as_ref().unwrap().command(&["CONFIG", "SET", "maxmemory", bytes]).unwrap();
        limit(&site, "1");

        let added =
            [subscription("audit", "orders", ""), subscription("refunds", "returns", ""), policy("subscriptions/audit", "c")];
        let larger = file("", "a") + "---\ntopics: [{name: P/topics/returns}]\n" + &added.concat();
        for node in 0..site.fixture.nodes.len() {
            site.deploy(node, &larger).await;
        }
        assert!(!site.exists("subscriptions/audit").await);
        assert_eq!(site.members(BILLING).await, if mode == "keep" { "ab" } else { "a" }, "a revocation does not wait");
        site.ok(&format!("DELETE {BILLING}"), Value::Null).await;

        limit(&site, "0");
        let publish =
            async || site.call_on(0, "POST topics/returns:publish", json!({"messages": [{"data": "eA=="}]})).await.0 == 200;
        eventually("the new topic accepts messages", SOON, publish).await;

        let pulled = site.ok("POST subscriptions/refunds:pull", json!({"maxMessages": 1})).await;
        assert_eq!(pulled["receivedMessages"][0]["message"]["data"], "eA==");
        assert_eq!(site.members("subscriptions/audit").await, "c");
        assert!(!site.exists(BILLING).await, "{mode}");
    }
}

async fn keep_changes_no_existing_policy(backend: Backend) {
    let mut site = Site::start(backend, "keep", &file("", "a")).await;
    assert_eq!(site.members(BILLING).await, "a");
    site.set_members(BILLING, "").await;

    site.deploy(0, &(file("", "a") + &policy("topics/orders", "b"))).await;
    assert_eq!([site.members(BILLING).await, site.members("topics/orders").await], ["", ""]);
}

async fn an_interrupted_creation_gets_its_policy(backend: Backend) {
    for mode in ["keep", "merge"] {
        let mut site = Site::start(backend, mode, &file("", "")).await;
        let larger = file("", "") + &subscription("audit", "orders", "") + &policy("subscriptions/audit", "a");
        site.fail_to_deploy(&(larger.clone() + &subscription("invalid", "orders", "ackDeadlineSeconds: 5000")));

        site.deploy(0, &larger).await;
        assert_eq!(site.members("subscriptions/audit").await, "a", "{mode}");
    }
}

async fn a_pause_stays_when_the_file_drops_its_label(backend: Backend) {
    for mode in ["keep", "merge", "update"] {
        let mut site = Site::start(backend, mode, &file("labels: {landline-paused: false}", "a")).await;
        site.update(json!({"labels": {"landline-paused": "true"}})).await;

        site.deploy(0, &file("labels: {team: shop}", "a")).await;
        assert_eq!(site.get(BILLING).await["labels"]["landline-paused"], "true", "{mode}");
    }
}

async fn a_merge_applies_the_changes_of_the_file_and_keeps_the_others(backend: Backend) {
    let fields = |team: &str, backoff: u32| {
        format!("ackDeadlineSeconds: 20, labels: {{{team}: x}}, retryPolicy: {{minimumBackoff: {backoff}s, maximumBackoff: 60s}}")
    };
    let mut site = Site::start(backend, "merge", &file(&fields("shop", 5), "abc")).await;

    let retry = json!({"minimumBackoff": "5s", "maximumBackoff": "90s"});
    site.update(json!({"ackDeadlineSeconds": 40, "labels": {"shop": "x", "landline-paused": "true"}, "retryPolicy": retry}))
        .await;
    site.set_members(BILLING, "abh").await;
    let by_hand = site.get(BILLING).await;

    site.deploy(0, &file(&fields("shop", 5), "abc")).await;
    assert_eq!((site.get(BILLING).await, site.members(BILLING).await), (by_hand.clone(), "abh".into()));

    site.deploy(0, &file(&fields("sales", 6), "acd")).await;
    let mut expected = by_hand.clone();
    expected["labels"] = json!({"sales": "x", "landline-paused": "true"});
    expected["retryPolicy"]["minimumBackoff"] = json!("6s");
    assert_eq!((site.get(BILLING).await, site.members(BILLING).await), (expected, "adh".into()));

    site.deploy(0, &file(&fields("shop", 5), "abc")).await;
    assert_eq!((site.get(BILLING).await, site.members(BILLING).await), (by_hand, "abh".into()));

    site.deploy(0, &file("", "")).await;
    assert_eq!(site.members(BILLING).await, "h");

    // The chart sets no file once `preload` is empty.
    site.deploy(0, &file("", "a")).await;
    assert_eq!(site.members(BILLING).await, "ah");
    site.set(0, "PRELOAD_FILE", "");
    site.restart(0).await;
    assert_eq!(site.members(BILLING).await, "h");
}

async fn a_removed_field_returns_to_its_default(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "")).await;
    let defaults = (site.get(BILLING).await, site.get("topics/orders").await);

    let topic = "name: P/topics/orders, labels: {team: shop}, messageRetentionDuration: 1d";
    for fields in [
        "ackDeadlineSeconds: 30, retainAckedMessages: true, messageRetentionDuration: 1d, expirationPolicy: {ttl: never}",
        "pushConfig: {pushEndpoint: 'http://127.0.0.1:9/'}, labels: {team: shop}, retryPolicy: {minimumBackoff: 5s}",
        "deadLetterPolicy: {deadLetterTopic: P/topics/dead}, enableExactlyOnceDelivery: true",
    ] {
        site.deploy(0, &file(fields, "").replacen("name: P/topics/orders", topic, 1)).await;
        assert_ne!(site.get(BILLING).await, defaults.0, "{fields}");

        site.deploy(0, &file("", "")).await;
        assert_eq!((site.get(BILLING).await, site.get("topics/orders").await), defaults, "{fields}");
    }

    site.deploy(0, &file("deadLetterPolicy: {deadLetterTopic: P/topics/dead, maxDeliveryAttempts: 9}", "")).await;
    site.deploy(0, &file("deadLetterPolicy: {deadLetterTopic: P/topics/dead}", "")).await;
    assert_eq!(site.get(BILLING).await["deadLetterPolicy"]["maxDeliveryAttempts"], 5);
}

async fn a_merge_leaves_a_deleted_resource_until_its_entry_changes(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "a")).await;
    for path in [BILLING, "topics/dead"] {
        site.ok(&format!("DELETE {path}"), Value::Null).await;
    }

    site.deploy(0, &(file("", "a") + &subscription("letters", "dead", ""))).await;
    for path in [BILLING, "topics/dead", "subscriptions/letters"] {
        assert!(!site.exists(path).await, "{path}");
    }

    site.ok("PUT topics/dead", json!({})).await;
    site.deploy(0, &(file("ackDeadlineSeconds: 20", "a") + &subscription("letters", "dead", ""))).await;
    assert_eq!(site.members(BILLING).await, "a");
    assert!(site.exists("subscriptions/letters").await);
}

async fn a_topic_that_a_merge_creates_again_has_its_subscriptions(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "a")).await;
    for path in [BILLING, "topics/orders"] {
        site.ok(&format!("DELETE {path}"), Value::Null).await;
    }

    site.deploy(0, &file("", "a").replace("{name: P/topics/orders}", "{name: P/topics/orders, labels: {team: shop}}")).await;
    assert_eq!(site.get("topics/orders/subscriptions").await["subscriptions"], json!(["projects/shop/subscriptions/billing"]));
    assert_eq!(site.members(BILLING).await, "a");
}

async fn an_immutable_field_holds_back_no_other_change(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "")).await;
    site.deploy(0, &file("ackDeadlineSeconds: 20, filter: 'attributes:x'", "")).await;
    assert_eq!(site.get(BILLING).await["ackDeadlineSeconds"], 20);

    site.update(json!({"ackDeadlineSeconds": 40})).await;
    site.restart(0).await;
    assert_eq!(site.get(BILLING).await["ackDeadlineSeconds"], 40);

    site.ok(&format!("DELETE {BILLING}"), Value::Null).await;
    site.restart(0).await;
    assert_eq!(site.get(BILLING).await["filter"], "attributes:x");
}

async fn the_first_merge_changes_nothing_that_exists(backend: Backend) {
    let mut site = Site::start(backend, "keep", &file("", "abc")).await;
    site.set_members(BILLING, "ab").await;

    site.set(0, "PRELOAD_EXISTING", "merge");
    site.restart(0).await;
    assert_eq!(site.members(BILLING).await, "ab");

    site.deploy(0, &file("", "ac")).await;
    assert_eq!(site.members(BILLING).await, "a");
}

async fn a_reverted_file_takes_back_what_a_failed_start_has_granted(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "a")).await;
    let invalid = policy("topics/orders", "c").replace("pubsub.subscriber", "unknown");
    site.fail_to_deploy(&(file("", "ab") + &invalid));

    // Without a merge, the node shows what the failed start has left.
    site.set(0, "PRELOAD_EXISTING", "keep");
    site.deploy(0, &file("", "a")).await;
    assert_eq!(site.members(BILLING).await, "ab");

    site.set(0, "PRELOAD_EXISTING", "merge");
    site.restart(0).await;
    assert_eq!(site.members(BILLING).await, "a");
}

async fn a_node_with_the_earlier_file_undoes_nothing_but_a_revert_does(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "ab")).await;

    site.deploy(0, &file("", "a")).await;
    site.restart(1).await;
    assert_eq!(site.members(BILLING).await, "a");

    site.deploy(0, &file("", "ab")).await;
    assert_eq!(site.members(BILLING).await, "ab");
}

async fn nodes_that_start_together_all_serve(backend: Backend) {
    let mut site = Site::start(backend, "merge", &file("", "ab")).await;
    let paths: Vec<_> = (0..20).map(|number| format!("subscriptions/added-{number}")).collect();
    let entry = |path: &String| subscription(path.split_once('/').unwrap().1, "dead", "") + &policy(path, "c");
    let larger = file("", "a") + &paths.iter().map(entry).collect::<String>();

    (0..2).for_each(|node| write(&site.file(node), &larger));
    std::thread::scope(|scope| {
        for node in &mut site.fixture.nodes {
            scope.spawn(|| node.restart());
        }
    });
    for node in 0..2 {
        site.wait(node).await;
    }

    assert_eq!(site.members(BILLING).await, "a");
    for path in &paths {
        assert_eq!(site.members(path).await, "c", "{path}");
    }
}

async fn a_restored_backup_gets_the_later_changes_of_the_file(backend: Backend) {
    let run = |site: &mut Site, arguments: &[&str]| {
        let node = &mut site.fixture.nodes[0];
        node.terminate();
        node.wait(SOON).expect("the node stops");

        let output = Command::new(binary()).args(arguments).envs(node.spec.env.clone()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    let mut source = Site::start(backend, "merge", &file("", "abc")).await;
    source.set_members(BILLING, "ab").await;
    let archive = source.files.path().join("archive");
    run(&mut source, &["backup", "--out", archive.to_str().unwrap()]);

    let mut target = Site::start(backend, "merge", "").await;
    run(&mut target, &["restore", archive.to_str().unwrap()]);
    target.deploy(0, &file("", "ac")).await;
    assert_eq!(target.members(BILLING).await, "a");
}
