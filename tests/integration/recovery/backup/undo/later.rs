//! An undo says what it cannot restore, and what it would restore twice.

use super::*;

for_every_backend!(
    a_purge_that_removed_nothing_is_not_undone_as_an_earlier_change,
    the_plan_warns_of_messages_that_are_back_already,
    a_change_at_the_storage_quota_is_announced_as_final,
);
tests_on! { [redis Redis] a_change_on_a_full_broker_is_announced_as_final }

/// Longer than a double click.
const PAUSE: Duration = Duration::from_millis(1100);

async fn seek_to(api: &Api, id: &str, target: &Value) {
    call(api, "POST", &format!("subscriptions/{id}:seek"), target.clone()).await;
}

async fn a_purge_that_removed_nothing_is_not_undone_as_an_earlier_change(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    for id in ["again", "constant", "replaced", "retried", "replayed"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish_texts(&orders, &["bad", "worse"]).await;

    let (now, far) = (json!({"time": timestamp(5).to_string()}), json!({"time": "2099-01-01T00:00:00Z"}));
    for (id, time) in [("again", &now), ("constant", &far), ("retried", &now), ("replayed", &now)] {
        seek_to(&api, id, time).await;
    }
    api.delete_subscription(&api.subscription("replaced")).await;
    subscribe(&api, "replaced", "orders", json!({})).await;
    let changes = undo_json(&fixture, "");

    tokio::time::sleep(PAUSE).await;
    seek(&api, "again", 5).await;
    seek(&api, "replayed", -3600).await;
    seek(&api, "replaced", 5).await;
    for (id, time) in [("constant", &far), ("retried", &now)] {
        seek_to(&api, id, time).await;
    }
    assert_eq!(undo_json(&fixture, ""), changes);

    for id in ["again", "constant", "replaced"] {
        let earlier = changes.iter().find(|change| change["name"] == api.subscription(id)).unwrap()["id"].as_str().unwrap();
        for option in ["", "--dry-run", "--discard"] {
            fails(&mut undo(&fixture, &format!("shop/{id} {option}")), &format!("2 messages, add --id {earlier}"));
        }
        drain(&api, id, 0).await;
        assert_eq!(restored(&fixture, &format!("shop/{id} --id {earlier}")), 2);
    }
    for id in ["retried", "replayed"] {
        assert_eq!(restored(&fixture, &format!("shop/{id}")), 2);
    }
}

async fn the_plan_warns_of_messages_that_are_back_already(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    let ids = ["snapshot", "drained", "replayed", "restored", "replaced", "untouched"];
    for id in ids {
        subscribe(&api, id, "orders", json!({"retainAckedMessages": id == "replayed"})).await;
    }
    api.publish_texts(&orders, &["a", "b"]).await;
    call(&api, "PUT", "snapshots/before", json!({"subscription": api.subscription("snapshot")})).await;
    succeeds(&mut landline(&fixture, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]));

    for id in ids.into_iter().filter(|id| *id != "replaced") {
        seek(&api, id, 5).await;
    }
    api.delete_subscription(&api.subscription("replaced")).await;
    subscribe(&api, "replaced", "orders", json!({})).await;

    for id in ["snapshot", "drained", "replaced"] {
        seek_to(&api, id, &json!({"snapshot": api.snapshot("before")})).await;
    }
    drain(&api, "drained", 2).await;
    drain(&api, "replaced", 2).await;
    seek(&api, "replayed", -3600).await;
    succeeds(&mut landline(&fixture, &["restore", "archive", "--only", "shop/restored"]));

    // This seek finds nothing to bring back.
    api.publish_texts(&orders, &["new"]).await;
    seek(&api, "untouched", -3600).await;

    for id in ids {
        let plan = undo_json(&fixture, &format!("shop/{id} --dry-run --append")).remove(0);
        assert_eq!(plan["warnings"].to_string().contains("duplicates"), id != "untouched", "{plan}");
    }
}

/// Returns standard error.
fn manage(fixture: &Fixture, line: &str) -> String {
    let mut command = landline(fixture, &line.split(' ').collect::<Vec<_>>());
    let output = command.args(["--endpoint", &fixture.nodes[0].address.to_string()]).output().unwrap();
    assert_ne!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

async fn a_change_at_the_storage_quota_is_announced_as_final(backend: Backend) {
    const FINAL: &str = "This is final and cannot be undone, because the project is near its quota";
    let (fixture, api, _password) = with_settings(backend, &[("UNDO_WINDOW", "1h"), ("LIMIT_STORED_BYTES", "1MB")]).await;
    let orders = api.create_topic("orders").await;
    for id in ["early", "deleted", "detached", "purged", "holder"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish_texts(&orders, &["small"]).await;
    assert!(!manage(&fixture, "subscriptions delete shop/early").contains("final"));

    api.publish(&orders, [incompressible(1, 900_000)]).await;
    subscribe(&api, "empty", "orders", json!({})).await;
    eventually("the measurement", SOON, async || manage(&fixture, "reset shop").contains(FINAL)).await;
    fs::write(fixture.folder.path().join("file.yaml"), "topics: [{name: projects/shop/topics/orders}]").unwrap();
    assert!(manage(&fixture, "apply -f file.yaml --prune shop --dry-run").contains(FINAL));

    for (line, is_final) in [
        ("subscriptions seek shop/purged --time=-PT1H", false),
        ("subscriptions seek shop/purged --time=2099-01-01T00:00:00Z", true),
        ("subscriptions delete shop/deleted", true),
        ("topics detach-subscription shop/detached", true),
        ("subscriptions delete shop/empty", false),
    ] {
        let told = manage(&fixture, line);
        assert_eq!(told.lines().next().is_some_and(|first| first.contains(FINAL)), is_final, "{line}: {told}");
    }
    eventually("the evictions", SOON, async || listed(&fixture) == ["delete empty"]).await;
}

async fn a_change_on_a_full_broker_is_announced_as_final(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;
    for seed in 0..8 {
        api.publish(&orders, [incompressible(seed, 1_000_000)]).await;
    }
    assert!(!manage(&fixture, "reset shop").contains("final"));

    limit_space(&mut fixture, 8).await;
    assert!(manage(&fixture, "subscriptions delete shop/billing").contains("the broker lacks the space"));
}
