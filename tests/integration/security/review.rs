//! Reviewing keys and grants.

use std::fs;

use serde_json::{Value, json};

use super::site::{Site, binding};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
    repository::manual,
};

for_every_backend!(
    #[before_commit(Embedded)]
    every_grant_is_listed_with_its_source,
    everyone_who_can_get_a_topic_s_messages_is_listed
);
for_one_backend!(a_review_says_when_grants_restrict_nobody, a_key_can_expire, a_missing_encryption_key_is_named);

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

async fn everyone_who_can_get_a_topic_s_messages_is_listed(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let (orders, dead) = ("projects/p1/topics/orders", "projects/p1/topics/dead");
    let push = json!({"pushEndpoint": "http://127.0.0.1:9/hunter2?hunter2"});
    let copy = json!({"topic": orders, "pushConfig": push, "deadLetterPolicy": {"deadLetterTopic": dead}});
    site.as_root("PUT hidden/subscriptions/copy", copy).await;
    site.as_root("PUT p1/subscriptions/back", json!({"topic": dead, "deadLetterPolicy": {"deadLetterTopic": orders}})).await;
    site.as_root("PUT p1/snapshots/saved", json!({"subscription": "projects/p1/subscriptions/billing"})).await;
    for (path, binding) in [
        ("topics/orders", json!({"role": "roles/pubsub.publisher", "members": ["group:shops"]})),
        ("subscriptions/letters", binding("subscriber", "nobody")),
        ("snapshots/saved", json!({"role": "roles/pubsub.subscriber", "members": ["user:ann@shop.example"]})),
    ] {
        site.as_root(&format!("POST p1/{path}:setIamPolicy"), json!({"policy": {"bindings": [binding]}})).await;
    }

    let members = async |name: &str| {
        let review = site.json("root", &format!("/access?resource={name}")).await;
        let describe = |reached: &Value| {
            let members = reached["grants"].as_array().unwrap().iter().map(|grant| grant["member"].as_str().unwrap());
            let mut members: Vec<_> = members.map(|member| member.split([':', '@']).nth(1).unwrap()).collect();
            members.sort_unstable();
            format!("{}: {}", reached["name"].as_str().unwrap().rsplit('/').next().unwrap(), members.join(" "))
        };
        review["resources"].as_array().unwrap().iter().map(describe).collect::<Vec<_>>()
    };
    let expected = [
        "orders: admin editor publisher root shops subscriber viewer",
        "copy: rival root",
        "billing: admin editor root subscriber",
        "saved: admin ann editor root subscriber",
        "dead: admin editor root subscriber",
        "back: admin editor root subscriber",
        "letters: admin editor nobody root subscriber",
    ];
    assert_eq!(members(orders).await, expected);
    assert_eq!(members("projects/p1/subscriptions/billing").await, ["billing: admin editor root subscriber viewer", expected[3]]);
    assert_eq!(members("projects/p1").await, ["p1: admin ann editor nobody publisher root shops subscriber viewer"]);

    let (_, text) = site.run_as("root", &format!("access {orders}"));
    for part in ["push endpoint http://127.0.0.1:9\n", "by AUTH_ADMINS", "the admin password", &site.security.key("nobody").2] {
        assert!(text.contains(part) && !text.contains("hunter2"), "{part}: {text}");
    }
    for (caller, names) in [("admin", orders), ("root", "projects/p1/topics/odrers"), ("root", "projects/p1 allUsers")] {
        assert_eq!(site.run_as(caller, &format!("access {names}")).0, 1, "{caller} {names}");
    }
}

async fn a_review_says_when_grants_restrict_nobody(backend: Backend) {
    let site = Site::start(backend, &[("AUTH", "audit")]).await;
    let (_, text) = site.run(&format!("access projects/p1/topics/orders --admin {} --password-file password", site.admin));
    assert!(text.starts_with("AUTH is not enforce, so anyone"), "{text}");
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
    assert_eq!(review("user:Root@p1.example"), root);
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
