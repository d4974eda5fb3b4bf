//! Subscriptions that a topic's labels expire, and the list of what holds a project's storage.

use std::time::Instant;

use super::*;
use crate::fixture::{api::modify, wait::assert_not_before};

tests_on! { [embedded Embedded, two_nodes TwoNodes, postgres_two_nodes PostgresTwoNodes]
    only_an_unused_subscription_expires_and_it_makes_way_first
    the_largest_holders_are_listed_from_80_percent_and_on_request
    clients_get_thirty_minutes_to_notice_a_crash_and_three_after_a_stop
}
for_one_backend!(invalid_labels_for_expiry_are_rejected);

/// Long enough for a busy machine to start a new period twice.
const EXPIRY: Duration = Duration::from_secs(540);

fn diagnose(fixture: &Fixture, arguments: &str) -> (String, Value) {
    let output = |json: &[&str]| {
        let output = landline(fixture, &["diagnose"]).args(arguments.split_whitespace()).args(json).output().unwrap();
        assert_ne!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    (output(&[]), serde_json::from_str(&output(&["--json"])).unwrap())
}

fn id(name: &Value) -> &str {
    name.as_str().unwrap().rsplit('/').next().unwrap()
}

async fn only_an_unused_subscription_expires_and_it_makes_way_first(backend: Backend) {
    let (fixture, api, _password) = with_settings(backend, &[("UNDO_WINDOW", "1h"), ("LIMIT_STORED_BYTES", "1MB")]).await;
    let fill = async |id: &str, bytes: usize| {
        api.create_topic(id).await;
        subscribe(&api, id, id, json!({})).await;
        api.publish(&api.topic(id), [incompressible(1, bytes)]).await;
    };
    fill("accident", 100_000).await;
    api.delete_subscription(&api.subscription("accident")).await;

    let start = Instant::now();
    call(&api, "PUT", "topics/events", json!({"labels": {"landline-expire-after": "1m", "landline-expire-prefix": "pod-"}}))
        .await;
    for id in ["pod-busy", "POD-killed", "pod-restored"] {
        subscribe(&api, id, "events", json!({})).await;
    }

    // Each node has an idle stream, because either can be the leader.
    let mut streams = Vec::new();
    for node in 0..fixture.nodes.len() {
        let subscription = subscribe(&api, &format!("pod-idle-{node}"), "events", json!({"filter": "attributes:never"})).await;
        streams.push(fixture.api_of_node(node, &api).await.stream(&subscription).await);
    }

    api.publish(&api.topic("events"), [incompressible(2, 200_000)]).await;
    let job = api.pull(&api.subscription("pod-busy"), 1).await;
    api.ok(modify(&api.subscription("pod-busy"), &job, 600)).await;

    let (text, diagnosis) = diagnose(&fixture, "shop/events");
    assert!(text.contains("pod-idle-0: in use") && text.contains("POD-killed: last used at"), "{text}");
    assert_eq!(diagnosis["expiry"]["subscriptions"].as_array().unwrap().len(), 3 + streams.len());

    eventually("the expiry", EXPIRY, async || listed(&fixture).len() == 3).await;
    assert_not_before(start, 60.0, "the period");
    eventually("the audit record", SOON, async || fixture.nodes.iter().any(|node| node.log_tail().contains("system:expiration")))
        .await;

    // The others would have gone in the same round.
    let remaining = get(&api, "topics/events/subscriptions").await;
    let remaining: Vec<_> = remaining["subscriptions"].as_array().unwrap().iter().map(id).collect();
    assert_eq!(remaining, ["pod-busy", "pod-idle-0", "pod-idle-1"][..=streams.len()]);

    api.ack(&api.subscription("pod-busy"), &job).await;
    assert_eq!(restored(&fixture, "shop/pod-restored"), 1);
    drain(&api, "pod-restored", 1).await;

    fill("orders", 600_000).await;
    eventually("the older accident outlasts it", SOON, async || listed(&fixture) == ["delete accident"]).await;
}

async fn clients_get_thirty_minutes_to_notice_a_crash_and_three_after_a_stop(backend: Backend) {
    let (mut fixture, api, _password) = with_settings(backend, &[]).await;
    call(&api, "PUT", "topics/events", json!({"labels": {"landline-expire-after": "1m", "landline-expire-prefix": "pod-"}}))
        .await;
    subscribe(&api, "pod-1", "events", json!({})).await;

    // There is no time while a node does not reply.
    let expires_at = |fixture: &Fixture| {
        let (_, diagnosis) = diagnose(fixture, "shop/events");
        diagnosis["expiry"]["subscriptions"][0]["expire_time"].as_str().map(|time| time.parse::<jiff::Timestamp>().unwrap())
    };
    let in_minutes = |minutes| jiff::Timestamp::now() + jiff::SignedDuration::from_mins(minutes);
    let stop_and_restart = |fixture: &mut Fixture| {
        for node in &mut fixture.nodes {
            node.terminate();
            assert!(node.wait(SOON).is_some_and(|status| status.success()));
            node.restart();
        }
    };

    stop_and_restart(&mut fixture);
    eventually("three minutes", SOON, async || expires_at(&fixture).is_some_and(|time| time <= in_minutes(3))).await;

    // The diagnosis shows whole seconds.
    let earliest = in_minutes(30) - jiff::SignedDuration::from_secs(1);
    let node = fixture.nodes.last_mut().unwrap();
    node.kill();
    node.restart();
    eventually("thirty minutes", SOON, async || expires_at(&fixture).is_some_and(|time| time >= earliest)).await;

    stop_and_restart(&mut fixture);
    eventually("the same afterwards", SOON, async || expires_at(&fixture).is_some_and(|time| time >= earliest)).await;
}

async fn the_largest_holders_are_listed_from_80_percent_and_on_request(backend: Backend) {
    let (fixture, api, _password) = with_settings(backend, &[("UNDO_WINDOW", "1h"), ("LIMIT_BACKLOG_BYTES", "1MB")]).await;
    let publish = async |topic: &str, bytes| api.call(publish_request(&api.topic(topic), [incompressible(1, bytes)])).await;

    call(&api, "PUT", "topics/retained", json!({"messageRetentionDuration": "3600s"})).await;
    publish("retained", 400_000).await.unwrap();
    for (id, bytes) in [("deleted", 100_000), ("saved", 200_000)] {
        api.create_topic(id).await;
        subscribe(&api, id, id, json!({})).await;
        publish(id, bytes).await.unwrap();
    }
    api.delete_subscription(&api.subscription("deleted")).await;
    call(&api, "PUT", "snapshots/before", json!({"subscription": api.subscription("saved")})).await;
    drain(&api, "saved", 1).await;

    assert_eq!(diagnose(&fixture, "").1["storage"], json!([]));
    let requested = diagnose(&fixture, "--storage").1["storage"][0]["holders"].take();
    let holders: Vec<_> =
        requested.as_array().unwrap().iter().map(|holder| (holder["kind"].as_str().unwrap(), id(&holder["name"]))).collect();
    assert_eq!(holders, [("topic_retention", "retained"), ("snapshot", "before"), ("undo", "deleted")]);

    for holder in requested.as_array().unwrap() {
        let words: Vec<_> = holder["command"].as_str().unwrap().split(' ').skip(1).collect();
        succeeds(landline(&fixture, &words).env("PUBSUB_EMULATOR_HOST", api.address().to_string()));
    }
    eventually("they are freed", SOON, async || diagnose(&fixture, "--storage").1["storage"] == json!([])).await;

    api.create_topic("events").await;
    subscribe(&api, "leftover", "events", json!({})).await;
    publish("events", 600_000).await.unwrap();
    let _stream = api.stream(&subscribe(&api, "live", "events", json!({})).await).await;
    publish("events", 250_000).await.unwrap();

    eventually("the quota", SOON, async || api.fails(publish_request(&api.topic("events"), [])).await == Code::ResourceExhausted)
        .await;
    let error = publish("events", 1).await.unwrap_err().message;
    assert!(error.contains(&format!("largest subscription is {}", api.subscription("leftover"))), "{error}");

    for arguments in ["", "shop/live", "projects/shop/topics/events"] {
        let (text, mut diagnosis) = diagnose(&fixture, arguments);
        let holders = diagnosis["storage"][0]["holders"].take();
        let [leftover, live] = &holders.as_array().unwrap()[..] else { panic!("{text}") };

        assert_eq!((id(&leftover["name"]), &leftover["in_use"], &live["in_use"]), ("leftover", &json!(false), &json!(true)));
        assert!((599_000..610_000).contains(&leftover["frees_bytes"].as_u64().unwrap()) && live["frees_bytes"] == 0, "{text}");
        assert!(text.contains("shares messages with 1 other holder") && text.contains("last used at"), "{text}");
        assert!(leftover["may_be_needed"] == true && !text.contains("subscriptions delete"), "{text}");
    }
}

async fn invalid_labels_for_expiry_are_rejected(backend: Backend) {
    let (_fixture, api, _password) = with_window(backend, "1h").await;
    let topic = api.create_topic("events").await;

    let labels = json!({"landline-expire-after": "10m"});
    let create = rest::json(api.address(), "PUT", &format!("/v1/{}", api.topic("other")), json!({"labels": labels})).await;
    let update = json!({"topic": {"labels": labels}, "updateMask": "labels"});
    let update = rest::json(api.address(), "PATCH", &format!("/v1/{topic}"), update).await;
    assert_eq!([create.error_status(), update.error_status()], ["INVALID_ARGUMENT"; 2]);
}
