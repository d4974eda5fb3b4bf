//! IAM policies in the console and the admin API.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::{Value, json};

use super::{
    CALLERS,
    site::{Site, binding, messages, policy},
};
use crate::{
    fixture::{Backend, certificates::Authority, eventually, ports, wait::SOON, within},
    for_every_backend, for_one_backend,
    repository::manual,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_team_sees_nothing_of_another_project,
    a_redrive_needs_publish_on_each_destination,
);
for_one_backend!(
    every_route_admits_only_the_callers_with_its_permission,
    a_form_needs_the_permissions_of_its_rpc,
    pages_offer_only_what_the_caller_may_do,
    only_administrators_see_where_an_export_goes,
    a_tail_ends_with_its_permission,
    one_team_cannot_take_every_tail,
    another_site_cannot_use_a_token_that_a_proxy_adds,
    a_redrive_bypasses_neither_the_schema_nor_the_quota_of_another_team,
    a_consumer_cannot_read_what_a_transform_redacts,
    tokens_and_the_password_do_not_lock_each_other_out,
    audit_mode_does_not_replace_the_password,
    the_console_address_requires_credentials_and_has_no_metrics,
    a_client_certificate_identifies_its_holder,
    the_admin_address_requires_credentials_without_a_password,
);

/// Each route, with the initials of the callers that it admits in addition to `root` and the password. `*` is a resource of `p1`.
pub const ROUTES: &[(&str, &str, &str)] = &[
    ("GET", "/", "AEVPSNR"),
    ("POST", "/logout", "AEVPSNR"),
    ("GET", "/topics", "AEVPSNR"),
    ("GET", "/topics/new", "AER"),
    ("POST", "/topics/new", "AER"),
    ("GET", "/topics/*", "AEV"),
    ("GET", "/topics/*/edit", "AE"),
    ("POST", "/topics/*/edit", "AE"),
    ("POST", "/topics/*/delete", "AE"),
    ("GET", "/topics/*/policy", "A"),
    ("POST", "/topics/*/publish", "AEP"),
    ("GET", "/topics/*/tail", "AES"),
    ("GET", "/subscriptions", "AEVPSNR"),
    ("GET", "/subscriptions/new", "AER"),
    ("POST", "/subscriptions/new", "AER"),
    ("GET", "/subscriptions/*", "AEV"),
    ("GET", "/subscriptions/*/edit", "AE"),
    ("POST", "/subscriptions/*/edit", "AE"),
    ("POST", "/subscriptions/*/delete", "AE"),
    ("GET", "/subscriptions/*/policy", "A"),
    ("GET", "/subscriptions/*/messages", "AES"),
    ("GET", "/subscriptions/*/tail", "AES"),
    ("POST", "/subscriptions/*/redrive", "AES"),
    ("POST", "/subscriptions/*/seek", "AES"),
    ("POST", "/subscriptions/*/purge", "AES"),
    ("POST", "/subscriptions/*/snapshot", "AE"),
    ("POST", "/subscriptions/*/pause", "AE"),
    ("POST", "/subscriptions/*/resume", "AE"),
    ("GET", "/snapshots", "AEVPSNR"),
    ("POST", "/snapshots/*/delete", "AE"),
    ("GET", "/snapshots/*/policy", "A"),
    ("GET", "/schemas", "AEVPSNR"),
    ("GET", "/schemas/*", "AEV"),
    ("GET", "/schemas/*/policy", "A"),
    ("GET", "/schemas/new", "AER"),
    ("POST", "/schemas/new", "AER"),
    ("GET", "/schemas/*/edit", "AE"),
    ("POST", "/schemas/*/edit", "AE"),
    ("POST", "/schemas/*/delete", "AE"),
    ("GET", "/api/v1/backup", ""),
    ("POST", "/api/v1/restore", ""),
    ("GET", "/api/v1/nodes", ""),
    ("GET", "/api/v1/diagnosis", "AEVPSNR"),
    ("GET", "/api/v1/installation", "AEVPSNR"),
    ("GET", "/api/v1/storage", "AEVPSNR"),
    ("GET", "/api/v1/topics/*/diagnosis", "AEV"),
    ("GET", "/api/v1/history", "AEVPSNR"),
    ("GET", "/api/v1/topics/*/history", "AEV"),
    ("GET", "/api/v1/topics/*/tail", "AES"),
    ("GET", "/api/v1/subscriptions/*/history", "AEV"),
    ("GET", "/api/v1/subscriptions/*/diagnosis", "AEV"),
    ("GET", "/api/v1/subscriptions/*/consumers", "AEV"),
    ("GET", "/api/v1/subscriptions/*/messages", "AES"),
    ("GET", "/api/v1/subscriptions/*/tail", "AES"),
    ("POST", "/api/v1/subscriptions/*/redrive", "AES"),
    ("GET", "/activity", "AEVPSNR"),
    ("GET", "/api/v1/activity", "AEVPSNR"),
    ("GET", "/api/v1/access", ""),
    ("GET", "/api/v1/keys", ""),
    ("GET", "/account", "AEVPSNR"),
    ("GET", "/storage", "AEVPSNR"),
    ("GET", "/undo", "AEVPSNR"),
    ("POST", "/undo", "AEVPSNR"),
    ("GET", "/api/v1/undo", "AEVPSNR"),
    ("GET", "/api/v1/encryption/nodes", ""),
    ("GET", "/api/v1/encryption/holders", ""),
    ("POST", "/api/v1/encryption/retire", ""),
    ("POST", "/api/v1/encryption/audit-log", ""),
    ("GET", "/sessions", ""),
    ("POST", "/sessions/{id}/end", ""),
    ("GET", "/api/v1/sessions", ""),
    ("DELETE", "/api/v1/sessions/{id}", ""),
];

/// The routes that precede authentication.
const SIGN_IN: &[&str] = &["/login", "/login/start", "/login/callback"];

#[test]
fn the_table_has_every_route() {
    let mut served = BTreeSet::new();
    for (file, prefix) in [("src/admin/console.rs", ""), ("src/admin/api.rs", "/api/v1")] {
        let source = manual::read(file);
        assert!(!source.contains(".merge("), "{file} must declare all of its routes");

        let paths = source.split(".route(").skip(1).map(|rest| rest.split('"').nth(1).unwrap());
        served.extend(paths.map(|path| format!("{prefix}{}", path.replace("{project}/{id}", "*"))));
    }

    let listed = ROUTES.iter().map(|(_, path, _)| path).chain(SIGN_IN);
    assert_eq!(served, listed.map(ToString::to_string).collect());
}

async fn every_route_admits_only_the_callers_with_its_permission(backend: Backend) {
    let site = Site::start(backend, &[]).await;

    for (method, path, admitted) in ROUTES {
        let url = format!("{}{}", site.admin, path.replace('*', "p1/missing"));
        for caller in CALLERS.into_iter().chain(["rival", "root", "password", "anonymous", "invalid token"]) {
            let status = site.request(caller, method.parse().unwrap(), &url).send().await.unwrap().status().as_u16();
            let expected: &[u16] = match caller {
                "anonymous" | "invalid token" => &[401],
                _ if ["root", "password"].contains(&caller) || admitted.contains(&caller[..1].to_uppercase()) => {
                    &[200, 303, 400, 404]
                }
                _ => &[403],
            };
            assert!(expected.contains(&status), "{method} {path} as {caller}: {status}");
        }
    }
}

async fn a_team_sees_nothing_of_another_project(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let shared =
        json!({"topic": "projects/p1/topics/orders", "deadLetterPolicy": {"deadLetterTopic": "projects/p1/topics/dead"}});
    site.as_root("PUT hidden/subscriptions/hidden-reader", shared).await;
    for (project, subscription) in [("p1", "billing"), ("hidden", "hidden-queue")] {
        let source = json!({"subscription": format!("projects/{project}/subscriptions/{subscription}")});
        site.as_root(&format!("PUT {project}/snapshots/{project}-copy"), source).await;
        let schema = json!({"type": "AVRO", "definition": r#"{"type": "record", "name": "R", "fields": []}"#});
        site.as_root(&format!("POST {project}/schemas?schemaId={project}-shape"), schema).await;
    }
    site.as_root("POST p1/topics/orders:publish", messages(3)).await;
    site.as_root("POST hidden/topics/hidden-topic:publish", messages(10)).await;

    let backlog = async |caller: &str, path: &str| site.json(caller, path).await["backlog_messages"].as_array()?.last()?.as_u64();
    eventually("the backlogs are sampled", SOON, async || backlog("root", "/history").await == Some(16)).await;
    assert_eq!(backlog("admin", "/history").await, Some(3));
    assert_eq!(backlog("admin", "/topics/p1/orders/history").await, Some(3));
    assert_eq!(backlog("root", "/topics/p1/orders/history").await, Some(6));

    for (path, own, foreign) in [
        ("/", "<b>3</b><span>unacknowledged", "hidden-"),
        ("/", "<b>2</b><span><a href=\"/topics\"", "<h2>Broker"),
        ("/", "billing", "<h2>Nodes"),
        ("/topics", "orders", "hidden-"),
        ("/topics", ">3<", ">6<"),
        ("/topics/new", "value=\"p1\"", "value=\"hidden\""),
        ("/topics/p1/orders", "projects/hidden/subscriptions/hidden-reader", "/subscriptions/hidden/hidden-reader"),
        ("/topics/p1/orders", "<b>2</b><span>subscriptions", ">hidden-reader<"),
        ("/topics/p1/dead", "letters", "hidden-"),
        ("/subscriptions", "billing", "hidden-"),
        ("/subscriptions?q=hidden", "No matches", "hidden-"),
        ("/subscriptions/p1/letters", "letters", "hidden-"),
        ("/snapshots", "p1-copy", "hidden-"),
        ("/snapshots?project=hidden", "No matches", "hidden-"),
        ("/schemas", "p1-shape", "hidden-"),
        ("/api/v1/diagnosis", "\"checked\":2", "uptime_seconds"),
    ] {
        assert!(site.get("root", path).await.1.contains(foreign), "{path}: {foreign}");
        let (_, page) = site.get("admin", path).await;
        assert!(page.contains(own) && !page.contains(foreign), "{path}: {page}");
    }

    let path = "/subscriptions/hidden/hidden-queue";
    let (status, text) = site.get("admin", path).await;
    assert_eq!(site.get("admin", "/subscriptions/hidden/missing").await, (status, text.replace("hidden-queue", "missing")));

    let grant = json!({"policy": {"bindings": [binding("viewer", "admin")]}});
    site.as_root("POST hidden/subscriptions/hidden-queue:setIamPolicy", grant).await;
    eventually("the role on the resource applies", SOON, async || site.get("admin", path).await.0 == 200).await;
}

async fn a_redrive_needs_publish_on_each_destination(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let letters = [("p1", "billing"), ("hidden", "hidden-queue"), ("hidden", "missing")].map(|(project, id)| {
        json!({"data": "eA==", "attributes": {
            "CloudPubSubDeadLetterSourceSubscriptionProject": project,
            "CloudPubSubDeadLetterSourceSubscription": id,
        }})
    });
    site.as_root("POST p1/topics/dead:publish", json!({"messages": letters})).await;

    for (caller, path, body, denials) in [
        ("subscriber", "/api/v1/subscriptions/p1/letters/redrive", "{}", 3),
        ("subscriber", "/subscriptions/p1/letters/redrive", "scope=all", 3),
        ("editor", "/api/v1/subscriptions/p1/letters/redrive", "{}", 2),
    ] {
        let (_, text) = site.post(caller, path, body).await;
        assert_eq!(text.matches("pubsub.topics.publish denied").count(), denials, "{path}: {text}");
        assert!(!text.contains("hidden-topic"), "{text}");
    }

    assert_eq!(site.json("root", "/subscriptions/p1/billing/diagnosis").await["backlog"]["messages"], 1);
    assert_eq!(site.json("root", "/subscriptions/hidden/hidden-queue/diagnosis").await["backlog"]["messages"], 0);
}

async fn a_form_needs_the_permissions_of_its_rpc(backend: Backend) {
    let site = Site::start(backend, &[("LIMIT_TOPICS", "3")]).await;
    let topic = "projects/hidden/topics/hidden-topic";
    let push = "push_endpoint=http://127.0.0.1:9/&service_account=rival@p1.example";

    for (path, form, permission) in [
        ("/topics/new", "project=hidden&id=new".into(), "topics.create"),
        ("/topics/new", "project=p1&id=new&schema=projects/hidden/schemas/any".into(), "schemas.attach"),
        ("/topics/p1/orders/edit", "schema=projects/hidden/schemas/any".into(), "schemas.attach"),
        ("/schemas/new", "project=hidden&id=new".into(), "schemas.create"),
        ("/subscriptions/new", "project=hidden&id=new&topic=projects/p1/topics/orders".into(), "subscriptions.create"),
        ("/subscriptions/new", format!("project=p1&id=new&topic={topic}"), "attachSubscription"),
        ("/subscriptions/new", format!("project=p1&id=new&topic=orders&dead_letter_topic={topic}"), "topics.publish"),
        ("/subscriptions/new", format!("project=p1&id=new&topic=orders&{push}"), "actAs"),
        ("/subscriptions/p1/billing/edit", format!("dead_letter_topic={topic}"), "topics.publish"),
        ("/subscriptions/p1/billing/edit", push.into(), "actAs"),
        ("/subscriptions/p1/billing/seek", "sure=yes&snapshot=projects/hidden/snapshots/any".into(), "snapshots.seek"),
        ("/subscriptions/p1/billing/snapshot", "snapshot=projects/hidden/snapshots/any".into(), "snapshots.create"),
        ("/subscriptions/p1/billing/redrive", format!("scope=all&to=topic&topic={topic}"), "topics.publish"),
        ("/api/v1/subscriptions/p1/billing/redrive", json!({"to": topic}).to_string(), "topics.publish"),
    ] {
        let (status, text) = site.post("editor", path, &form).await;
        assert!(status == 403 && text.contains(permission), "{path} {form}: {status} {text}");
    }

    assert_eq!(site.post("editor", "/topics/new", "project=p1&id=third").await.0, 200);
    assert_eq!(site.post("editor", "/topics/new", "project=p1&id=fourth").await.0, 429);
}

async fn pages_offer_only_what_the_caller_may_do(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    site.as_root("PUT p1/snapshots/copy", json!({"subscription": "projects/p1/subscriptions/billing"})).await;

    for (path, actions) in [
        ("/subscriptions/p1/billing", "edit messages tail policy pause snapshot seek purge delete"),
        ("/topics/p1/orders", "edit tail policy publish delete"),
        ("/snapshots", "policy delete"),
        ("/topics", "new"),
        ("/subscriptions", "new"),
        ("/schemas", "new"),
    ] {
        for caller in ["admin", "editor", "viewer"] {
            let (_, page) = site.get(caller, path).await;
            for action in actions.split(' ') {
                let expected = caller == "admin" || caller == "editor" && action != "policy";
                assert_eq!(page.contains(&format!("/{action}\"")), expected, "{path} as {caller}: {action}");
            }
        }
    }

    let filtered = json!({"topic": "projects/p1/topics/orders", "filter": "attributes:rare"});
    site.as_root("PUT p1/subscriptions/filtered", filtered).await;
    site.as_root("POST p1/topics/orders:publish", json!({"messages": [{"attributes": {"card": "private"}}]})).await;
    for (caller, expected) in [("editor", true), ("viewer", false)] {
        assert_eq!(site.run_as(caller, "diagnose p1/filtered").1.contains("private"), expected, "{caller}");
    }
}

async fn only_administrators_see_where_an_export_goes(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let volume = directory.path().join("hidden-volume");
    let file = directory.path().join("exports.json");
    let bucket = json!({"url": format!("file://{}", volume.display()), "projects": ["p1"]});
    std::fs::create_dir(&volume).unwrap();
    std::fs::write(&file, json!({"buckets": {"archive": bucket}}).to_string()).unwrap();

    let site = Site::start(backend, &[("EXPORTS_FILE", file.to_str().unwrap())]).await;
    let config = json!({"bucket": "archive", "maxBytes": 1024});
    site.as_root("PUT p1/subscriptions/export", json!({"topic": "projects/p1/topics/orders", "cloudStorageConfig": config}))
        .await;
    std::fs::remove_dir_all(&volume).unwrap();
    site.as_root("POST p1/topics/orders:publish", messages(500)).await;

    let path = "/api/v1/subscriptions/p1/export/diagnosis";
    eventually("the export fails", SOON, async || site.get("root", path).await.1.contains("hidden-volume")).await;
    let (_, diagnosis) = site.get("admin", path).await;
    assert!(diagnosis.contains("export_destination") && !diagnosis.contains("hidden-volume"), "{diagnosis}");

    for caller in ["root", "admin"] {
        let (status, text) = site.post(caller, "/subscriptions/new", "project=p1&id=new&topic=orders&bucket=archive").await;
        assert_eq!((status, text.contains("hidden-volume")), (400, caller == "root"), "{text}");
    }
}

async fn a_tail_ends_with_its_permission(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let open = |caller, path| site.request(caller, Method::GET, &format!("{}/api/v1/{path}/tail", site.admin)).send();
    let by_role = open("subscriber", "topics/p1/orders").await.unwrap();
    let by_key = open("root", "subscriptions/p1/billing").await.unwrap();

    site.security.write_policy(&json!({"projects": {}}));
    site.run(&format!("keys delete {} --set AUTH_KEYS_FILE=keys.json", site.security.key("root").2));

    for (tail, reason) in [(by_role, "attachSubscription denied"), (by_key, "key has been revoked")] {
        let text = within(SOON, "the end of the tail", tail.text()).await.unwrap();
        assert!(text.contains("ready") && text.contains(reason), "{text}");
    }
}

async fn tokens_and_the_password_do_not_lock_each_other_out(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    for _ in 0..10 {
        assert_eq!(site.get("invalid token", "/topics").await.0, 401);
    }

    eventually("the lockout", SOON, async || site.get("old password", "/topics").await.0 == 429).await;
    assert_eq!(site.get("viewer", "/topics").await.0, 200);
}

async fn audit_mode_does_not_replace_the_password(backend: Backend) {
    let site = Site::start(backend, &[("AUTH", "audit")]).await;
    for (caller, expected) in [("anonymous", 401), ("invalid token", 401), ("nobody", 401), ("root", 401), ("password", 200)] {
        assert_eq!(site.get(caller, "/api/v1/subscriptions/p1/billing/messages").await.0, expected, "{caller}");
    }
}

async fn the_console_address_requires_credentials_and_has_no_metrics(backend: Backend) {
    let address = format!("127.0.0.1:{}", ports::reserve());
    let settings = [("ADMIN_PASSWORD_FILE", ""), ("ADMIN_REQUIRE_CREDENTIALS", "false"), ("CONSOLE_ADDRESS", &address)];
    let mut site = Site::start(backend, &settings).await;
    for caller in ["anonymous", "invalid token"] {
        assert_eq!(site.get(caller, "/topics").await.0, 200);
        assert_eq!(site.get(caller, "/api/v1/subscriptions/p1/billing/messages").await.0, 403);
    }

    let banner = format!("Console   http://{}/", address.replace("127.0.0.1", "localhost"));
    eventually("the banner", SOON, async || site.fixture.nodes[0].log_tail().contains(&banner)).await;

    site.admin = format!("http://{address}");
    for path in ["/topics", "/api/v1/nodes", "/metrics", "/drained?subscription=projects/p1/subscriptions/billing"] {
        for caller in ["anonymous", "invalid token", "password"] {
            assert_eq!(site.get(caller, path).await.0, 401, "{path} as {caller}");
        }
    }
    assert_eq!(site.get("admin", "/metrics").await.0, 404);

    for command in ["diagnose", "peek", "redrive --all", "wait"] {
        let (code, output) = site.run_as("editor", &format!("{command} p1/billing"));
        assert_eq!(code, 0, "{command}: {output}");
    }
    for command in ["diagnose", "peek", "tail", "redrive --all", "wait"] {
        let (code, output) = site.run_as("rival", &format!("{command} p1/billing"));
        assert!(code == 1 && output.contains("denied"), "{command}: {output}");
    }
}

async fn a_client_certificate_identifies_its_holder(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(directory.path(), "ca.pem");
    let files = authority.issue(directory.path(), "localhost");
    let [ca, certificate, key] = [&ca, &files.certificate, &files.key].map(|path| path.to_str().unwrap());
    let settings = [
        ("TLS_CERT_FILE", certificate),
        ("TLS_KEY_FILE", key),
        ("ADMIN_TLS_CERT_FILE", certificate),
        ("ADMIN_TLS_KEY_FILE", key),
        ("TLS_CLIENT_CA_FILE", ca),
        ("TLS_CLIENT_AUTH", "required"),
    ];
    let site = Site::start(backend, &settings).await;

    let command =
        format!("peek p1/billing --ca-file {ca} --admin {}", site.admin.replace("http://127.0.0.1", "https://localhost"));
    assert!(site.run(&command).1.contains("requires credentials"));
    let command = format!("{command} --client-cert-file {certificate} --client-key-file {key}");
    assert!(site.run(&command).1.contains("consume denied"));

    let mut policy = policy();
    policy["projects"]["p1"][0]["members"][0] = Value::from("principal://tls/localhost");
    site.security.write_policy(&policy);
    eventually("the role applies", SOON, async || site.run(&command).0 == 0).await;
}

async fn a_consumer_cannot_read_what_a_transform_redacts(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let redact = json!({"functionName": "redact", "code": "function redact(m) { m.data = 'x'; return m; }"});
    let subscription = json!({"topic": "projects/p1/topics/orders", "messageTransforms": [{"javascriptUdf": redact}]});
    site.as_root("PUT p1/subscriptions/redacted", subscription).await;
    for id in ["redacted", "billing"] {
        let grant = json!({"policy": {"bindings": [binding("subscriber", "rival"), binding("viewer", "rival")]}});
        site.as_root(&format!("POST p1/subscriptions/{id}:setIamPolicy"), grant).await;
    }

    for (caller, id, expected) in [("rival", "billing", 200), ("rival", "redacted", 403), ("subscriber", "redacted", 200)] {
        let page = format!("/subscriptions/p1/{id}");
        assert_eq!(site.get(caller, &format!("{page}/messages")).await.0, expected, "{caller} {id}");
        assert_eq!(site.get(caller, &format!("/api/v1{page}/messages")).await.0, expected, "{caller} {id}");
        assert_eq!(site.post(caller, &format!("/api/v1{page}/redrive"), "{}").await.0, expected, "{caller} {id}");
    }

    assert_eq!(site.get("rival", "/api/v1/subscriptions/p1/redacted/tail").await.0, 403);
    assert!(site.get("rival", "/subscriptions/p1/billing").await.1.contains("/messages\""));
    assert!(!site.get("rival", "/subscriptions/p1/redacted").await.1.contains("/messages\""));
}

async fn a_redrive_bypasses_neither_the_schema_nor_the_quota_of_another_team(backend: Backend) {
    let site = Site::start(backend, &[("LIMIT_PUBLISH_BYTES_PER_SECOND", "1")]).await;
    let grant = json!({"policy": {"bindings": [binding("publisher", "editor")]}});
    site.as_root("POST hidden/topics/hidden-topic:setIamPolicy", grant).await;
    let source = json!({"topic": "projects/hidden/topics/hidden-topic", "deadLetterPolicy": {"deadLetterTopic": "projects/p1/topics/dead"}});
    site.as_root("PUT hidden/subscriptions/genuine", source).await;

    let letters = ["hidden-queue", "genuine", "genuine"].map(|id| {
        json!({"data": "eHh4".repeat(200), "attributes": {
            "CloudPubSubDeadLetterSourceSubscriptionProject": "hidden",
            "CloudPubSubDeadLetterSourceSubscription": id,
        }})
    });
    site.as_root("POST p1/topics/dead:publish", json!({"messages": letters})).await;

    let redrive = async || site.post("editor", "/api/v1/subscriptions/p1/letters/redrive", r#"{"limit": 1}"#).await.1;
    let first = redrive().await;
    assert!(first.contains("\"moved\":1") && first.contains("needs pubsub.topics.update"), "{first}");
    let second = redrive().await;
    assert!(second.contains("\"remaining\":2") && second.contains("Quota exceeded"), "{second}");
}

async fn another_site_cannot_use_a_token_that_a_proxy_adds(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let url = format!("{}/subscriptions/p1/billing/pause", site.admin);

    for (origin, expected) in [("https://other.example", 403), (site.admin.as_str(), 200)] {
        let response = site.request("editor", Method::POST, &url).header("origin", origin).send().await.unwrap();
        assert_eq!(response.status().as_u16(), expected, "{origin}");
    }
}

async fn one_team_cannot_take_every_tail(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let open = async |caller: &str, topic: &str| {
        site.request(caller, Method::GET, &format!("{}/api/v1/topics/{topic}/tail", site.admin)).send().await.unwrap()
    };

    let mut tails = Vec::new();
    for _ in 0..16 {
        tails.push(open("editor", "p1/orders").await);
    }
    assert_eq!(tails.iter().filter(|tail| tail.status().is_success()).count(), 8);
    assert!(open("rival", "hidden/hidden-topic").await.status().is_success());
    assert!(open("root", "p1/orders").await.status().is_success());

    drop(tails);
    eventually("the slots are free", SOON, async || open("editor", "p1/orders").await.status().is_success()).await;
}

async fn the_admin_address_requires_credentials_without_a_password(backend: Backend) {
    let site = Site::start(backend, &[("ADMIN_PASSWORD_FILE", "")]).await;

    for path in ["/subscriptions/p1/billing", "/api/v1/subscriptions/p1/billing/diagnosis"] {
        for (caller, expected) in [("anonymous", 401), ("invalid token", 401), ("rival", 403), ("viewer", 200)] {
            assert_eq!(site.get(caller, path).await.0, expected, "{path} as {caller}");
        }
    }
    assert_eq!(site.get("anonymous", "/login").await.0, 401);
    for path in ["/metrics", "/livez", "/readyz", "/drained?subscription=projects/p1/subscriptions/billing"] {
        assert_eq!(site.get("anonymous", path).await.0, 200, "{path}");
    }

    for (method, path, _) in ROUTES {
        let url = format!("{}{}", site.admin, path.replace('*', "p1/billing"));
        let response = site.request("anonymous", method.parse().unwrap(), &url).send().await.unwrap();
        assert_eq!(response.status().as_u16(), 401, "{method} {path}");
    }

    let (code, output) = site.run(&format!("diagnose p1/billing --admin {}", site.admin));
    assert!(code != 0 && output.contains("--key-file"), "{output}");
    assert_eq!(site.run(&format!("wait p1/billing --admin {}", site.admin)).0, 0);
    assert_eq!(site.run_as("viewer", "diagnose p1/billing").0, 0);
}
