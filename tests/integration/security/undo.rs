//! Who may undo a change, and the quota for what is kept.

use serde_json::{Value, json};

use super::site::{Site, binding, messages, policy};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
};

for_one_backend!(
    an_undo_needs_the_permission_that_made_the_change,
    a_removed_role_neither_undoes_nor_returns,
    a_topic_does_not_bring_back_what_another_caller_has_deleted
);
for_every_backend!(
    #[before_commit(Embedded)]
    kept_messages_count_as_stored_and_fail_no_publish
);

const WINDOW: [(&str, &str); 1] = [("UNDO_WINDOW", "1h")];

async fn actions(site: &Site, caller: &str) -> Vec<Value> {
    site.json(caller, "/undo").await["changes"].as_array().unwrap().iter().map(|change| change["action"].clone()).collect()
}

async fn undo(site: &Site, caller: &str, request: Value) -> u16 {
    site.post(caller, "/api/v1/undo", &request.to_string()).await.0
}

async fn an_undo_needs_the_permission_that_made_the_change(backend: Backend) {
    let site = Site::start(backend, &WINDOW).await;
    site.as_root("PUT hidden/subscriptions/guest", json!({"topic": "projects/p1/topics/orders"})).await;
    site.as_root("POST p1/subscriptions/billing:setIamPolicy", json!({"policy": {"bindings": [binding("admin", "nobody")]}}))
        .await;
    site.as_root("POST p1/topics/dead:publish", messages(1)).await;

    assert_eq!(site.rest("subscriber", "POST p1/subscriptions/letters:seek", json!({"time": "2100-01-01T00:00:00Z"})).await, 200);
    assert_eq!(site.rest("editor", "DELETE p1/subscriptions/billing", Value::Null).await, 200);
    assert_eq!(site.rest("admin", "POST hidden/subscriptions/guest:detach", json!({})).await, 200);
    assert_eq!(site.rest("rival", "DELETE hidden/subscriptions/guest", Value::Null).await, 200);

    assert_eq!(actions(&site, "admin").await, ["detach", "delete", "purge"]);
    assert_eq!(actions(&site, "subscriber").await, ["purge"]);
    assert_eq!(site.json("admin", "/undo").await["changes"][1]["actor"], "serviceAccount:editor@p1.example");

    // The policy of a deleted subscription went with it.
    for caller in ["viewer", "rival", "nobody"] {
        assert!(actions(&site, caller).await.is_empty());
        assert_eq!(undo(&site, caller, json!({"name": "p1/billing"})).await, 403);
        assert_eq!(undo(&site, caller, json!({"name": "p1/billing", "discard": true})).await, 403);
    }

    // The owner of a subscription cannot return it to a topic that has detached it.
    assert_eq!(undo(&site, "rival", json!({"name": "hidden/guest"})).await, 404);

    // The owner of the topic cannot create one in another project.
    assert_eq!(undo(&site, "admin", json!({"name": "hidden/guest"})).await, 403);
    assert_eq!(undo(&site, "root", json!({"name": "hidden/guest"})).await, 200);

    // Neither can it return a deleted one to a topic that it may not subscribe to.
    assert_eq!(site.rest("rival", "DELETE hidden/subscriptions/guest", Value::Null).await, 200);
    assert_eq!(undo(&site, "rival", json!({"name": "hidden/guest"})).await, 403);

    for beyond_consuming in [json!({"name": "p1/letters", "as": "copy"}), json!({"name": "p1/letters", "discard": true})] {
        assert_eq!(undo(&site, "subscriber", beyond_consuming).await, 403);
    }
    for (caller, name) in [("editor", "p1/billing"), ("subscriber", "p1/letters")] {
        assert_eq!(undo(&site, caller, json!({"name": name})).await, 200);
    }
}

async fn a_removed_role_neither_undoes_nor_returns(backend: Backend) {
    let site = Site::start(backend, &WINDOW).await;
    let set_policy = async |id: &str, bindings: &[Value]| {
        site.as_root(&format!("POST p1/subscriptions/{id}:setIamPolicy"), json!({"policy": {"bindings": bindings}})).await;
    };
    let may_pull = async |id: &str| {
        site.rest("nobody", &format!("POST p1/subscriptions/{id}:pull"), json!({"maxMessages": 1, "returnImmediately": true}))
            .await
            == 200
    };

    let ids = ["purged", "detached", "detached-and-deleted", "replaced"];
    let create =
        async |id: &str| site.as_root(&format!("PUT p1/subscriptions/{id}"), json!({"topic": "projects/p1/topics/orders"})).await;
    for id in ids {
        create(id).await;
        set_policy(id, &[binding("admin", "nobody")]).await;
    }
    site.as_root("POST p1/topics/orders:publish", messages(1)).await;

    assert_eq!(site.rest("nobody", "POST p1/subscriptions/purged:seek", json!({"time": "2100-01-01T00:00:00Z"})).await, 200);
    site.as_root("POST p1/subscriptions/detached:detach", json!({})).await;
    site.as_root("POST p1/subscriptions/detached-and-deleted:detach", json!({})).await;
    site.as_root("DELETE p1/subscriptions/replaced", Value::Null).await;
    create("replaced").await;
    set_policy("replaced", &[binding("admin", "nobody")]).await;
    assert_eq!(actions(&site, "nobody").await, ["delete", "purge"]);

    for id in ids {
        set_policy(id, &[]).await;
    }
    site.as_root("DELETE p1/subscriptions/detached-and-deleted", Value::Null).await;

    assert!(actions(&site, "nobody").await.is_empty());
    for (id, target) in ids.into_iter().zip(["purged-copy", "detached", "detached-and-deleted", "replaced-copy"]) {
        let name = format!("p1/{id}");
        assert_eq!(undo(&site, "nobody", json!({"name": name})).await, 403, "{id}");
        assert_eq!(undo(&site, "nobody", json!({"name": name, "discard": true})).await, 403, "{id}");

        assert_eq!(undo(&site, "admin", json!({"name": name, "as": target})).await, 200, "{id}");
        assert!(!may_pull(target).await, "{id}");
    }
}

async fn a_topic_does_not_bring_back_what_another_caller_has_deleted(backend: Backend) {
    let site = Site::start(backend, &WINDOW).await;
    site.as_root("PUT p1/subscriptions/partner", json!({"topic": "projects/p1/topics/orders"})).await;
    for (caller, path) in [("admin", "subscriptions/partner"), ("editor", "subscriptions/billing"), ("editor", "topics/orders")] {
        assert_eq!(site.rest(caller, &format!("DELETE p1/{path}"), Value::Null).await, 200);
    }

    assert_eq!(undo(&site, "editor", json!({"name": "p1/orders"})).await, 200);
    assert_eq!(site.rest("editor", "GET p1/subscriptions/billing", Value::Null).await, 200);
    assert_eq!(site.rest("editor", "GET p1/subscriptions/partner", Value::Null).await, 404);
}

async fn kept_messages_count_as_stored_and_fail_no_publish(backend: Backend) {
    let site = Site::start(backend, &WINDOW).await;
    let publish = async |topic: &str| {
        let body = json!({"messages": vec![json!({"data": "A".repeat(1332)}); 10]});
        assert_eq!(site.rest("publisher", &format!("POST p1/topics/{topic}:publish"), body).await, 200);
    };
    let mut policy = policy();
    policy["quotas"] = json!({"p1": {"stored_bytes": "100kB"}});
    site.security.write_policy(&policy);

    for _ in 0..6 {
        publish("orders").await;
    }
    site.as_root("DELETE p1/subscriptions/billing", Value::Null).await;

    eventually("the kept bytes count", SOON, async || {
        let metrics = reqwest::get(format!("http://{}/metrics", site.fixture.admins[0])).await.unwrap().text().await.unwrap();
        let prefix = r#"landline_project_quota_usage{project_id="p1",quota="stored_bytes"} "#;
        metrics.lines().filter_map(|line| line.strip_prefix(prefix)?.parse::<f64>().ok()).any(|bytes| bytes >= 60_000.0)
    })
    .await;
    assert_eq!(actions(&site, "admin").await, ["delete"]);

    for _ in 0..7 {
        publish("dead").await;
    }
    eventually("they make way", SOON, async || actions(&site, "admin").await.is_empty()).await;
    let is_recorded = async || site.fixture.nodes.iter().any(|node| node.log_tail().contains("near the quota for stored bytes"));
    eventually("the audit record", SOON, is_recorded).await;
    publish("dead").await;
}
