//! The audit log.

use std::fs;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    Caller, PUBLISHER, matrix,
    site::{Site, binding, messages, policy, send},
};
use crate::{
    fixture::{Backend, eventually, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_purge_is_recorded_with_its_caller_and_backlog,
    a_team_lists_only_its_own_activity,
    a_deleted_topic_is_replaced_and_its_records_are_kept,
    activity_is_paged_from_the_newest_record,
);
for_one_backend!(
    every_changing_rpc_has_one_record,
    a_denial_names_its_rpc,
    activity_is_filtered_and_uses_plain_words,
    a_change_across_projects_is_in_the_activity_of_both,
    an_entry_has_the_fields_that_detection_rules_read,
    a_record_has_no_secret_and_no_forged_line,
    a_policy_change_lists_its_grants,
    a_rejected_assertion_is_recorded,
    pruning_keeps_the_records_and_detaching_is_reported
);

const JSON_LOG: [(&str, &str); 2] = [("LOG", "off,landline::audit=off"), ("LOG_FORMAT", "json")];
const TOPIC: (&str, &str) = ("AUDIT_TOPIC", "projects/ops/topics/audit");

fn log(site: &Site) -> String {
    site.fixture.nodes.iter().map(|node| fs::read_to_string(&node.spec.log).unwrap()).collect()
}

/// The logged records of a caller.
fn records(site: &Site, caller: &str) -> Vec<Value> {
    let text = log(site);
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["caller"].as_str().is_some_and(|name| name.contains(caller))).collect()
}

async fn every_changing_rpc_has_one_record(backend: Backend) {
    let site = Site::start(backend, &JSON_LOG).await;
    assert_eq!(records(&site, "system:preload").len(), 6);

    let caller = Caller::new(&site.fixture, Some(site.security.token("root")));
    let unrecorded = ["Get", "List", "Test", "Validate", "Publish", "Pull", "Stream", "Acknowledge", "ModifyAck", "IsActive"];
    let mut expected = Vec::new();
    for (method, request, _) in matrix() {
        // A repeated rejection is only counted.
        if expected.contains(&method) {
            continue;
        }

        caller.code(&method, request).await;
        if !unrecorded.iter().any(|verb| method.rsplit('.').next().unwrap().starts_with(verb)) {
            expected.push(method);
        }
    }

    let records = records(&site, "root@");
    assert_eq!(records.iter().map(|record| record["method"].as_str().unwrap()).collect::<Vec<_>>(), expected);
    assert!(records.iter().all(|record| record["peer"] == "127.0.0.1" && record["resource"].as_str().unwrap().contains("/p1/")));
    assert_eq!([&records[0]["status"], &records[1]["status"], &records[1]["fields"]], ["OK", "NOT_FOUND", "labels"]);
}

async fn a_purge_is_recorded_with_its_caller_and_backlog(backend: Backend) {
    let site = Site::start(backend, &JSON_LOG).await;
    site.as_root("POST p1/topics/orders:publish", messages(3)).await;
    site.as_root("POST p1/topics/dead:publish", messages(2)).await;

    assert_eq!(site.post("subscriber", "/subscriptions/p1/billing/purge", "sure=yes").await.0, 200);
    assert_eq!(site.rest("viewer", "DELETE p1/subscriptions/letters", Value::Null).await, 403);
    assert_eq!(site.rest("editor", "DELETE p1/subscriptions/letters", Value::Null).await, 200);

    for (caller, method, status, backlog) in [
        ("subscriber", "google.pubsub.v1.Subscriber.Seek", "OK", Some(3)),
        ("viewer", "pubsub.subscriptions.delete", "PERMISSION_DENIED", None),
        ("editor", "google.pubsub.v1.Subscriber.DeleteSubscription", "OK", Some(2)),
    ] {
        let [record] = &records(&site, caller)[..] else { panic!("{caller}: {}", log(&site)) };
        assert_eq!([&record["method"], &record["status"], &record["peer"]], [method, status, "127.0.0.1"]);
        assert_eq!(record["key_id"], site.security.key(caller).2);
        assert_eq!(record["backlog_messages"].as_u64(), backlog);
    }
}

async fn a_record_has_no_secret_and_no_forged_line(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let caller = Caller::new(&site.fixture, Some(site.security.token("editor")));
    for project in ["p1", "hidden"] {
        caller.code(&format!("{PUBLISHER}.DeleteTopic"), json!({"topic": format!("projects/{project}/topics/a\nforged")})).await;
    }
    for scheme in ["http", "invalid"] {
        site.post("editor", "/subscriptions/p1/billing/edit", &format!("push_endpoint={scheme}://127.0.0.1:9/?hunter2")).await;
    }
    site.post("editor", "/topics/p1/dead/publish", "attributes=hunter2").await;

    let log = log(&site);
    assert_eq!(log.matches("caller=\"serviceAccount:editor@").count(), 5, "{log}");
    assert!(!log.contains("\nforged") && !log.contains("hunter2"), "{log}");
}

async fn a_deleted_topic_is_replaced_and_its_records_are_kept(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    let count = async |id: &str| {
        let (_, text) = site.get("root", &format!("/api/v1/activity?resource=projects/p1/topics/{id}")).await;
        text.matches("insertId").count()
    };
    site.as_root("PUT p1/topics/earlier", json!({})).await;
    eventually("the first record", SOON, async || count("earlier").await == 1).await;

    let path = "ops/subscriptions/landline-activity";
    site.as_root(&format!("POST {path}:setIamPolicy"), json!({"policy": {"bindings": [binding("viewer", "rival")]}})).await;
    let update = json!({"subscription": {"messageRetentionDuration": "86400s"}, "updateMask": "messageRetentionDuration"});
    site.as_root(&format!("PATCH {path}"), update).await;

    site.as_root("DELETE ops/topics/audit", Value::Null).await;
    assert_eq!(site.post("editor", "/topics/new", "project=p1&id=later").await.0, 200);
    let has_recovered = async || {
        count("later").await == 1
            && site.get("root", "/api/v1/activity?resource=projects/ops/topics/audit").await.1.contains("DeleteTopic")
            && site.rest("root", "GET ops/subscriptions/landline-activity-recovery", Value::Null).await == 404
    };
    eventually("the recovery", SOON, has_recovered).await;

    assert_eq!(count("earlier").await, 1);
    let url = format!("http://{}/v1/projects/{path}", site.fixture.nodes[0].address);
    let is_kept = async || send(site.request("rival", reqwest::Method::GET, &url)).await.1.contains("86400s");
    eventually("the policy and the retention", SOON, is_kept).await;
    assert!(site.get("anonymous", "/metrics").await.1.contains("audit_unpublished_records_total 0\n"));
}

async fn a_team_lists_only_its_own_activity(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    site.as_root("POST p1/topics/orders:publish", messages(3)).await;
    site.rest("anonymous", "GET p1/topics", Value::Null).await;
    site.rest("editor", "DELETE p1/subscriptions/billing", Value::Null).await;

    let name = "projects/p1/subscriptions/billing";
    let path = format!("/activity?resource={name}");
    eventually("the record", SOON, async || site.get("viewer", &path).await.1.contains("DeleteSubscription")).await;
    assert_eq!(site.get("rival", &path).await.0, 403);

    let entry = &site.json("viewer", &path).await["entries"][0];
    assert_eq!(entry["logName"], "projects/p1/logs/cloudaudit.googleapis.com%2Factivity");
    assert_eq!(
        entry["resource"],
        json!({"type": "pubsub_subscription", "labels": {"project_id": "p1", "subscription_id": name}})
    );

    let (_, own) = site.run_as("viewer", "audit");
    let (_, all) = site.run_as("root", "audit");
    assert!(own.contains(&format!("editor@p1.example  127.0.0.1  DeleteSubscription  {name}  OK  backlog: 3\n")), "{own}");
    for foreign in ["hidden", "projects/ops", "UNAUTHENTICATED"] {
        assert!(all.contains(foreign) && !own.contains(foreign), "{foreign}: {own}");
    }
    assert_eq!(site.run_as("viewer", "audit --project hidden"), (0, String::new()));
    assert_eq!(site.run_as("root", "diagnose ops/landline-activity").0, 0);

    site.as_root("PUT p1/subscriptions/landline-activity", json!({"topic": "projects/p1/topics/orders"})).await;
    site.as_root("POST p1/topics/orders:publish", messages(1)).await;
    assert!(site.run_as("root", "diagnose p1/landline-activity").1.contains("no_consumer"));
    let info = r#"landline_audit_subscription_info{project_id="ops",subscription_id="landline-activity"} 1"#;
    assert!(site.get("anonymous", "/metrics").await.1.contains(info));
}

async fn activity_is_filtered_and_uses_plain_words(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    let billing = "p1/subscriptions/billing";
    for time in ["2020-01-01T00:00:00Z", "2100-01-01T00:00:00Z"] {
        site.as_root(&format!("POST {billing}:seek"), json!({"time": time})).await;
    }
    for labels in [json!({"landline-paused": "true"}), json!({"landline-paused": "true", "team": "a"})] {
        site.as_root(&format!("PATCH {billing}"), json!({"subscription": {"labels": labels}, "updateMask": "labels"})).await;
    }
    assert_eq!(site.post("editor", "/subscriptions/p1/billing/resume", "").await.0, 200);
    assert_eq!(site.post("editor", "/subscriptions/p1/billing/purge", "sure=yes").await.0, 200);

    let methods = async |caller: &str, query: &str| {
        let (status, page) = site.get(caller, &format!("/activity?{query}")).await;
        assert_eq!(status, 200, "{page}");
        page.split("<td><b>").skip(1).map(|rest| rest.split('<').next().unwrap()).collect::<Vec<_>>().join(" ")
    };
    let all = "Purge Resume UpdateSubscription Pause Purge Seek CreateSubscription";
    eventually("the records", SOON, async || methods("viewer", "resource=billing").await == all).await;

    for (query, expected) in [
        ("resource=p1/billing&since=2020-01-01&until=2100-01-01T00:00", all),
        ("resource=subscriptions/billing&caller=EDITOR@", "Purge Resume"),
        ("method=purge", "Purge Purge"),
        ("method=google.pubsub.v1.Subscriber.Seek&caller=root", "Purge Seek"),
        ("resource=+P1/Billing+", all),
        ("resource=bill", ""),
        ("resource=hidden-queue", ""),
        ("since=2100-01-01T00:00:00Z", ""),
        ("until=2020-01-01", ""),
    ] {
        assert_eq!(methods("viewer", query).await, expected, "{query}");
    }
    assert_eq!(site.get("viewer", "/activity?since=yesterday").await.0, 400);

    for path in ["/activity", "/topics", "/subscriptions", "/snapshots", "/schemas"] {
        let (_, page) = site.get("viewer", path).await;
        assert!(page.contains("<option>p1</option>") && !page.contains("<option>hidden"), "{page}");
        assert!(site.get("root", &format!("{path}?project=p1")).await.1.contains("<option>hidden</option>"));
    }
}

async fn activity_is_paged_from_the_newest_record(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    let entry = |number: usize| json!({"protoPayload": {"resourceName": format!("projects/old{}/topics/t{number}", number % 3)}});
    for numbers in (0..4500).collect::<Vec<_>>().chunks(900) {
        let messages: Vec<_> =
            numbers.iter().map(|number| json!({"data": STANDARD.encode(entry(*number).to_string())})).collect();
        site.as_root("POST ops/topics/audit:publish", json!({"messages": messages})).await;
    }

    let expected: String = (0..4500).step_by(3).rev().map(|number| format!("{}\n", entry(number))).collect();
    assert_eq!(site.run_as("root", "audit --project old0 --limit 5000 --json"), (0, expected));
}

async fn pruning_keeps_the_records_and_detaching_is_reported(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    site.as_root("PUT ops/topics/stale", json!({})).await;
    fs::write(site.security.path("ops.json"), json!({"topics": [{"name": "projects/ops/topics/kept"}]}).to_string()).unwrap();

    let (_, plan) = site.run(&format!(
        "apply -f ops.json --prune ops --dry-run --key-file root.json --endpoint {}",
        site.fixture.nodes[0].address
    ));
    assert!(plan.contains("topics/stale") && !plan.contains("topics/audit") && !plan.contains("landline-activity"), "{plan}");

    let has_lost_none = async || site.get("anonymous", "/metrics").await.1.contains("audit_unpublished_records_total 0\n");
    assert!(has_lost_none().await);
    site.as_root("POST ops/subscriptions/landline-activity:detach", Value::Null).await;
    eventually("the failure is counted", SOON, async || !has_lost_none().await).await;
}

async fn a_policy_change_lists_its_grants(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    for bindings in [json!([binding("publisher", "guest")]), json!([])] {
        site.as_root("POST p1/topics/orders:setIamPolicy", json!({"policy": {"bindings": bindings}})).await;
    }

    let grant = "serviceAccount:guest@p1.example roles/pubsub.publisher projects/p1/topics/orders";
    eventually("the removal", SOON, async || site.run_as("admin", "audit").1.contains(&format!("-{grant}"))).await;
    assert!(log(&site).contains(&format!("+{grant}")));
    let (_, viewed) = site.run_as("viewer", "audit --json");
    assert!(viewed.contains("SetIamPolicy") && !viewed.contains("guest"), "{viewed}");

    let mut policy = policy();
    policy["projects"]["hidden"] = json!([]);
    site.security.write_policy(&policy);
    let removed = "grants=\"-serviceAccount:rival@p1.example roles/pubsub.admin projects/hidden\"";
    eventually("the reload", SOON, async || log(&site).contains(removed)).await;
}

async fn a_rejected_assertion_is_recorded(backend: Backend) {
    let site = Site::start(backend, &JSON_LOG).await;
    let request = site.request("anonymous", reqwest::Method::POST, &format!("http://{}/token", site.fixture.nodes[0].address));
    request.body("grant_type=urn:ietf:params:oauth:grant-type:jwt-bearer&assertion=x").send().await.unwrap();

    let [record] = &records(&site, "anonymous")[..] else { panic!("{}", log(&site)) };
    assert_eq!([&record["method"], &record["peer"]], ["landline.Authenticate", "127.0.0.1"]);
}

async fn a_denial_names_its_rpc(backend: Backend) {
    let mut requests = matrix();
    requests.retain(|(method, _, roles)| !method.starts_with("externalscaler.") && !roles.contains('N'));
    requests.sort_by(|a, b| a.0.cmp(&b.0));
    requests.dedup_by(|a, b| a.0 == b.0);

    // A node records 20 denials in ten seconds.
    for requests in requests.chunks(20) {
        let site = Site::start(backend, &JSON_LOG).await;
        let mut seen = Vec::new();
        for (method, request, _) in requests {
            Caller::new(&site.fixture, Some(site.security.token("nobody"))).code(method, request.clone()).await;
            seen.push(method.as_str());
        }

        let records = records(&site, "nobody@");
        assert_eq!(records.iter().map(|record| record["denied_method"].as_str().unwrap()).collect::<Vec<_>>(), seen);
    }
}

async fn an_entry_has_the_fields_that_detection_rules_read(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    let topic = "projects/p1/topics/orders";
    assert_eq!(site.rest("editor", "PUT p1/subscriptions/by-api", json!({"topic": topic})).await, 200);
    assert_eq!(site.post("editor", "/subscriptions/new", "project=p1&id=by-form&topic=orders").await.0, 200);
    assert_eq!(site.rest("viewer", "DELETE p1/subscriptions/by-api", Value::Null).await, 403);
    assert_eq!(site.post("viewer", "/subscriptions/p1/by-form/delete", "confirm=by-form").await.0, 403);

    for id in ["by-api", "by-form"] {
        let name = format!("projects/p1/subscriptions/{id}");
        let entries = async || site.json("root", &format!("/activity?resource={name}")).await["entries"].take();
        eventually("both records", SOON, async || entries().await[1].is_object()).await;

        let entries = entries().await;
        let [denied, created] = [0, 1].map(|index| &entries[index]["protoPayload"]);
        assert_eq!(created["request"]["topic"], topic);
        for (entry, method, verb, is_granted) in [(created, "Create", "create", true), (denied, "Delete", "delete", false)] {
            let permission = format!("pubsub.subscriptions.{verb}");
            assert_eq!(entry["methodName"], format!("google.pubsub.v1.Subscriber.{method}Subscription"));

            let mut expected = vec![json!({"resource": name, "permission": permission, "granted": is_granted})];
            if is_granted {
                expected.push(json!({"resource": topic, "permission": "pubsub.topics.attachSubscription", "granted": true}));
            }
            assert_eq!(entry["authorizationInfo"], json!(expected));
        }
    }
}

async fn a_change_across_projects_is_in_the_activity_of_both(backend: Backend) {
    let site = Site::start(backend, &[TOPIC]).await;
    site.as_root("PUT hidden/subscriptions/reader", json!({"topic": "projects/p1/topics/orders"})).await;
    site.as_root("POST p1/topics/orders:publish", messages(3)).await;
    let to = json!({"to": "projects/p1/topics/dead"}).to_string();
    assert_eq!(site.post("password", "/api/v1/subscriptions/hidden/reader/redrive", &to).await.0, 200);
    assert_eq!(site.rest("editor", "POST hidden/subscriptions/reader:detach", Value::Null).await, 200);

    for caller in ["viewer", "rival"] {
        let lines = || {
            let (_, text) = site.run_as(caller, "audit");
            text.lines()
                .filter(|line| line.contains("projects/hidden/subscriptions/reader"))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        eventually("the records", SOON, async || lines().len() == 3).await;

        let lines = lines();
        for (line, method) in lines.iter().zip(["DetachSubscription", "Redrive", "CreateSubscription"]) {
            assert!(line.contains(method), "{caller}: {lines:?}");
        }
        assert_eq!(lines[0].contains("backlog"), caller == "rival", "{lines:?}");
    }
}
