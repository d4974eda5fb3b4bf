//! The quotas of single projects.

use serde_json::{Value, json};

use super::site::{Site, messages, policy, send};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_reloaded_backlog_quota_applies_to_one_project_and_is_reported,
    a_topic_owner_is_warned_of_a_full_subscriber_and_can_detach_it,
    a_subscriber_stops_no_topic_by_a_replay_or_a_new_subscription,
);
for_one_backend!(
    the_settings_are_the_defaults,
    a_count_quota_fails_at_once_and_names_its_source,
    a_restore_completes_within_the_quotas_or_changes_nothing
);

fn set_quotas(site: &Site, quotas: Value) {
    let mut policy = policy();
    policy["quotas"] = quotas;
    site.security.write_policy(&policy);
}

async fn a_reloaded_backlog_quota_applies_to_one_project_and_is_reported(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let publish = async || site.rest("publisher", "POST p1/topics/orders:publish", messages(200)).await;
    site.as_root("POST hidden/topics/hidden-topic:publish", messages(200)).await;
    assert_eq!(publish().await, 200);

    set_quotas(&site, json!({"p1": {"backlog_bytes": "1kB"}}));
    eventually("the quota applies", SOON, async || publish().await == 429).await;
    assert_eq!(publish().await, 429);
    site.as_root("POST hidden/topics/hidden-topic:publish", messages(1)).await;

    let metrics = reqwest::get(format!("http://{}/metrics", site.fixture.admins[0])).await.unwrap().text().await.unwrap();
    for sample in [
        r#"landline_project_quota_limit{project_id="p1",quota="backlog_bytes"} 1000"#,
        r#"landline_project_quota_refusals_total{project_id="p1",quota="backlog_bytes"} 2"#,
        r#"landline_topic_send_requests_total{project_id="p1",topic_id="orders",response_class="invalid"} 2"#,
    ] {
        assert!(metrics.lines().any(|line| line == sample), "{sample}");
    }
    assert_eq!(site.fixture.nodes[0].log_tail().matches("a quota is rejecting requests").count(), 1);

    let summary = "of its backlog_bytes quota. Rejected requests: 2.";
    eventually("any node reports it", SOON, async || site.run_as("viewer", "diagnose").1.contains(summary)).await;
    assert!(site.run_as("viewer", "diagnose p1/letters").1.contains("ERROR quota_exceeded"));
    assert!(site.get("viewer", "/").await.1.contains("backlog_bytes"));
    assert!(!site.get("rival", "/").await.1.contains("backlog_bytes"));
    assert_eq!(site.json("rival", "/diagnosis").await["quotas"], json!([]));

    set_quotas(&site, json!({}));
    eventually("the quota is removed", SOON, async || publish().await == 200).await;
}

async fn the_settings_are_the_defaults(backend: Backend) {
    let site = Site::start(backend, &[("LIMIT_TOPICS", "1"), ("LIMIT_SUBSCRIPTIONS", "1")]).await;
    let create = async |project: &str| site.rest("root", &format!("PUT {project}/topics/more"), json!({})).await;
    assert_eq!(create("p1").await, 429);

    set_quotas(&site, json!({"p1": {"topics": 0, "publish_bytes_per_second": 1}}));
    eventually("the limit is lifted", SOON, async || create("p1").await == 200).await;
    assert_eq!(create("hidden").await, 429);
    eventually("the record", SOON, async || site.fixture.nodes[0].log_tail().contains("fields=\"quotas.p1\"")).await;
    assert_eq!(site.rest("root", "PUT p1/subscriptions/more", json!({"topic": "projects/p1/topics/more"})).await, 429);

    site.as_root("POST p1/topics/more:publish", messages(200)).await;
    assert_eq!(site.rest("root", "POST p1/topics/more:publish", messages(1)).await, 429);
}

async fn a_count_quota_fails_at_once_and_names_its_source(backend: Backend) {
    let site = Site::start(backend, &[("LIMIT_TOPICS", "1")]).await;
    set_quotas(&site, json!({"p1": {"topics": 2}}));
    eventually("the reload", SOON, async || site.fixture.nodes[0].log_tail().contains("reloaded the policy file")).await;

    let endpoint = site.fixture.nodes[0].address;
    for (project, source) in [("p1", "its topics quota in AUTH_POLICY_FILE, which is 2"), ("hidden", "LIMIT_TOPICS, which is 1")]
    {
        let (code, output) = site.run(&format!("topics create {project}/more --endpoint {endpoint} --key-file root.json"));
        assert!(code == 1 && output.contains(source) && !output.contains("retrying"), "{output}");
    }
}

async fn a_topic_owner_is_warned_of_a_full_subscriber_and_can_detach_it(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    set_quotas(&site, json!({"hidden": {"stored_bytes": "100kB"}}));
    for id in ["copy", "other-copy", "third-copy"] {
        let subscription = json!({"topic": "projects/p1/topics/orders", "filter": format!("NOT attributes:{id}")});
        site.as_root(&format!("PUT hidden/subscriptions/{id}"), subscription).await;
    }
    site.as_root("PUT hidden/snapshots/kept", json!({"subscription": "projects/hidden/subscriptions/copy"})).await;
    let delete_snapshot = async |caller| site.rest(caller, "DELETE hidden/snapshots/kept", Value::Null).await;
    let publish = async |bytes: usize| {
        let url = format!("http://{}/v1/projects/p1/topics/orders:publish", site.fixture.nodes[0].address);
        let body = json!({"messages": [{"data": "eHh4".repeat(bytes / 3)}]});
        send(site.request("publisher", reqwest::Method::POST, &url).body(body.to_string())).await
    };

    // Three subscriptions have the message, and it counts once.
    assert_eq!(publish(85_000).await.0, 200);
    let warning = "projects/p1/topics/orders feeds projects/hidden/subscriptions/copy, whose project uses 8";
    eventually("the warning", SOON, async || site.get("viewer", "/").await.1.contains(warning)).await;
    let metrics = site.get("anonymous", "/metrics").await.1;
    assert!(metrics.contains(r#"landline_project_quota_usage{project_id="p1",quota="subscriber_stored_percent"} 8"#));
    assert!(metrics.contains(r#"landline_project_quota_usage{project_id="hidden",quota="stored_bytes"} 8"#));

    assert_eq!(delete_snapshot("editor").await, 403);

    assert_eq!(publish(20_000).await.0, 200);
    eventually("the limit", SOON, async || publish(3).await.0 == 429).await;
    // The backlogs are read one after the other, so any of them can be the largest.
    let (_, error) = publish(3).await;
    assert!(error.contains("detach its subscription projects/hidden/subscriptions/") && error.contains("copy."), "{error}");
    assert!(error.contains("has reached its stored_bytes quota in AUTH_POLICY_FILE"), "{error}");
    assert_eq!(site.rest("publisher", "POST p1/topics/dead:publish", messages(1)).await, 200);
    eventually("the finding", SOON, async || site.run_as("viewer", "diagnose p1/billing").1.contains("quota_exceeded")).await;

    for id in ["copy", "other-copy", "third-copy"] {
        assert_eq!(site.rest("editor", &format!("POST hidden/subscriptions/{id}:detach"), Value::Null).await, 200);
    }
    let remedy = "delete its snapshot projects/hidden/snapshots/kept";
    eventually("the snapshot is named", SOON, async || publish(3).await.1.contains(remedy)).await;
    assert_eq!(delete_snapshot("publisher").await, 403);
    assert_eq!(delete_snapshot("editor").await, 200);
    eventually("publishes are accepted", SOON, async || publish(3).await.0 == 200).await;
}

async fn a_restore_completes_within_the_quotas_or_changes_nothing(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let archive = site.fixture.folder.path().join("archive");
    assert_eq!(site.run_as("root", &format!("backup --out {}", archive.display())).0, 0);
    let restore = |flags: &str| site.run_as("root", &format!("restore {} --only p1 --as copy{flags}", archive.display()));

    set_quotas(&site, json!({"copy": {"subscriptions": 1}}));
    eventually("the quota applies", SOON, async || restore(" --dry-run").0 == 1).await;
    assert!(restore("").1.contains("would exceed the quota of project copy"));
    assert_eq!(site.rest("root", "GET copy/topics/orders", Value::Null).await, 404);

    set_quotas(&site, json!({"copy": {"requests_per_second": 2}}));
    eventually("the quota is raised", SOON, async || restore(" --dry-run").0 == 0).await;
    assert_eq!(restore("").0, 0);
}

async fn a_subscriber_stops_no_topic_by_a_replay_or_a_new_subscription(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    set_quotas(&site, json!({"hidden": {"stored_bytes": "1kB"}}));
    site.as_root("PUT p1/topics/kept", json!({"messageRetentionDuration": "3600s"})).await;
    site.as_root("POST p1/topics/kept:publish", messages(200)).await;

    let attach = async |id: &str, topic: &str| {
        site.rest("root", &format!("PUT hidden/subscriptions/{id}"), json!({"topic": format!("projects/p1/topics/{topic}")}))
            .await
    };
    assert_eq!(attach("replay", "kept").await, 200);
    site.as_root("POST hidden/subscriptions/replay:seek", json!({"time": "2000-01-01T00:00:00Z"})).await;
    let is_full = async || site.rest("root", "POST hidden/topics/hidden-topic:publish", messages(0)).await == 429;
    eventually("the limit", SOON, is_full).await;

    site.as_root("POST p1/topics/kept:publish", messages(1)).await;
    assert_eq!([attach("new", "orders").await, attach("replay", "kept").await], [429, 409]);
}
