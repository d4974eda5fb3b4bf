//! `landline mirror` with whole projects, rejected messages and destinations that are not Landline.

use std::fs;

use serde_json::{Value, json};

use super::harness::{Migration, ORDERS, inventory, other_service, subscription, transform};
use crate::{
    fixture::{Backend, Fixture, eventually, message, message::Build, ports, sized, wait::SOON},
    for_one_backend,
};

for_one_backend!(
    #[before_commit()]
    many_routes_copy_at_100_streams_per_connection
);
for_one_backend!(
    a_route_without_a_stream_is_an_error,
    a_rejected_message_stalls_its_route_until_it_is_parked,
    transforms_at_another_service_must_be_guarded,
);

/// Returns the servers too, which must outlive the migration.
async fn with_topics(backend: Backend, count: usize, streams: &str) -> (Migration, [Fixture; 2]) {
    let settings = [("MAX_CONCURRENT_STREAMS", streams), ("BROKER_URL", "memory:")];
    let servers = [Fixture::start_with(backend, &settings).await, Fixture::start_with(backend, &settings).await];
    let migration = Migration::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await;
    for side in [&migration.old, &migration.new] {
        for n in 0..count {
            side.create_topic(&format!("topic-{n}")).await;
        }
    }
    (migration, servers)
}

async fn many_routes_copy_at_100_streams_per_connection(backend: Backend) {
    let routes = sized(250, 1000);
    let (migration, _servers) = with_topics(backend, routes, "100").await;
    let (mirror, old) = (migration.mirror("").await, &migration.old);
    for n in 0..routes {
        old.publish_texts(&old.topic(&format!("topic-{n}")), &["x"]).await;
    }
    mirror.prints(&format!("{routes} routes: copied={routes} ")).await;
}

async fn a_route_without_a_stream_is_an_error(backend: Backend) {
    let (migration, _servers) = with_topics(backend, 12, "4").await;
    let mirror = migration.mirror("--stall-seconds 2").await;
    // Each of the two connections has room for four of its six streams.
    for n in 0..12 {
        migration.old.publish_texts(&migration.old.topic(&format!("topic-{n}")), &["x"]).await;
    }
    mirror.prints("copied=8 ").await;
    eventually("the other four routes are reported", SOON, async || {
        let output = mirror.output();
        output.rsplit("12 routes: ").next().unwrap().matches("no StreamingPull stream is open").count() == 4
    })
    .await;
    mirror.terminate();
    mirror.exits(1, "is stalled").await;
}

async fn a_rejected_message_stalls_its_route_until_it_is_parked(backend: Backend) {
    let source = Fixture::start(backend).await;
    let mut destination = Fixture::start_with(backend, &[("MAX_MESSAGE_BYTES", "2000")]).await;
    let migration = Migration::between(source.nodes[0].address, destination.nodes[0].address).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
    let address = format!("127.0.0.1:{}", ports::reserve());
    let get = async |path: &str| reqwest::get(format!("http://{address}/{path}")).await.unwrap();
    let metric = async |name: &str| {
        let text = get("metrics").await.text().await.unwrap();
        let line = text.lines().find(|line| line.starts_with(&format!("landline_mirror_{name}{{"))).unwrap();
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    let mirror = migration.mirror(&format!("--stall-seconds 2 --metrics-address {address}")).await;
    let full = (0..100).fold(message("full"), |message, n| message.attribute(&format!("a{n}"), "x"));
    old.publish(ORDERS, [message("x".repeat(3000)).key("k"), full.key("k")]).await;
    mirror.prints("use --park-file").await;
    assert_eq!((get("healthz").await.status().as_u16(), metric("stalled").await), (503, 1.0));
    mirror.terminate();
    mirror.exits(1, "is stalled").await;

    let file = migration.directory.path().join("parked");
    fs::write(&file, "{\"incomplete").unwrap();
    let _mirror = migration.mirror(&format!("--park-file parked --metrics-address {address}")).await;
    assert_eq!(new.take(&new.subscription("billing")).await.message.attributes.len(), 101);
    let parked: Value = serde_json::from_str(fs::read_to_string(file).unwrap().lines().nth(1).unwrap()).unwrap();
    assert_eq!(parked["message"]["data"], "eHh4".repeat(1000));
    assert_eq!((get("healthz").await.status().as_u16(), metric("parked_messages_total").await), (200, 1.0));

    migration.run(&format!("apply -f resources.json --prune shop --endpoint {}", old.address())).exits(0, "0 deleted").await;
    assert!(inventory(old).await.contains("landline-mirror-orders"));
    let elsewhere = Migration::between(old.address(), other_service(new.address()).await).await;
    elsewhere.across("mirror --project shop").exits(1, "is mirrored to another destination").await;

    destination.nodes[0].kill();
    old.publish_texts(ORDERS, &["late"]).await;
    eventually("lag and errors grow", SOON, async || metric("lag_seconds").await > 1.0 && metric("errors_total").await > 1.0)
        .await;
}

async fn transforms_at_another_service_must_be_guarded(backend: Backend) {
    let (source, destination) = (Fixture::start(backend).await, Fixture::start(backend).await);
    let migration = Migration::between(source.nodes[0].address, other_service(destination.nodes[0].address).await).await;
    let Migration { old, new, .. } = &migration;
    let project = |guard: &str| {
        let transforms = transform(&format!("{guard} message.data = String(message.data * 100)"));
        json!({"topics": [{"name": ORDERS, "messageTransforms": transforms}], "subscriptions": [subscription("billing", json!({}))]})
    };
    migration.import(&project("")).await;
    let output = migration.across("mirror --project shop").exits(1, "a second time").await.output();
    let remedy = output.lines().find(|line| line.trim_start().starts_with("if (")).unwrap();
    for (guard, options, expected) in [("", "--run-transforms", "50000"), (remedy, "", "500")] {
        migration.apply(new, &project(guard)).await;
        let mirror = migration.mirror(options).await;
        old.publish_texts(ORDERS, &["5"]).await;
        assert_eq!(new.take(&new.subscription("billing")).await.text(), expected);
        mirror.terminate();
        mirror.exits(0, "").await;
    }
    migration.across("cutover shop/billing --backlog --one-way").exits(1, "requires Landline").await;
}
