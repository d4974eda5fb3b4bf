//! Who has read a subscription.

use std::fs;

use serde_json::{Value, json};

use super::{
    AUDIENCE, Caller, SUBSCRIBER,
    site::{Site, messages},
};
use crate::{
    fixture::{Backend, eventually, keys::KeyFile, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(a_reader_is_recorded_once_and_apart_from_changes, a_consumer_is_listed_with_its_principal);
for_one_backend!(
    a_dropped_record_of_an_open_stream_is_repeated,
    each_key_of_an_account_is_recorded,
    reading_the_records_adds_one_record,
    a_principal_is_shown_only_to_callers_with_credentials,
    only_enforce_records_reads,
);

const TOPIC: (&str, &str) = ("AUDIT_TOPIC", "projects/ops/topics/audit");
const BILLING: &str = "projects/p1/subscriptions/billing";

/// Opens a stream on the first node. It ends when the result is dropped.
pub async fn stream(site: &Site, name: &str) -> impl Sized + use<> {
    let caller = Caller::new(&site.fixture, Some(site.security.token(name)));
    let request = json!({"subscription": BILLING, "streamAckDeadlineSeconds": 10});
    caller.open(&format!("{SUBSCRIBER}.StreamingPull"), request, true).await.unwrap()
}

/// Pulls over REST.
async fn pull(site: &Site, caller: &str, path: &str) -> u16 {
    site.rest(caller, &format!("POST {path}:pull"), json!({"maxMessages": 1, "returnImmediately": true})).await
}

fn logged_reads(site: &Site) -> usize {
    let log: String = site.fixture.nodes.iter().map(|node| fs::read_to_string(&node.spec.log).unwrap()).collect();
    log.lines().filter(|line| line.contains("Pull\"") && line.contains("status=\"OK\"")).count()
}

async fn reads(site: &Site, caller: &str) -> Vec<Value> {
    site.json(caller, "/activity?reads=true").await["entries"].as_array().unwrap().clone()
}

async fn a_reader_is_recorded_once_and_apart_from_changes(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    assert!(reads(&site, "root").await.is_empty());

    let editor = Caller::new(&site.fixture, Some(site.security.token("editor")));
    for _ in 0..3 {
        assert_eq!(pull(&site, "subscriber", "p1/subscriptions/billing").await, 200);
        assert_eq!(pull(&site, "subscriber", "p1/subscriptions/missing").await, 404);
        assert_eq!(pull(&site, "viewer", "p1/subscriptions/billing").await, 403);
        let request = json!({"subscription": BILLING, "maxMessages": 1, "returnImmediately": true});
        editor.call(&format!("{SUBSCRIBER}.Pull"), request).await.unwrap();
        drop(stream(&site, "admin").await);
    }
    assert_eq!(pull(&site, "subscriber", "p1/subscriptions/letters").await, 200);
    assert_eq!(logged_reads(&site), 4);
    eventually("the records", SOON, async || reads(&site, "viewer").await.len() == 4).await;

    let (_, listed) = site.run_as("viewer", "audit --reads billing");
    let columns: Vec<_> = listed.lines().map(|line| line.split("  ").skip(1).step_by(2).take(2).collect::<Vec<_>>()).collect();
    assert_eq!(
        columns,
        [["admin@p1.example", "StreamingPull"], ["editor@p1.example", "Pull"], ["subscriber@p1.example", "Pull"]]
    );
    assert_eq!(reads(&site, "root").await[0]["logName"], "projects/p1/logs/cloudaudit.googleapis.com%2Fdata_access");
    assert!(reads(&site, "rival").await.is_empty());

    assert!(site.get("viewer", "/activity?reads=true").await.1.contains("StreamingPull"));
    assert!(!site.get("viewer", "/activity").await.1.contains("StreamingPull"));
    assert_eq!(site.run_as("root", "diagnose ops/landline-reads").0, 0);

    fs::write(site.security.path("ops.json"), json!({"topics": [{"name": "projects/ops/topics/kept"}]}).to_string()).unwrap();
    let address = site.fixture.nodes[0].address;
    let (_, plan) = site.run(&format!("apply -f ops.json --prune ops --dry-run --key-file root.json --endpoint {address}"));
    assert!(plan.contains("topics/kept") && !plan.contains("landline-reads"), "{plan}");
}

async fn a_dropped_record_of_an_open_stream_is_repeated(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    // The node cannot publish while the subscription belongs to another topic.
    site.as_root("PUT ops/subscriptions/landline-reads", json!({"topic": "projects/p1/topics/dead"})).await;
    let _stream = stream(&site, "subscriber").await;
    let has_lost_none = async || site.get("anonymous", "/metrics").await.1.contains("audit_unpublished_records_total 0\n");
    eventually("the failure", SOON, async || !has_lost_none().await).await;

    site.as_root("DELETE ops/subscriptions/landline-reads", Value::Null).await;
    eventually("the record", SOON, async || reads(&site, "root").await.len() == 1).await;
    assert_eq!(logged_reads(&site), 1);
}

async fn each_key_of_an_account_is_recorded(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    assert_eq!(pull(&site, "subscriber", "p1/subscriptions/billing").await, 200);

    let second = KeyFile::new("subscriber@p1.example", "p1");
    second.register(&site.security.path("keys.json"));
    let caller = Caller::new(&site.fixture, Some(second.sign(AUDIENCE)));
    let (method, request) =
        (format!("{SUBSCRIBER}.Pull"), json!({"subscription": BILLING, "maxMessages": 1, "returnImmediately": true}));
    eventually("the second key", SOON, async || caller.call(&method, request.clone()).await.is_ok()).await;

    eventually("both records", SOON, async || reads(&site, "root").await.len() == 2).await;
    let records = json!(reads(&site, "root").await).to_string();
    assert!(records.contains(second.id()) && records.contains(&site.security.key("subscriber").2), "{records}");
}

async fn reading_the_records_adds_one_record(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    assert_eq!(pull(&site, "subscriber", "p1/subscriptions/billing").await, 200);
    eventually("the topic", SOON, async || reads(&site, "root").await.len() == 1).await;

    site.as_root("PUT ops/subscriptions/archive", json!({"topic": "projects/ops/topics/landline-reads"})).await;
    for _ in 0..5 {
        assert_eq!(pull(&site, "root", "ops/subscriptions/archive").await, 200);
        eventually("its own record", SOON, async || reads(&site, "root").await.len() == 2).await;
    }
    assert_eq!(logged_reads(&site), 2);
}

async fn a_consumer_is_listed_with_its_principal(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let _stream = stream(&site, "subscriber").await;
    for caller in ["editor", "admin", "editor"] {
        assert_eq!(pull(&site, caller, "p1/subscriptions/billing").await, 200);
    }

    let expected = ["subscriber", "editor", "admin"].map(|name| format!("serviceAccount:{name}@p1.example"));
    let listed = site.json("viewer", "/subscriptions/p1/billing/consumers").await;
    let principals: Vec<_> = listed["consumers"].as_array().unwrap().iter().map(|item| item["principal"].clone()).collect();
    assert_eq!(principals, expected);

    for text in [site.run_as("viewer", "diagnose p1/billing").1, site.get("viewer", "/subscriptions/p1/billing").await.1] {
        assert!(expected.iter().all(|principal| text.contains(principal)), "{text}");
    }
}

async fn a_principal_is_shown_only_to_callers_with_credentials(backend: Backend) {
    let site = Site::start(backend, &[("ADMIN_PASSWORD_FILE", ""), ("ADMIN_REQUIRE_CREDENTIALS", "false")]).await;
    let _stream = stream(&site, "subscriber").await;

    let api = "/api/v1/subscriptions/p1/billing";
    for path in [format!("{api}/consumers"), format!("{api}/diagnosis"), "/subscriptions/p1/billing".to_owned()] {
        for (caller, is_shown) in [("anonymous", false), ("viewer", true)] {
            let (status, text) = site.get(caller, &path).await;
            assert_eq!((status, text.contains("subscriber@p1.example")), (200, is_shown), "{caller} {path}");
        }
    }
}

async fn only_enforce_records_reads(backend: Backend) {
    let site = Site::start(backend, &[("AUTH", "audit")]).await;
    site.as_root("POST p1/topics/orders:publish", messages(1)).await;
    assert_eq!(pull(&site, "subscriber", "p1/subscriptions/billing").await, 200);
    assert_eq!(logged_reads(&site), 0);
}
