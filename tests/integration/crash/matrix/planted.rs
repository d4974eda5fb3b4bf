//! Breaks each rule behind the audit's back, to show that the matrix notices.
//!
//! A control runs the same round with the same bounds and without the plants, to show that they are the cause. The plants for the
//! overload rule are in `faults/overload`.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use landline::api::proto::pubsub::{
    DeleteSubscriptionRequest, SeekRequest, Subscription, Topic, UpdateTopicRequest, seek_request::Target,
};
use tokio::time::sleep;

use super::*;
use crate::{
    crash::{
        installation::process::Frozen,
        load::next_number,
        rule::{Breach, Rule},
        workload::{Lane, endpoint::Behavior, worker},
    },
    delivery::deduplication::keyed,
    fixture::{eventually, mask, timestamp},
};

const LAYOUT: Layout =
    Layout { store: StoreKind::Embedded, balancer: BalancerKind::Haproxy, node_scope: false, secured: false, encrypted: false };
/// Short, because the tests wait for them to be exceeded. The controls extend them as far as the machine needs.
const BOUNDS: Bounds = Bounds { recovery: Duration::from_secs(4), stall: Duration::from_secs(2), ..Bounds::STRICT };
const DEADLINE: Duration = Bounds::GENEROUS.recovery;

async fn start() -> Run {
    Run::start(LAYOUT, &Size { languages: Vec::new(), plain_topics: 0, pace: PACE }, BOUNDS).await
}

fn round(text: &str) -> Round {
    Round::parse(text, &Fault::all(LAYOUT, &[]))
}

/// A rule, and a part of the report of its breach.
type Finding = (Rule, &'static str);

fn is_found(breaches: &[Breach], (rule, text): Finding) -> bool {
    breaches.iter().any(|breach| breach.rule == rule && breach.what.contains(text))
}

#[track_caller]
fn assert_found(breaches: &[Breach], findings: &[Finding]) {
    for &finding in findings {
        assert!(is_found(breaches, finding), "{finding:?} was not reported: {breaches:#?}");
    }
}

/// Fails if a round without plants has one of these findings. If it only missed a bound, it runs again with twice the bounds,
/// which then also apply to the plants.
async fn control(run: &mut Run, round: &Round, findings: &[Finding]) {
    loop {
        let mut breaches = run.round(round).await;
        // `Run::drain` would end the pause that one of the plants needs.
        let push = run.workload.lane("push");
        push.target.drain_within(&push.api, &push.audit, run.bounds.recovery).await;
        breaches.extend(push.audit.losses());

        let found: Vec<_> = findings.iter().filter(|&&finding| is_found(&breaches, finding)).collect();
        if found.is_empty() {
            return;
        }

        let is_slow = found.iter().all(|(rule, _)| matches!(rule, Rule::Isolation | Rule::Recovery | Rule::Loss));
        assert!(is_slow && run.bounds.recovery < DEADLINE, "{found:?} without a plant: {breaches:#?}");
        run.bounds.recovery *= 2;
        run.bounds.stall *= 2;
    }
}

async fn seek(lane: &Lane, id: &str, offset_seconds: i64) {
    let target = Some(Target::Time(timestamp(offset_seconds)));
    lane.api.ok(SeekRequest { subscription: lane.api.subscription(id), target }).await;
}

async fn publish(lane: &Lane, count: usize) {
    let keys = vec!["planted".to_owned(); count];
    eventually("a publish is confirmed", DEADLINE, async || lane.target.publish(&lane.api, &lane.audit, &keys).await).await;
}

async fn wait_for_new_acks(lane: &Lane) {
    let unserved = lane.wait_until_served(next_number(), DEADLINE).await;
    assert!(unserved.is_empty(), "not served: {unserved:?}");
}

async fn set_paused(run: &Run, project: &str, id: &str, is_paused: bool) {
    let api = run.site.node_client(project, 0).await;
    let set = |subscription: &mut Subscription| subscription.labels = [("landline-paused".into(), is_paused.to_string())].into();
    api.update_subscription(&api.subscription(id), &["labels"], set).await.unwrap();
}

/// Loss: a purge while the endpoint is down.
async fn lose_messages(run: &Run) {
    let lane = run.workload.lane("push");
    publish(lane, 1).await;
    seek(lane, "push", 1).await;
}

/// Acks: a seek into the past. Leases: the delivery attempts are no longer counted.
async fn undo_acks_and_attempts(run: &Run) {
    let lane = run.workload.lane("orders");
    let api = &lane.api;
    api.update_subscription(&api.subscription("counted"), &["dead_letter_policy"], |_| {}).await.unwrap();
    api.update_subscription(&api.subscription("once"), &["retain_acked_messages"], |s| s.retain_acked_messages = true)
        .await
        .unwrap();
    wait_for_new_acks(lane).await;
    seek(lane, "once", -3600).await;
    wait_for_new_acks(lane).await;
}

/// Early: one subscription is resumed, and another loses its delay.
async fn deliver_early(run: &Run) {
    run.workload.resume().await;
    publish(&run.workload.paused, 1).await;
    wait_for_new_acks(&run.workload.paused).await;
    let lane = run.workload.lane("delayed");
    lane.api.update_subscription(&lane.api.subscription("delayed"), &["labels"], |s| s.labels.clear()).await.unwrap();
    publish(lane, 40).await;
    wait_for_new_acks(lane).await;
}

/// Order: the table numbers its rows backwards.
async fn reverse_rows(run: &Run) {
    run.site.warehouse.sql("ALTER SEQUENCE exported_position_seq INCREMENT -1 RESTART 1000000");
    let lane = run.workload.lane("rows");
    publish(lane, 20).await;
    wait_for_new_acks(lane).await;
}

/// Order: a second sender pushes two messages of a key again, the newer one first.
async fn push_out_of_turn(run: &Run) {
    let lane = run.workload.lane("push");
    publish(lane, 2).await;
    lane.target.drain_within(&lane.api, &lane.audit, DEADLINE).await;

    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let push = async |number: u64, delay: Duration| {
        sleep(delay).await;
        let body = serde_json::json!({"message": {"data": STANDARD.encode(number.to_string()), "orderingKey": "planted"}});
        client.post(run.workload.endpoint.url("")).body(body.to_string()).send().await.unwrap().error_for_status().unwrap();
    };
    let numbers = lane.audit.numbers_of("planted");
    tokio::join!(push(numbers[1], Duration::ZERO), push(numbers[0], Duration::from_millis(100)));
}

/// Attempts: another consumer nacks the job that waits for the worker.
async fn use_an_attempt(run: &Run) {
    let api = &run.workload.worker.api;
    let subscription = api.subscription(worker::SUBSCRIPTION);
    api.nack(&subscription, &api.pull(&subscription, 1).await).await;
}

const SECOND_ID: Finding = (Rule::Implied, "has the ID");

/// Implied: a created subscription disappears, and a topic forgets its keys.
async fn contradict_responses(run: &Run) {
    let catalog = &run.workload.catalog;
    let name = |number: usize| catalog.api.subscription(&format!("round-{}-{number}", run.rounds));
    let exists = async |number| catalog.api.get_subscription(&name(number)).await.is_ok();
    // A later subscription shows that the client has had its response.
    eventually("the second subscription is created", DEADLINE, async || exists(1).await || exists(3).await).await;
    catalog.api.ok(DeleteSubscriptionRequest { subscription: name(0) }).await;

    let api = &run.workload.lane("orders").api;
    let topic = Topic { name: api.topic("retries"), ..Default::default() };
    api.ok(UpdateTopicRequest { topic: Some(topic), update_mask: Some(mask(&["labels"])) }).await;
    api.publish(&api.topic("retries"), [keyed("0", "0")]).await;
    let is_reported = async || is_found(&run.workload.retries.take_breaches(), SECOND_ID);
    eventually("a second ID of a key is reported", DEADLINE, is_reported).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy and PostgreSQL; run tests/support/steps/crash short"]
async fn breaches_of_safety_are_found() {
    let findings = [
        (Rule::Loss, "push:"),
        (Rule::Loss, "snapshot and seek:"),
        (Rule::Acks, "on once"),
        (Rule::Leases, "on counted"),
        (Rule::Early, "before its time"),
        (Rule::Early, "was paused"),
        (Rule::Order, "on rows"),
        (Rule::Order, "were at the endpoint at once"),
        (Rule::Order, "planted went back"),
        (Rule::Attempts, "has attempt 2"),
        (Rule::Implied, "-0 must be Ok"),
    ];
    let outage = round("endpoint:killed");
    let mut run = start().await;
    control(&mut run, &outage, &[&findings[..], &[SECOND_ID]].concat()).await;

    push_out_of_turn(&run).await;
    set_paused(&run, "replay", "billing", true).await;
    let plant = async |run: &mut Run| {
        tokio::join!(
            lose_messages(run),
            undo_acks_and_attempts(run),
            reverse_rows(run),
            contradict_responses(run),
            deliver_early(run),
            use_an_attempt(run)
        );
    };
    let mut breaches = run.round_with(&outage, plant).await;
    breaches.extend(run.drain().await);
    assert_found(&breaches, &findings);
}

/// Freezes the node in the background for longer than a bystander waits.
async fn freeze_node(run: &mut Run) {
    let frozen = Frozen::new(run.site.nodes[0].id());
    let duration = run.bounds.stall * 2;
    tokio::spawn(async move {
        sleep(duration).await;
        drop(frozen);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy and PostgreSQL; run tests/support/steps/crash short"]
async fn breaches_of_liveness_are_found() {
    let unserved = [(Rule::Isolation, "quiet-0"), (Rule::Isolation, "push"), (Rule::Recovery, "push")];
    let bystander = (Rule::Isolation, "a bystander was not served");
    let outage = round("bucket:killed");
    let mut run = start().await;
    control(&mut run, &outage, &[&unserved[..], &[bystander]].concat()).await;

    assert_found(&run.round_with(&outage, freeze_node).await, &[bystander]);

    // The node needs time to read the uploads.
    run.bounds.stall = Bounds::GENEROUS.stall;
    let memory = [(Rule::Memory, "a node used")];
    let uploads = round("publishers:frozen");
    control(&mut run, &uploads, &memory).await;

    // The control for readiness.
    run.site.nodes[0].kill();
    run.expect_unready(0, "it was killed");
    assert_none(&run.breaches);

    // The node sizes its pools for more memory than it has.
    run.site.nodes[0].spec.env.push(("CONNECTORS_GCP_MEMORY_LIMIT_BYTES".into(), "64GiB".into()));
    run.site.nodes[0].restart();
    assert_found(&run.round(&uploads).await, &memory);

    // The endpoint fails unannounced during another fault, and is not repaired with it. Neither is a quiet subscription.
    // This comes last, because a later round would wait for the push backoff.
    let _down = run.workload.endpoint.behave(Behavior::Down);
    set_paused(&run, "quiet", "quiet-0", true).await;
    let breaches = run.round_with(&outage, async |run| run.expect_unready(0, "it is healthy")).await;
    assert_found(&breaches, &unserved);
    assert_found(&breaches, &[(Rule::Readiness, "node-0 is ready")]);
}
