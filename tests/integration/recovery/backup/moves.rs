//! State that spans batches, pages and index blocks.

use serde_json::json;

use super::{
    PASSWORD, back_up, client, landline, restored,
    sample::{at_last_attempt, call, drain, number, pick, subscribe},
    start, stop, succeeds, with_admin,
};
use crate::fixture::{Api, Backend, Fixture, Received, eventually, message, message::Build, rest, wait::SOON};

/// More than one batch of an archive.
const MESSAGES: u32 = 10_000;

async fn delivers(api: &Api, id: &str, wanted: impl Fn(&u32) -> bool) -> Vec<Received> {
    let expected: Vec<u32> = (0..MESSAGES).filter(wanted).collect();
    let mut received = drain(api, id, expected.len()).await;
    received.sort_by_key(number);
    assert_eq!(received.iter().map(number).collect::<Vec<_>>(), expected, "{id}");
    received
}

/// Redrives two dead letters into `failing`, on a topic that retains them.
async fn redrive(source: &Fixture, api: &Api) {
    let poison = at_last_attempt(api).await;
    retain(api, "poison").await;
    api.nack(&api.subscription("failing"), &poison).await;
    api.nack(&api.subscription("parked"), &api.pull(&api.subscription("parked"), 2).await).await;
    let headers = [("authorization", &*format!("Bearer {PASSWORD}")), ("content-type", "application/json")];
    let path = "/api/v1/subscriptions/shop/parked/redrive";
    assert_eq!(rest::send(source.admins[0].parse().unwrap(), "POST", path, &headers, "{}").await.success()["moved"], 2);
}

async fn retain(api: &Api, topic: &str) {
    let retention = json!({"topic": {"messageRetentionDuration": "86400s"}, "updateMask": "messageRetentionDuration"});
    call(api, "PATCH", &format!("topics/{topic}"), retention).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis and PostgreSQL; run tests/run"]
async fn a_long_backlog_with_gaps_moves_through_every_broker() {
    let (mut source, _password) = with_admin(Backend::Embedded).await;
    let api = client(&source).await;
    redrive(&source, &api).await;
    let topic = api.create_topic("orders").await;
    let policy = json!({"deadLetterTopic": api.topic("parking"), "maxDeliveryAttempts": 5});
    let gappy = subscribe(&api, "gappy", "orders", json!({"retainAckedMessages": true, "deadLetterPolicy": policy})).await;
    subscribe(&api, "tenth", "orders", json!({"filter": "attributes.digit = \"3\""})).await;
    let is_unacked = |n: &u32| *n >= 9500 || (n % 37 == 1 && !(2000..5000).contains(n));
    let mut failing = Vec::new();
    for first in (0..MESSAGES).step_by(500) {
        if first == 9500 {
            call(&api, "PUT", "snapshots/late", json!({"subscription": gappy})).await;
            retain(&api, "orders").await;
        }
        api.publish(&topic, (first..first + 500).map(|n| message(n.to_string()).attribute("digit", &(n % 10).to_string()))).await;
        if first < 9500 {
            let received = api.pull(&gappy, 500).await;
            api.ack(&gappy, pick(&received, |n| !is_unacked(&n))).await;
            failing.extend(pick(&received, |n| n == 38 || n == 9251).into_iter().cloned());
        }
    }
    api.nack(&gappy, &failing).await;
    stop(&mut source);

    let mut archive = back_up(&source);
    let mut copies = Vec::new();
    for backend in [Backend::Redis, Backend::Postgres, Backend::Embedded] {
        eprintln!("moving to {backend:?}");
        let (mut copy, _password) = with_admin(backend).await;
        stop(&mut copy);
        succeeds(landline(&copy, &["restore"]).arg(&archive));
        archive = back_up(&copy);
        let api = start(&mut copy).await;
        for (id, backlog) in [("gappy", (0..MESSAGES).filter(is_unacked).count()), ("tenth", 1000)] {
            eventually(&format!("{id} reports a backlog of {backlog}"), SOON, async || {
                let metrics = rest::get(copy.admins[0].parse().unwrap(), "/metrics").await.body;
                let is_wanted = |line: &&str| line.contains("undelivered_messages{") && line.contains(id);
                String::from_utf8_lossy(&metrics)
                    .lines()
                    .find(is_wanted)
                    .is_some_and(|line| line.ends_with(&format!(" {backlog}")))
            })
            .await;
        }
        let received = delivers(&api, "gappy", is_unacked).await;
        assert!(received.iter().filter(|message| message.delivery_attempt == 2).map(number).eq([38, 9251]));
        delivers(&api, "tenth", |n| n % 10 == 3).await;

        let beginning = json!({"time": "2000-01-01T00:00:00Z"});
        subscribe(&api, "new", "orders", json!({})).await;
        call(&api, "POST", "subscriptions/new:seek", beginning.clone()).await;
        delivers(&api, "new", |n| *n >= 9500).await;
        call(&api, "POST", "subscriptions/new:seek", json!({"snapshot": api.snapshot("late")})).await;
        delivers(&api, "new", is_unacked).await;

        drain(&api, "failing", 2).await;
        subscribe(&api, "bystander", "poison", json!({})).await;
        call(&api, "POST", "subscriptions/bystander:seek", beginning.clone()).await;
        drain(&api, "bystander", 0).await;

        if backend == Backend::Embedded {
            call(&api, "POST", "subscriptions/gappy:seek", beginning).await;
            delivers(&api, "gappy", |_| true).await;
        }
        stop(&mut copy);
        copies.push(copy);
    }
}

/// In a Cluster, a publish from one node can reach a subscription after later ones from another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn an_unsorted_redis_index_is_archived_in_publish_order() {
    const SWAP_FIRST_AND_LAST: &str = "
        local key = redis.call('KEYS', '*billing*:cx')[1]
        local rows = redis.call('XRANGE', key, '-', '+')
        rows[1][2], rows[#rows][2] = rows[#rows][2], rows[1][2]
        redis.call('DEL', key)
        for _, row in ipairs(rows) do redis.call('XADD', key, row[1], unpack(row[2])) end
        return #rows";
    let source = Fixture::start(Backend::Redis).await;
    let api = client(&source).await;
    let (topic, _) = api.pair().await;
    api.create_subscription("sorted", &topic).await;
    for n in 0..520 {
        api.publish(&topic, [message(n.to_string())]).await;
    }
    assert_eq!(source.redis.as_ref().unwrap().command(&["EVAL", SWAP_FIRST_AND_LAST, "0"]).unwrap(), ":520\r\n");
    assert!(succeeds(&mut landline(&source, &["backup", "--out", "archive"])).contains(" 520 messages"));
    let mut target = restored(Backend::Embedded, &source.folder.path().join("archive")).await;
    assert!(drain(&start(&mut target).await, "billing", 520).await.iter().map(number).eq(0..520));
}
