//! Message contents reach only the callers that may read the message.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use reqwest::Method;
use serde_json::{Value, json};

use super::{
    site::{Site, binding, send},
    teams::ROUTES,
};
use crate::{
    fixture::{
        Backend, eventually,
        sink::{ERROR_BODY, Sink},
        wait::SOON,
    },
    tests_on,
};

tests_on! {
    #[before_commit(Embedded)]
    [embedded Embedded, two_nodes TwoNodes, postgres_two_nodes PostgresTwoNodes]
    a_marker_reaches_only_those_who_may_read_its_message
}

/// Each marker, with the subscription whose diagnosis quotes it and the callers that may see it in addition to `root`. `rival` has
/// roles only on the subscriptions, and `subscriber` on the project.
const MARKERS: [(&str, &str, &[&str]); 8] = [
    ("marker-filtered", "filtered", &["subscriber"]),
    ("marker-transformed", "transformed", &["subscriber"]),
    ("marker-key", "ordered", &["subscriber", "rival"]),
    ("marker-time", "delayed", &["subscriber", "rival"]),
    ("marker-source", "holder", &["subscriber", "rival"]),
    ("marker-bucket", "exported", &[]),
    (ERROR_BODY, "pushed", &[]),
    (REJECTED, "ordered", &[]),
];
/// In a message that its topic rejects.
const REJECTED: &str = "marker-rejected";

async fn plant_markers(site: &Site, endpoint: &Sink, bucket: &Path) {
    let throwing = json!({"functionName": "fail", "code": "function fail(m) { throw m.attributes.card; }"});
    let source = json!({
        "CloudPubSubDeadLetterSourceSubscriptionProject": "p1",
        "CloudPubSubDeadLetterSourceSubscription": "marker-source",
    });

    for (id, mut subscription, message) in [
        ("filtered", json!({"filter": "attributes:rare"}), json!({"attributes": {"tenant": "marker-filtered"}})),
        (
            "transformed",
            json!({"messageTransforms": [{"javascriptUdf": throwing}]}),
            json!({"attributes": {"card": "marker-transformed"}}),
        ),
        (
            "ordered",
            json!({"enableMessageOrdering": true, "retryPolicy": {"minimumBackoff": "600s", "maximumBackoff": "600s"}}),
            json!({"data": "eA==", "orderingKey": "marker-key"}),
        ),
        ("delayed", json!({"labels": {"landline-deliver-at": "due"}}), json!({"attributes": {"due": "marker-time"}})),
        ("holder", json!({}), json!({"attributes": source})),
        (
            "exported",
            json!({"cloudStorageConfig": {"bucket": "archive", "filenamePrefix": "file/", "maxBytes": 1000}}),
            json!({"data": "eHh4".repeat(400)}),
        ),
        ("pushed", json!({"pushConfig": {"pushEndpoint": endpoint.url("/")}}), json!({"data": "eA=="})),
    ] {
        subscription["topic"] = format!("projects/p1/topics/{id}").into();
        let grant = json!({"policy": {"bindings": [binding("subscriber", "rival"), binding("viewer", "rival"), binding("viewer", "subscriber")]}});
        site.as_root(&format!("PUT p1/topics/{id}"), json!({})).await;
        site.as_root(&format!("PUT p1/subscriptions/{id}"), subscription).await;
        site.as_root(&format!("POST p1/subscriptions/{id}:setIamPolicy"), grant).await;
        if id == "exported" {
            // A file in the directory's place.
            fs::write(bucket.join("file"), "").unwrap();
        }
        site.as_root(&format!("POST p1/topics/{id}:publish"), json!({"messages": [message]})).await;
    }

    let invalid = json!({"messages": [{"attributes": {"card": REJECTED.repeat(100)}}]});
    assert_eq!(site.rest("root", "POST p1/topics/ordered:publish", invalid).await, 400);

    pull(site, "transformed", true).await;
    pull(site, "delayed", false).await;
    let ack_id = pull(site, "ordered", false).await["receivedMessages"][0]["ackId"].take();
    site.as_root("POST p1/subscriptions/ordered:modifyAckDeadline", json!({"ackIds": [ack_id], "ackDeadlineSeconds": 0})).await;
}

async fn pull(site: &Site, id: &str, returns_immediately: bool) -> Value {
    let url = format!("http://{}/v1/projects/p1/subscriptions/{id}:pull", site.fixture.nodes[0].address);
    let body = json!({"maxMessages": 1, "returnImmediately": returns_immediately});
    serde_json::from_str(&send(site.request("root", Method::POST, &url).body(body.to_string())).await.1).unwrap()
}

async fn a_marker_reaches_only_those_who_may_read_its_message(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let bucket = directory.path().join("marker-bucket");
    let mapping = directory.path().join("exports.json");
    let archive = json!({"url": format!("file://{}", bucket.display()), "projects": ["p1"]});
    fs::create_dir(&bucket).unwrap();
    fs::write(&mapping, json!({"buckets": {"archive": archive}}).to_string()).unwrap();

    let endpoint = Sink::start().await;
    endpoint.answer_all(500);
    let settings = [
        ("AUDIT_TOPIC", "projects/ops/topics/audit"),
        ("EXPORTS_FILE", mapping.to_str().unwrap()),
        ("PUSH_INTERNAL_NETWORKS", "allow"),
    ];
    let site = Site::start(backend, &settings).await;
    plant_markers(&site, &endpoint, &bucket).await;

    // A node keeps neither an endpoint's response nor a rejected message.
    for (marker, id, _) in MARKERS.into_iter().filter(|(marker, ..)| *marker != REJECTED) {
        let path = format!("/api/v1/subscriptions/p1/{id}/diagnosis");
        let evidence = if marker == ERROR_BODY { "HTTP 500" } else { marker };
        eventually(marker, SOON, async || site.get("root", &path).await.1.contains(evidence)).await;
    }

    // The tails of the admin API do not end, and show only later messages.
    let routes = ROUTES.iter().filter(|(method, path, _)| *method == "GET" && !path.ends_with("/tail"));
    let paths: BTreeSet<_> =
        routes.flat_map(|(_, path, _)| MARKERS.map(|(_, id, _)| path.replace('*', &format!("p1/{id}")))).collect();

    for caller in ["subscriber", "rival", "viewer", "publisher"] {
        let mut found = BTreeMap::new();
        for path in &paths {
            let (_, text) = site.get(caller, path).await;
            found.extend(MARKERS.iter().filter(|(marker, ..)| text.contains(marker)).map(|(marker, ..)| (*marker, path)));
        }

        let allowed = MARKERS.iter().filter(|(.., readers)| readers.contains(&caller)).map(|(marker, ..)| *marker);
        assert_eq!(found.keys().copied().collect::<BTreeSet<_>>(), allowed.collect(), "{caller}: {found:?}");
    }

    let activity = "/api/v1/activity?resource=projects/p1/subscriptions/filtered";
    eventually("the record", SOON, async || site.get("root", activity).await.1.contains(r#""action":"diagnose""#)).await;
}
