//! Reviewing keys and grants.

use std::fs;

use serde_json::{Value, json};

use super::site::Site;
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
    repository::manual,
};

for_every_backend!(
    #[before_commit(Embedded)]
    every_grant_is_listed_with_its_source
);
for_one_backend!(a_key_can_expire, a_missing_encryption_key_is_named);

async fn a_key_can_expire(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let keys = |line: &str| site.run(&format!("keys {line} --set AUTH_KEYS_FILE=keys.json"));
    let file = site.security.path("keys.json");
    assert_eq!(keys("create --out lasting.json --email viewer@p1.example").0, 0);
    assert!(fs::read_to_string(&file).unwrap().contains("\"format\": 1"));

    assert_eq!(keys("create --out brief.json --email viewer@p1.example --expires-in 0s").0, 2);
    assert_eq!(keys("create --out brief.json --email viewer@p1.example --expires-in 1s").0, 0);
    assert!(fs::read_to_string(&file).unwrap().contains("\"format\": 2"));
    eventually("the key expires", SOON, async || site.run_as("brief", "diagnose").1.contains("key has expired")).await;
    let log = site.fixture.nodes[0].log_tail();
    assert!(log.lines().any(|line| line.contains("key has expired") && line.contains("viewer@p1.example")), "{log}");
    assert_eq!(site.get("anonymous", "/metrics").await.1.matches("landline_key_expiry_timestamp_seconds{").count(), 1);

    fs::write(&file, manual::read("tests/formats/keys-2.json")).unwrap();
    assert_eq!(keys("list").1, "old serviceAccount:orders@shop.example\n");
    assert!(keys("list --long").1.ends_with(" created 2023-11-14T22:13:20Z expired 2024-02-12T22:13:20Z\n"));
}

async fn every_grant_is_listed_with_its_source(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let grant = json!({"policy": {"bindings": [{"role": "roles/pubsub.subscriber", "members": ["domain:Shop.example"]}]}});
    site.as_root("POST p1/subscriptions/billing:setIamPolicy", grant.clone()).await;
    site.as_root("POST p1/subscriptions/letters:setIamPolicy", grant).await;
    site.as_root("DELETE p1/subscriptions/letters", Value::Null).await;
    let review = |principal: &str| site.run_as("root", &format!("access {principal}")).1;

    let expected = "projects/p1/subscriptions/billing: roles/pubsub.subscriber, granted to domain:Shop.example by setIamPolicy";
    assert_eq!(review("user:ann@shop.example"), format!("{expected}\n  pubsub.subscriptions: consume\n"));
    assert_eq!(review("user:partner:ann@shop.example"), "No roles are granted.\n");
    assert!(review("ann@shop.example").contains("must be serviceAccount:EMAIL"));

    let key = &site.security.key("publisher").2;
    assert!(
        review("serviceAccount:publisher@p1.example").contains(&format!("AUTH_POLICY_FILE\n  pubsub.topics: publish\nKey {key}"))
    );
    let root = review("serviceAccount:root@p1.example");
    assert!(root.starts_with("projects/*") && root.contains("by AUTH_ADMINS") && root.contains("actAs"), "{root}");
}

async fn a_missing_encryption_key_is_named(backend: Backend) {
    let key = "projects/p1/locations/eu/keyRings/r/cryptoKeys/k";
    let mut preload = tempfile::NamedTempFile::new().unwrap();
    serde_json::to_writer(&mut preload, &json!({"topics": [{"name": "projects/p1/topics/cards", "kmsKeyName": key}]})).unwrap();
    let path = preload.path().to_str().unwrap();
    let site = Site::start(backend, &[("PRELOAD_FILE", path)]).await;

    assert!(site.get("viewer", "/topics/p1/cards").await.1.contains("This node lacks the key"));
    let (code, output) = site.run(&format!("check-config --set PRELOAD_FILE={path}"));
    assert!(code == 0 && output.contains("cards: publishes will fail") && output.contains(key), "{output}");
}
