//! The procedure of docs/using/migration.md under load, with the mirror, the cutover and the destination killed on the way.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{sync::Mutex, task::JoinSet};

use super::{
    KEYS, Seen,
    harness::{Migration, ORDERS, Process, inventory, subscription, transform, until},
};
use crate::{
    fixture::{
        Api, Backend, Fixture, Received, Transport,
        api::{acknowledge, publish_request, pull},
        eventually, message,
        message::{Build, texts},
        ports,
        sink::Sink,
        wait::SOON,
    },
    for_durable_backends,
};

for_durable_backends!(
    #[before_commit()]
    a_project_moves_under_load_and_kills
);

async fn client(like: &Api) -> Api {
    Api::connect(&[like.address()], like.project.clone(), Transport::Grpc).await
}

/// Where to publish, and how many messages of each key are confirmed. Holding the lock pauses publishing.
type Publisher = Arc<Mutex<(Api, u64)>>;

async fn publish(publisher: Publisher) {
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let (api, number) = &mut *publisher.lock().await;
        // Each extra field is valid under one schema revision only.
        let extra = if *number % 2 == 0 { "first" } else { "second" };
        let order = |key| {
            message(json!({"key": key, "number": *number, "amount": 5, extra: 1}).to_string())
                .key(&format!("key-{key}"))
                .attribute(&format!("key{key}"), "x")
        };
        let request = publish_request(ORDERS, (0..KEYS).map(order));
        *number += u64::from(api.call(request).await.is_ok());
    }
}

async fn more(publisher: &Publisher) {
    let goal = publisher.lock().await.1 + 10;
    eventually("messages are published", SOON, async || publisher.lock().await.1 >= goal).await;
}

fn record(seen: &Seen, text: &str, amount: u64) {
    let order: Value = serde_json::from_str(text).unwrap();
    assert_eq!(order["amount"], amount, "each transform runs once");
    seen.0.lock().push((order["key"].as_u64().unwrap() as usize, order["number"].as_u64().unwrap()));
}

async fn consume(api: Api, id: &'static str, seen: Arc<Seen>, amount: u64) {
    let name = api.subscription(id);
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Ok(response) = api.call(pull(&name, 500)).await else { continue };
        let received: Vec<_> = response.received_messages.into_iter().map(Received::decode).collect();
        received.iter().for_each(|one| record(&seen, one.text(), amount));
        let _ = api.call(acknowledge(&name, &received)).await;
    }
}

fn project(endpoint: &str) -> Value {
    let revision = |extra: &str| {
        let fields = ["key", "number", "amount", extra].map(|name| json!({"name": name, "type": "int", "default": 0}));
        json!({"type": "record", "name": "Order", "fields": fields}).to_string()
    };
    let amount =
        |change| transform(&format!("const o = JSON.parse(message.data); o.amount {change}; message.data = JSON.stringify(o)"));
    let schema = "projects/shop/schemas/order";
    json!({
        "schemas": [{"name": schema, "type": "AVRO", "revisions": [revision("first"), revision("second")]}],
        "topics": [{"name": ORDERS, "messageTransforms": amount("*= 100"), "schemaSettings": {"schema": schema, "encoding": "JSON"}}],
        "subscriptions": [
            subscription("billing", json!({"enableMessageOrdering": true})),
            subscription("archive", json!({"enableMessageOrdering": true, "messageTransforms": amount("+= 1")})),
            subscription("webhook", json!({
                "enableMessageOrdering": true, "filter": "attributes:key0", "pushConfig": {"pushEndpoint": endpoint},
            })),
        ],
    })
}

async fn a_project_moves_under_load_and_kills(backend: Backend) {
    let ((migration, [_source, mut destination]), sink) =
        (Migration::start(Backend::Embedded, backend).await, Sink::start().await);
    let Migration { old, new, .. } = &migration;
    migration.import(&project(&sink.url("/"))).await;
    let original = inventory(old).await;
    let [billing, archive, webhook] = [(); 3].map(|()| Arc::new(Seen::default()));
    let (publisher, mut tasks) = (Arc::new(Mutex::new((client(old).await, 0))), JoinSet::new());
    tasks.spawn(publish(publisher.clone()));
    let old_subscriber = tasks.spawn(consume(client(old).await, "billing", billing.clone(), 500));
    // These reach `archive` only with its backlog.
    more(&publisher).await;

    let mirror = migration.mirror("--both-ways").await;
    more(&publisher).await;
    drop(mirror);
    let mirror = migration.mirror("--both-ways").await;

    migration.cut_over("billing").await;
    old_subscriber.abort();
    tasks.spawn(consume(client(new).await, "billing", billing.clone(), 500));

    for step in ["take a snapshot", "copy the backlog"] {
        let cutover = migration.across("cutover shop/archive --backlog");
        eventually(step, SOON, async || [step, "is active"].iter().any(|text| cutover.output().contains(text))).await;
    }
    destination.crash_and_restart();
    migration.cut_over("archive --backlog").await;
    tasks.spawn(consume(client(new).await, "archive", archive.clone(), 501));
    migration.finish().exits(1, "subscriptions/webhook").await;

    let mut paused = publisher.lock().await;
    migration.across("mirror --project shop --wait").exits(0, "").await;
    paused.0 = client(new).await;
    drop(paused);
    for arguments in ["webhook", "webhook --reverse", "webhook"] {
        more(&publisher).await;
        migration.cut_over(arguments).await;
    }
    mirror.terminate();
    mirror.exits(0, "refused=0").await;
    migration.finish().exits(0, "finished").await;
    more(&publisher).await;

    let stopped = publisher.lock().await;
    for (name, seen, keys) in [("billing", billing, KEYS), ("archive", archive, KEYS), ("webhook", webhook.clone(), 1)] {
        let counts = vec![stopped.1; keys];
        eventually(name, SOON, async || {
            while sink.count() > 0 {
                record(&webhook, &sink.next().await.text(), 500);
            }
            seen.has(&counts)
        })
        .await;
        println!("{name}: {} messages, {} duplicates", stopped.1 * keys as u64, seen.check(name, &counts, |_| true));
    }
    while let Some(ended) = tasks.try_join_next() {
        assert!(ended.is_err_and(|error| error.is_cancelled()), "a subscriber failed");
    }
    assert_eq!(inventory(new).await, original);
    assert!(!inventory(old).await.contains("landline-"));
}

/// The emulator of the gcloud installation on the path.
fn emulator_jar() -> Option<PathBuf> {
    let gcloud = std::env::split_paths(&std::env::var_os("PATH")?).find_map(|path| path.join("gcloud").canonicalize().ok())?;
    Command::new("java").arg("-version").output().ok()?;
    let files = gcloud.parent()?.parent()?.join("platform/pubsub-emulator/lib").read_dir().ok()?;
    files.flatten().map(|entry| entry.path()).find(|path| path.extension().is_some_and(|extension| extension == "jar"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and gcloud's Pub/Sub emulator; run tests/run gcloud"]
async fn a_project_moves_from_googles_emulator() {
    let jar = emulator_jar().expect("Java and gcloud with its Pub/Sub emulator are installed");
    let (destination, sink, metadata) = (Fixture::start(Backend::Embedded).await, Sink::start().await, Sink::start().await);
    let address = SocketAddr::from(([127, 0, 0, 1], ports::reserve()));
    let mut java = Command::new("java");
    java.env("GCE_METADATA_HOST", metadata.url("").trim_start_matches("http://"));
    java.args(["-XX:TieredStopAtLevel=1", "-jar"]).arg(jar).args(["--host=127.0.0.1", &format!("--port={}", address.port())]);
    let _emulator = Process::spawn(&mut java, destination.folder.path());
    eventually("the emulator listens", SOON, async || TcpStream::connect(address).is_ok()).await;
    let migration = Migration::between(address, destination.nodes[0].address).await;
    let Migration { old, new, .. } = &migration;
    let subscriptions = [
        subscription("archive", json!({"enableMessageOrdering": true})),
        subscription("webhook", json!({"pushConfig": {"pushEndpoint": sink.url("/")}})),
    ];
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": subscriptions})).await;
    old.publish(ORDERS, [message("before").key("k")]).await;
    let mirror = migration.mirror("--both-ways").await;
    old.publish(ORDERS, [message("during").key("k")]).await;

    migration.cut_over("webhook").await;
    migration.across("cutover shop/archive --backlog").exits(1, "add --consume").await;
    migration.cut_over("archive --backlog --consume").await;
    old.publish(ORDERS, [message("after").key("k")]).await;
    assert_eq!(texts(&until(new, "archive", "after").await), ["before", "during"]);
    let mut pushed = BTreeSet::new();
    while pushed.len() < 3 {
        pushed.insert(sink.next().await.text());
    }

    // The emulator, like Google, has no room for the marker on this message.
    let full = (0..100).fold(message("full"), |message, n| message.attribute(&format!("a{n}"), "x"));
    let copies = old.create_subscription("copies", ORDERS).await;
    new.publish(ORDERS, [full.clone()]).await;
    let copy = old.ok(pull(&copies, 1)).await.received_messages.remove(0);
    assert_eq!(Received::decode(copy).message.attributes, full.attributes);
    mirror.terminate();
    mirror.exits(0, "refused=0").await;
    migration.finish().exits(0, "finished").await;
}
