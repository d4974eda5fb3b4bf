//! `landline restore --only` and `--paused`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};
use tonic::Code;

use super::{
    client, empty, fails, format_1, incompressible, landline,
    sample::{PROJECT, call, drain, get, number, subscribe},
    start, succeeds, with_admin,
};
use crate::{
    brokers::formats::recordings,
    fixture::{
        Api, Backend, Fixture, Transport,
        api::publish_request,
        eventually, message,
        message::{Build, texts},
        rest,
        sink::Sink,
        timestamp,
        wait::SOON,
    },
    for_every_backend, for_one_backend, tests_on,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_purged_subscription_alone_gets_its_messages_back
);
for_every_backend!(
    a_deleted_topic_returns_with_its_schema_and_policies,
    a_revoked_grant_returns_only_on_request,
    a_deleted_topic_returns_under_its_surviving_subscriptions,
    a_message_is_stored_once_for_its_recipients,
    an_interrupted_run_continues,
    a_purge_makes_an_interrupted_run_start_again,
    a_paused_restore_pushes_nothing,
    archives_of_earlier_releases_restore_in_part,
);
for_one_backend!(
    a_mistake_changes_nothing,
    a_redis_stream_is_restored_paused,
    a_topic_accepts_no_message_until_its_subscriptions_are_restored,
);
tests_on! { [redis Redis, postgres Postgres] a_restore_that_does_not_fit_changes_nothing }

fn back_up(fixture: &Fixture) {
    succeeds(&mut landline(fixture, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]));
}

fn restore(fixture: &Fixture, arguments: &str) -> Command {
    let mut command = landline(fixture, &["restore", "archive", "--only"]);
    command.args(arguments.split(' '));
    command
}

/// With two nodes, this is not the one that restores.
pub async fn last_node(fixture: &Fixture) -> Api {
    Api::connect(&[fixture.nodes.last().unwrap().address], PROJECT.into(), Transport::Grpc).await
}

async fn seek(api: &Api, id: &str, offset_seconds: i64) {
    call(api, "POST", &format!("subscriptions/{id}:seek"), json!({"time": timestamp(offset_seconds).to_string()})).await;
}

async fn a_purged_subscription_alone_gets_its_messages_back(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;
    let topic = json!({
        "messageTransforms": [{"javascriptUdf": {"functionName": "f", "code": "function f(m) { m.data += '!'; return m }"}}],
        "labels": {"landline-deduplicate-by": "id"},
        "messageRetentionDuration": "86400s",
    });
    call(&api, "PUT", "topics/orders", topic).await;
    let settings = json!({"enableMessageOrdering": true, "filter": "attributes:id", "labels": {"landline-deliver-at": "due"}});
    subscribe(&api, "billing", "orders", settings).await;
    subscribe(&api, "sibling", "orders", json!({})).await;

    let orders = api.topic("orders");
    let later = message("later").attribute("id", "later").attribute("due", &timestamp(3600).to_string());
    api.publish(&orders, ["a", "b", "c"].map(|text| message(text).key("k").attribute("id", text))).await;
    api.publish(&orders, [later, message("filtered")]).await;
    back_up(&fixture);

    drain(&api, "sibling", 5).await;
    fails(&mut restore(&fixture, "shop/billing"), "has 4 unacknowledged messages");
    seek(&api, "billing", 0).await;
    let update = json!({"subscription": {"ackDeadlineSeconds": 77}, "updateMask": "ackDeadlineSeconds"});
    call(&api, "PATCH", "subscriptions/billing", update).await;

    assert!(succeeds(&mut restore(&fixture, "shop/billing --dry-run")).contains("billing: add 4 messages"));
    succeeds(&mut restore(&fixture, "shop/billing"));
    assert_eq!(get(&api, "subscriptions/billing").await["ackDeadlineSeconds"], 77);
    let log = fixture.nodes[0].log_tail();
    assert!(log.contains("landline.Restore") && log.contains("4 messages restored"), "{log}");

    // These messages are addressed to `billing`, and must still reach a copy of it.
    back_up(&fixture);
    succeeds(&mut restore(&fixture, "shop/billing --as copy"));
    for id in ["billing", "copy"] {
        let received = drain(&api, id, 3).await;
        assert_eq!(texts(&received), ["a!", "b!", "c!"]);
        assert_eq!(received[2].message.attributes["id"], "c");
    }

    call(&api, "PATCH", "subscriptions/copy", json!({"subscription": {}, "updateMask": "labels"})).await;
    assert_eq!(texts(&drain(&api, "copy", 1).await), ["later!"]);
    fails(&mut restore(&fixture, "shop/billing --as copy"), "would deliver scheduled messages at once");
    subscribe(&api, "unordered", "orders", json!({"labels": {"landline-deliver-at": "due"}})).await;
    fails(&mut restore(&fixture, "shop/billing --as unordered"), "has no message ordering");

    fails(&mut restore(&fixture, "shop/billing"), "--append");
    succeeds(&mut restore(&fixture, "shop/billing --append"));
    drain(&api, "billing", 3).await;

    drain(&api, "sibling", 0).await;
    seek(&api, "sibling", -3600).await;
    drain(&api, "sibling", 5).await;
}

async fn a_deleted_topic_returns_with_its_schema_and_policies(backend: Backend) {
    const RESOURCES: [&str; 4] = ["topics/orders", "subscriptions/billing", "schemas/event", "topics/dead"];
    let (fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;

    let definition = json!({"type": "record", "name": "Event", "fields": [{"name": "id", "type": "int"}]});
    call(&api, "POST", "schemas?schemaId=event", json!({"type": "AVRO", "definition": definition.to_string()})).await;
    call(&api, "PUT", "topics/orders", json!({"schemaSettings": {"schema": api.schema("event"), "encoding": "JSON"}})).await;
    subscribe(&api, "billing", "orders", json!({"deadLetterPolicy": {"deadLetterTopic": api.create_topic("dead").await}})).await;
    api.publish_texts(&api.topic("orders"), &[r#"{"id": 1}"#]).await;

    let bindings = json!([{"role": "roles/pubsub.viewer", "members": ["user:ops@example.com"]}]);
    let mut before = Vec::new();
    for resource in RESOURCES {
        call(&api, "POST", &format!("{resource}:setIamPolicy"), json!({"policy": {"bindings": bindings}})).await;
        before.push(get(&api, resource).await);
    }
    back_up(&fixture);

    for resource in RESOURCES {
        call(&api, "DELETE", resource, json!({})).await;
    }

    assert!(succeeds(&mut restore(&fixture, "shop/orders --with-grants")).contains("Restored 3 resources and 1 message "));
    succeeds(&mut restore(&fixture, "shop/dead --with-grants"));
    for (resource, before) in RESOURCES.into_iter().zip(before) {
        assert_eq!(get(&api, resource).await, before);
        assert_eq!(get(&api, &format!("{resource}:getIamPolicy")).await["bindings"], bindings);
    }

    api.publish_texts(&api.topic("orders"), &[r#"{"id": 2}"#]).await;
    let received = drain(&api, "billing", 2).await;
    assert_eq!(received[0].message.attributes, received[1].message.attributes);
}

async fn a_revoked_grant_returns_only_on_request(backend: Backend) {
    const GRANT: &str = "roles/pubsub.subscriber on projects/shop/subscriptions/billing to user:partner@example.com";
    let (fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;
    let orders = api.create_topic("orders").await;
    let billing = subscribe(&api, "billing", "orders", json!({})).await;
    api.publish_texts(&orders, &["a"]).await;

    let bindings = json!([{"role": "roles/pubsub.subscriber", "members": ["user:partner@example.com"]}]);
    call(&api, "POST", "subscriptions/billing:setIamPolicy", json!({"policy": {"bindings": bindings}})).await;
    back_up(&fixture);
    call(&api, "POST", "subscriptions/billing:setIamPolicy", json!({"policy": {}})).await;
    api.delete_subscription(&billing).await;

    assert!(succeeds(&mut landline(&fixture, &["restore", "archive", "--dry-run"])).contains(GRANT));
    assert!(succeeds(&mut landline(&fixture, &["restore", "archive", "--set", "BROKER_URL=embedded:whole"])).contains(GRANT));

    fails(&mut restore(&fixture, "shop/billing"), GRANT);
    fails(&mut restore(&fixture, "shop --as copy --dry-run"), "--without-grants");
    assert_eq!(api.get_subscription(&billing).await.unwrap_err().code, Code::NotFound);

    assert!(succeeds(&mut restore(&fixture, "shop/billing --without-grants")).contains(&format!("do not grant {GRANT}")));
    assert!(get(&api, "subscriptions/billing:getIamPolicy").await["bindings"].is_null());
    assert_eq!(texts(&drain(&api, "billing", 1).await), ["a"]);

    // A resource that exists keeps its policy, so there is nothing to choose.
    succeeds(&mut restore(&fixture, "shop/billing --append"));
    assert!(get(&api, "subscriptions/billing:getIamPolicy").await["bindings"].is_null());
}

async fn a_deleted_topic_returns_under_its_surviving_subscriptions(backend: Backend) {
    let (mut fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({"enableMessageOrdering": true})).await;
    subscribe(&api, "reminders", "orders", json!({"labels": {"landline-deliver-at": "due"}})).await;
    subscribe(&api, "deleted", "orders", json!({})).await;
    let scheduled = |text: &str| [message(text).key("k").attribute("due", &timestamp(3600).to_string())];
    api.publish(&orders, scheduled("old")).await;
    back_up(&fixture);

    subscribe(&api, "newer", "orders", json!({"filter": "attributes:due"})).await;
    api.publish(&orders, scheduled("new")).await;
    api.delete_topic(&orders).await;
    api.delete_subscription(&api.subscription("deleted")).await;

    // A topic that is merely created again is another one.
    api.create_topic("orders").await;
    api.publish(&orders, scheduled("elsewhere")).await;
    fails(&mut restore(&fixture, "shop/orders"), "delete the new one");
    api.delete_topic(&orders).await;

    let report = succeeds(&mut restore(&fixture, "shop/orders"));
    assert!(
        report.contains("attach projects/shop/subscriptions/newer") && report.contains("2 resources and 1 message "),
        "{report}"
    );
    assert_eq!(get(&api, "subscriptions/billing").await["topic"], orders);
    assert_eq!(get(&api, "topics/orders/subscriptions").await["subscriptions"][0], api.subscription("billing"));
    api.publish(&orders, scheduled("after")).await;

    let api = start(&mut fixture).await;
    eventually("the node serves", SOON, async || api.get_topic(&orders).await.is_ok()).await;
    drain(&api, "reminders", 0).await;
    call(&api, "PATCH", "subscriptions/reminders", json!({"subscription": {}, "updateMask": "labels"})).await;
    assert_eq!(texts(&drain(&api, "billing", 3).await), ["old", "new", "after"]);
    for (id, count) in [("reminders", 3), ("newer", 2), ("deleted", 2)] {
        drain(&api, id, count).await;
    }
}

async fn a_message_is_stored_once_for_its_recipients(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;
    call(&api, "PUT", "topics/orders", json!({"messageRetentionDuration": "86400s"})).await;
    for (id, settings) in [("all", json!({})), ("odd", json!({"filter": "attributes:odd"})), ("ahead", json!({}))] {
        subscribe(&api, id, "orders", settings).await;
    }
    let orders = api.topic("orders");
    api.publish(&orders, [message("0"), message("1").attribute("odd", "")]).await;
    drain(&api, "ahead", 2).await;
    api.publish(&orders, [message("2"), message("3").attribute("odd", "")]).await;
    back_up(&fixture);

    assert!(succeeds(&mut restore(&fixture, "shop --as copy")).contains("4 resources and 8 messages"));
    let copy = Api::connect(&[api.address()], "copy".into(), Transport::Grpc).await;
    let mut ids = BTreeSet::new();
    for (id, expected) in [("all", "0123"), ("odd", "13"), ("ahead", "23")] {
        let mut received = drain(&copy, id, expected.len()).await;
        received.sort_by_key(number);
        assert_eq!(texts(&received).concat(), expected);
        ids.extend(received.into_iter().map(|found| found.message.message_id));
    }
    assert_eq!(ids.len(), 4);

    // A seek brings a subscription only the messages that were for it.
    let seek = json!({"time": timestamp(-3600).to_string()});
    rest::json(copy.address(), "POST", "/v1/projects/copy/subscriptions/ahead:seek", seek).await.success();
    drain(&copy, "ahead", 2).await;
}

async fn a_restore_that_does_not_fit_changes_nothing(backend: Backend) {
    let (mut fixture, _password) = with_admin(backend).await;
    let api = client(&fixture).await;
    let orders = api.create_topic("orders").await;
    for number in 0..8 {
        subscribe(&api, &format!("reader{number}"), "orders", json!({})).await;
    }
    api.publish(&orders, (0..4).map(|seed| incompressible(seed, 1 << 20))).await;
    back_up(&fixture);

    limit_space(&mut fixture, 8).await;
    for arguments in ["shop --as copy --dry-run", "shop --as copy"] {
        fails(&mut restore(&fixture, arguments), "lacks space");
    }

    // This is too little for a copy per subscription.
    limit_space(&mut fixture, 36).await;
    assert!(succeeds(&mut restore(&fixture, "shop --as copy")).contains("Restored 9 resources and 32 messages"));
    client(&fixture).await.publish_texts(&orders, &["still accepted"]).await;
}

pub async fn limit_space(fixture: &mut Fixture, megabytes: u32) {
    if let Some(redis) = &fixture.redis {
        redis.command(&["CONFIG", "SET", "maxmemory", &format!("{megabytes}mb")]).unwrap();
        return;
    }

    let url = format!("{}?max_size={megabytes}MB", fixture.postgres.as_ref().unwrap().url());
    fixture.nodes[0].spec.env.push(("CONNECTORS_GCP_BROKER_URL".into(), url));
    let api = start(fixture).await;
    eventually("the node serves", SOON, async || api.get_topic(&api.topic("orders")).await.is_ok()).await;
}

async fn a_topic_accepts_no_message_until_its_subscriptions_are_restored(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = client(&fixture).await;
    let topic = api.create_topic("dead").await;
    let long = json!({"labels": (0..60).map(|n| (format!("{:k<60}{n}", ""), "v".repeat(60))).collect::<BTreeMap<_, _>>()});
    let reader = subscribe(&api, "reader", "dead", long).await;
    let orders = api.create_topic("orders").await;
    let billing = subscribe(&api, "billing", "orders", json!({"deadLetterPolicy": {"deadLetterTopic": topic}})).await;
    back_up(&fixture);
    api.delete_topic(&topic).await;
    api.delete_subscription(&reader).await;

    // The subscription is sent twice, and the second time exceeds the limit.
    let relay = breaking_relay(&fixture, 14 << 10).await;
    fails(&mut restore(&fixture, &format!("shop/dead --admin {relay}")), "Run the same command");
    assert_eq!(api.fails(publish_request(&topic, [message("early")])).await, Code::Unavailable);

    // A dead letter returns to its backlog.
    api.publish_texts(&orders, &["rejected"]).await;
    for _ in 0..5 {
        api.nack(&billing, &api.pull(&billing, 1).await).await;
    }
    api.take(&billing).await;

    succeeds(&mut restore(&fixture, "shop/dead"));
    assert!(api.get_topic(&topic).await.unwrap().labels.is_empty());
    api.publish_texts(&topic, &["kept"]).await;
    drain(&api, "reader", 1).await;
}

/// A relay to the first node's admin endpoint, which breaks its connections after `limit` bytes of requests in all.
async fn breaking_relay(fixture: &Fixture, limit: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let admin = fixture.admins[0].clone();
    let relayed = Arc::new(AtomicUsize::new(0));

    tokio::spawn(async move {
        loop {
            let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut responses, mut to_node) = TcpStream::connect(&admin).await.unwrap().into_split();
            let relayed = relayed.clone();
            tokio::spawn(async move {
                let mut buffer = vec![0; 64 << 10];
                while let Ok(length @ 1..) = requests.read(&mut buffer).await
                    && relayed.fetch_add(length, Relaxed) < limit
                    && to_node.write_all(&buffer[..length]).await.is_ok()
                {}
            });
            tokio::spawn(async move { copy(&mut responses, &mut to_client).await });
        }
    });
    address
}

async fn an_interrupted_run_continues(backend: Backend) {
    const MESSAGES: usize = 12;
    let (mut fixture, _password) = with_admin(backend).await;
    let api = client(&fixture).await;
    let (topic, billing) = api.pair_with(|subscription| subscription.enable_message_ordering = true).await;
    let large = incompressible(0, 1 << 20).key("k");
    for n in 0..MESSAGES {
        api.publish(&topic, [large.clone().attribute("n", &n.to_string())]).await;
    }
    back_up(&fixture);

    // The second round must start again, because the messages of the first are deleted with their subscription.
    for _ in 0..2 {
        let relay = breaking_relay(&fixture, 7 << 20).await;
        api.delete_subscription(&billing).await;
        fails(&mut restore(&fixture, &format!("shop --admin {relay}")), "Run the same command");
    }

    let api = start(&mut fixture).await;
    eventually("the node serves", SOON, async || restore(&fixture, "shop --dry-run").output().unwrap().status.success()).await;
    let report = succeeds(&mut restore(&fixture, &format!("shop --admin {}", fixture.admins.last().unwrap())));
    assert!(report.contains("continues an interrupted run") && !report.contains("restored 0"), "{report}");

    // The checkpoint is gone.
    fails(&mut restore(&fixture, "shop"), "has 12 unacknowledged messages");
    let received = drain(&api, "billing", MESSAGES).await;
    assert!(received.iter().map(|found| found.message.attributes["n"].parse::<usize>().unwrap()).eq(0..MESSAGES));
}

async fn a_purge_makes_an_interrupted_run_start_again(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = last_node(&fixture).await;
    let orders = api.create_topic("orders").await;
    for id in ["purged", "intact"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish(&orders, (0..8).map(|_| incompressible(0, 1 << 20))).await;
    back_up(&fixture);
    for id in ["purged", "intact"] {
        seek(&api, id, 3600).await;
    }

    let relay = breaking_relay(&fixture, 7 << 20).await;
    fails(&mut restore(&fixture, &format!("shop --admin {relay}")), "Run the same command");
    seek(&api, "purged", 3600).await;

    let report = succeeds(&mut restore(&fixture, "shop"));
    assert!(report.ends_with("12 messages of projects/shop, in addition to the 4 of an interrupted run\n"), "{report}");
    for id in ["purged", "intact"] {
        drain(&api, id, 8).await;
    }
}

async fn a_paused_restore_pushes_nothing(backend: Backend) {
    let (source, _password) = with_admin(backend).await;
    let api = client(&source).await;
    let sink = Sink::start().await;
    sink.answer_all(500);

    let (topic, _) = api.pair().await;
    subscribe(&api, "pushed", "orders", json!({"pushConfig": {"pushEndpoint": sink.url("/")}})).await;
    api.publish_texts(&topic, &["order"]).await;
    back_up(&source);

    fails(&mut restore(&source, "shop/pushed --paused --append"), "subscriptions pause");
    fails(&mut restore(&source, "shop/pushed --as copy"), "Add --paused");
    api.delete_subscription(&api.subscription("pushed")).await;
    sink.answer_all(204);

    succeeds(&mut restore(&source, "shop/pushed --paused"));
    let mut whole = empty(backend).await;
    let report = succeeds(landline(&whole, &["restore", "--paused"]).arg(source.folder.path().join("archive")));
    assert!(report.contains("subscriptions paused: 1"), "{report}");

    // A message that had been pushed would no longer be in the backlog.
    for api in [api, start(&mut whole).await] {
        eventually("the node serves", SOON, async || api.get_topic(&topic).await.is_ok()).await;
        drain(&api, "billing", 1).await;
        assert_eq!(get(&api, "subscriptions/pushed").await["labels"], json!({"landline-paused": "true"}));

        call(&api, "PATCH", "subscriptions/pushed", json!({"subscription": {}, "updateMask": "labels,pushConfig"})).await;
        drain(&api, "pushed", 1).await;
    }
}

async fn archives_of_earlier_releases_restore_in_part(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;

    for (index, recording) in recordings("backup").iter().enumerate() {
        fs::copy(recording.path().join("archive"), fixture.folder.path().join("archive")).unwrap();
        let project = format!("copy-{index}");
        let report = succeeds(&mut restore(&fixture, &format!("shop --as {project} --with-grants")));
        assert!(report.contains("skip   projects/shop/subscriptions/orphan"), "{report}");
        succeeds(&mut restore(&fixture, &format!("shop/orphan --as {project}/orphan --with-grants")));

        let api = Api::connect(&[fixture.nodes[0].address], project, Transport::Grpc).await;
        let plain = [9, 13, 17].into_iter().chain(20..30).collect();
        for (id, expected) in [("plain", plain), ("even", (4..30).step_by(2).collect()), ("orphan", vec![101, 102, 103, 104])] {
            let mut numbers: Vec<_> = drain(&api, id, expected.len()).await.iter().map(number).collect();
            numbers.sort_unstable();
            assert_eq!(numbers, expected, "{id}");
        }
        api.publish_texts(&api.topic("typed"), &[r#"{"id": 1, "n": 2}"#]).await;
    }
}

async fn a_mistake_changes_nothing(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let path = fixture.folder.path().join("archive");
    let archive = fs::read(format_1()).unwrap();

    fs::write(&path, &archive[..archive.len() - 1]).unwrap();
    fails(&mut restore(&fixture, "shop"), "truncated");

    fs::write(&path, archive).unwrap();
    succeeds(&mut restore(&fixture, "projects/shop --with-grants --dry-run"));
    fails(&mut restore(&fixture, "sho"), "the archive has no project");
    fails(&mut restore(&fixture, "shop/plain --as projects/shop/topics/other"), "not a valid subscription name");
    fails(&mut landline(&fixture, &["restore", "-", "--only", "shop"]), "cannot read a pipe");
    fails(restore(&fixture, "shop").env_remove("CONNECTORS_GCP_ADMIN_PASSWORD_FILE"), "requires credentials");

    let api = client(&fixture).await;
    assert_eq!(get(&api, "topics").await, json!({}));

    api.create_topic("orders").await;
    subscribe(&api, "plain", "orders", json!({"filter": "attributes:other"})).await;
    fails(&mut restore(&fixture, "shop"), "has another filter");
    assert_eq!(get(&api, "schemas").await, json!({}));

    subscribe(&api, "orders", "orders", json!({})).await;
    back_up(&fixture);
    fails(&mut restore(&fixture, "shop/orders"), "is ambiguous");
}

async fn a_redis_stream_is_restored_paused(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = client(&fixture).await;
    api.create_topic("orders").await;
    subscribe(&api, "bridged", "orders", json!({"labels": {"redis-stream": "true"}})).await;
    back_up(&fixture);

    succeeds(&mut restore(&fixture, "shop/bridged --as copy --paused"));
    assert_eq!(get(&api, "subscriptions/copy").await["labels"]["landline-paused"], "true");
}
