//! When each key was last used.

use std::time::Duration;

use reqwest::Method;
use serde_json::Value;

use super::{
    readers::stream,
    site::{Site, send},
};
use crate::{
    fixture::{
        Backend, eventually,
        keys::{GRANT, now},
        wait::SOON,
    },
    for_every_backend, for_one_backend, for_two_nodes,
};

for_every_backend!(every_kind_of_use_counts, the_last_use_survives_a_restart, a_crash_makes_no_key_look_unused);
for_two_nodes!(
    a_rolling_restart_leaves_no_gap,
    a_revoked_key_is_listed_while_any_node_accepts_it,
    nothing_is_unused_while_a_node_does_not_reply
);
for_one_backend!(a_stream_counts_in_audit_mode_too);

async fn usage(site: &Site, name: &str) -> Value {
    let keys = site.json("password", "/keys").await["keys"].clone();
    keys.as_array().unwrap().iter().find(|key| key["id"] == site.security.key(name).2).unwrap().clone()
}

async fn last_used(site: &Site, name: &str) -> Option<u64> {
    usage(site, name).await["last_used"].as_u64()
}

/// Returns a time that is later than that of every earlier use.
async fn next_second() -> u64 {
    tokio::time::sleep(Duration::from_millis(1100)).await;
    now()
}

fn restart_cleanly(site: &mut Site, node: usize) {
    let node = &mut site.fixture.nodes[node];
    node.terminate();
    assert!(node.wait(SOON).unwrap().success());
    node.restart();
}

async fn is_complete(site: &Site) -> bool {
    let (status, text) = site.get("password", "/api/v1/keys").await;
    status == 200 && !text.contains("\"complete_since\":null")
}

async fn every_kind_of_use_counts(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let api = format!("http://{}", site.fixture.nodes[0].address);
    let form =
        format!("grant_type={GRANT}&assertion={}", site.security.key("viewer").1.sign("https://oauth2.googleapis.com/token"));
    let (_, minted) = send(site.request("anonymous", Method::POST, &format!("{api}/token")).body(form)).await;
    let minted: Value = serde_json::from_str(&minted).unwrap();
    assert!(last_used(&site, "viewer").await.is_some());

    let list = async || {
        let request = site.request("anonymous", Method::GET, &format!("{api}/v1/projects/p1/topics"));
        assert_eq!(send(request.bearer_auth(minted["access_token"].as_str().unwrap())).await.0, 200);
    };
    list().await;
    let _stream = stream(&site, "subscriber").await;
    let tail = format!("{}/api/v1/subscriptions/p1/billing/tail", site.admin);
    let _tail = site.request("admin", Method::GET, &tail).send().await.unwrap();

    let later = next_second().await;
    list().await;
    assert_eq!(site.get("editor", "/api/v1/diagnosis").await.0, 200);
    for name in ["viewer", "subscriber", "admin", "editor"] {
        assert!(last_used(&site, name).await >= Some(later), "{name}");
    }

    let (_, listed) = site.run_as("root", "keys usage");
    assert!(listed.contains("viewer@p1.example last used 2") && listed.contains("nobody@p1.example unused since 2"), "{listed}");
    assert_eq!(site.run_as("admin", "keys usage").0, 1);
}

async fn the_last_use_survives_a_restart(backend: Backend) {
    let mut site = Site::start(backend, &[]).await;
    site.rest("viewer", "GET p1/topics", Value::Null).await;
    last_used(&site, "viewer").await.unwrap();

    // This use is too close to the first one for a write of its own.
    let later = next_second().await;
    site.rest("viewer", "GET p1/topics", Value::Null).await;
    let used = last_used(&site, "viewer").await;
    assert!(used >= Some(later));

    (0..site.fixture.nodes.len()).for_each(|node| restart_cleanly(&mut site, node));
    eventually("the nodes", SOON, async || is_complete(&site).await).await;
    assert_eq!((last_used(&site, "viewer").await, last_used(&site, "nobody").await), (used, None));
}

async fn a_crash_makes_no_key_look_unused(backend: Backend) {
    let mut site = Site::start(backend, &[]).await;
    let later = next_second().await;
    site.rest("viewer", "GET p1/topics", Value::Null).await;
    site.fixture.nodes[0].restart();

    eventually("the nodes", SOON, async || is_complete(&site).await).await;
    for name in ["viewer", "nobody"] {
        assert!(usage(&site, name).await["unused_since"].as_u64() >= Some(later), "{name}");
    }
}

async fn a_rolling_restart_leaves_no_gap(backend: Backend) {
    let mut site = Site::start(backend, &[]).await;
    let later = next_second().await;
    for node in 0..2 {
        restart_cleanly(&mut site, node);
        eventually("the nodes", SOON, async || is_complete(&site).await).await;
    }
    assert!(usage(&site, "nobody").await["unused_since"].as_u64().unwrap() < later);
}

async fn a_revoked_key_is_listed_while_any_node_accepts_it(backend: Backend) {
    let mut site = Site::start(backend, &[]).await;
    let (current, stale) = (site.security.path("keys.json"), site.security.path("stale.json"));
    std::fs::copy(&current, &stale).unwrap();
    let settings = [("AUTH_KEYS_FILE", stale.to_str().unwrap()), ("NODE_ID", "stale")];
    site.fixture.nodes[0].spec.env.extend(settings.map(|(name, value)| (format!("CONNECTORS_GCP_{name}"), value.to_owned())));
    restart_cleanly(&mut site, 0);

    let id = &site.security.key("viewer").2;
    assert_eq!(site.run(&format!("keys delete {id} --set AUTH_KEYS_FILE=keys.json")).0, 0);
    let listed = || site.run_as("root", "keys usage").1;
    let is_named = |line: &str| line.starts_with(id) && line.ends_with("; accepted only by stale");
    eventually("the other node's key", SOON, async || listed().lines().any(is_named)).await;
    assert_eq!(listed().matches("accepted only by").count(), 1);

    std::fs::copy(&current, &stale).unwrap();
    eventually("the revocation", SOON, async || !listed().contains(id)).await;
}

async fn nothing_is_unused_while_a_node_does_not_reply(backend: Backend) {
    let mut site = Site::start(backend, &[]).await;
    let later = next_second().await;
    site.fixture.nodes[0].kill();

    // The node's heartbeat may have expired on a slow machine.
    let since = usage(&site, "nobody").await["unused_since"].as_u64();
    assert!(since.is_none_or(|since| since >= later));
}

async fn a_stream_counts_in_audit_mode_too(backend: Backend) {
    let site = Site::start(backend, &[("AUTH", "audit")]).await;
    let _stream = stream(&site, "subscriber").await;
    let later = next_second().await;
    assert!(last_used(&site, "subscriber").await >= Some(later));
}
