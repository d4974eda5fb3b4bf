//! Who may set a topic's labels for expiry, and who learns what holds a project's storage.

use reqwest::Method;
use serde_json::{Value, json};

use super::site::{Site, binding, policy, send};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_one_backend,
};

for_one_backend!(the_labels_need_the_permission_to_delete_subscriptions, only_those_who_may_list_a_subscription_learn_its_size);

fn expiring(after: &str) -> Value {
    json!({"landline-expire-after": after, "landline-expire-prefix": "pod-"})
}

async fn the_labels_need_the_permission_to_delete_subscriptions(backend: Backend) {
    let site = Site::start(backend, &[("UNDO_WINDOW", "1h")]).await;
    let permissions = ["create", "get", "update", "delete"].map(|verb| format!("pubsub.topics.{verb}"));
    let mut policy = policy();
    policy["roles"] = json!({"projects/p1/roles/topics": permissions});
    let grant = json!({"role": "projects/p1/roles/topics", "members": binding("viewer", "nobody")["members"]});
    policy["projects"]["p1"].as_array_mut().unwrap().push(grant);
    site.security.write_policy(&policy);
    eventually("the role", SOON, async || site.rest("nobody", "GET p1/topics/orders", Value::Null).await == 200).await;

    let update = async |caller: &str, labels: Value| {
        site.rest(caller, "PATCH p1/topics/orders", json!({"topic": {"labels": labels}, "updateMask": "labels"})).await
    };
    assert_eq!(site.rest("nobody", "PUT p1/topics/events", json!({"labels": expiring("10m")})).await, 403);
    assert_eq!(update("nobody", expiring("10m")).await, 403);
    assert_eq!(update("editor", expiring("10m")).await, 200);
    assert_eq!(update("nobody", expiring("10m")).await, 200);
    assert_eq!(update("nobody", expiring("1m")).await, 403);

    let expiry = async || site.json("viewer", "/topics/p1/orders/diagnosis").await["expiry"]["after_seconds"].take();
    assert_eq!(expiry().await, 600);

    assert_eq!(site.rest("nobody", "DELETE p1/topics/orders", Value::Null).await, 200);
    let undo = json!({"name": "p1/orders"}).to_string();
    let (status, text) = site.post("nobody", "/api/v1/undo", &undo).await;
    assert!(status == 403 && text.contains("pubsub.subscriptions.delete"), "{text}");

    assert_eq!(site.post("editor", "/api/v1/undo", &undo).await.0, 200);
    assert_eq!(expiry().await, 600);
    assert_eq!(update("nobody", json!({})).await, 200);
}

async fn only_those_who_may_list_a_subscription_learn_its_size(backend: Backend) {
    let site = Site::start(backend, &[("LIMIT_STORED_BYTES", "10000")]).await;
    let publish = async |caller: &str| {
        let url = format!("http://{}/v1/projects/p1/topics/orders:publish", site.fixture.nodes[0].address);
        send(site.request(caller, Method::POST, &url).body(json!({"messages": [{"data": "A".repeat(16_000)}]}).to_string())).await
    };
    eventually("the quota", SOON, async || publish("editor").await.0 == 429).await;

    for (caller, is_named) in [("editor", true), ("publisher", false)] {
        let (_, error) = publish(caller).await;
        assert!(error.contains("landline diagnose") && error.contains("subscriptions/billing") == is_named, "{error}");
    }

    for path in ["/api/v1/storage", "/api/v1/diagnosis", "/storage", "/"] {
        for (caller, is_listed) in [("viewer", true), ("publisher", false), ("rival", false)] {
            let (status, text) = site.get(caller, path).await;
            let command = "landline diagnose projects/p1/subscriptions/billing";
            assert_eq!((status, text.contains(command)), (200, is_listed), "{caller} {path}");
        }
    }

    // An empty list would look like a project that holds nothing.
    for (caller, may_list) in [("viewer", true), ("publisher", false)] {
        assert_eq!(site.json(caller, "/diagnosis").await["may_list"], may_list);
        assert_eq!(site.get(caller, "/api/v1/storage?project=p1").await.0, if may_list { 200 } else { 403 });
    }
}
