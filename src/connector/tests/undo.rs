//! Changes that are kept for an undo, and what becomes of them after an interruption.

use std::time::Duration;

use tokio::{sync::oneshot, time::sleep};

use crate::{
    audit::{self, Actor},
    broker::{Effect, Holders, Kind},
    connector::{
        ConnectorError,
        resources::undo::{Action, PREFIX, RecordedChange, Stage},
        rig::Rig,
    },
    model::{EncodedMessage, ExpirationPolicy, SubscriptionName},
};

const WINDOW: Duration = Duration::from_secs(3 * 86_400);

async fn rig() -> Rig {
    Rig::with(|config| config.undo_window = WINDOW).await
}

async fn requested<T>(change: impl Future<Output = T>) -> T {
    audit::acting(&audit::Record::new(Actor::anonymous(None), "", ""), change).await
}

async fn records(rig: &Rig) -> Vec<RecordedChange> {
    let found = rig.connector.engine().list(Kind::Snapshot, PREFIX, "", 2000).await.unwrap();
    found.iter().map(|found| RecordedChange::decode(found).unwrap()).collect()
}

async fn held_bytes(rig: &Rig, change: &RecordedChange) -> u64 {
    let holders = Holders { snapshots: vec![change.id()], ..Holders::none(change.topic()) };
    rig.connector.engine().held_bytes(&holders).await.unwrap()
}

/// A deletion whose node fails after it has written the record.
async fn interrupt_deletion(rig: &Rig, name: &SubscriptionName) {
    let failing = async { Err(ConnectorError::Closing) };
    requested(rig.connector.resources.undo.undoably(Action::DeleteSubscription, name.as_str(), failing)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_deletion_that_took_effect_stops_keeping_later_messages() {
    let rig = rig().await;
    let name = rig.subscription("sub", |_| {}).await;
    interrupt_deletion(&rig, &name).await;
    rig.publish(&["between"]).await;
    rig.delete(&name).await;

    sleep(Duration::from_secs(5)).await;
    let change = records(&rig).await.remove(0);
    assert!(change.stage == Stage::Ready && change.takes_space(), "{change:?}");

    rig.publish(&["later"]).await;
    assert_eq!(held_bytes(&rig, &change).await, change.bytes());
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_failed_is_not_listed_and_is_forgotten() {
    let rig = rig().await;
    interrupt_deletion(&rig, &rig.subscription("sub", |_| {}).await).await;
    assert!(rig.connector.resources.undo.list_records().await.unwrap().is_empty());

    sleep(Duration::from_secs(50)).await;
    assert_eq!(records(&rig).await.len(), 1);
    sleep(Duration::from_secs(20)).await;
    assert!(records(&rig).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_purge_whose_outcome_cannot_be_read_is_listed() {
    let rig = rig().await;
    let resources = &rig.connector.resources;
    let name = rig.subscription("sub", |_| {}).await;
    rig.publish(&["unread"]).await;
    rig.pass(Duration::from_secs(1));

    let purge = Action::Purge { time_ms: rig.connector.engine().now_ms() };
    requested(resources.undo.undoably(purge, name.as_str(), async { Err(ConnectorError::Closing) })).await.unwrap_err();
    assert!(resources.undo.list_records().await.unwrap().is_empty());

    let unreadable = format!(r#"{{"resource": {{"incarnation": {}}}}}"#, records(&rig).await[0].resource_incarnation);
    rig.change(Kind::Subscription, name.as_str(), Some(unreadable.into()), Effect::None).await;
    assert_eq!(resources.undo.list_records().await.unwrap().len(), 1);
}

/// A deletion that takes effect after `meanwhile`.
async fn delete_after(rig: &Rig, name: &SubscriptionName, meanwhile: impl Future<Output = ()>) {
    let resources = &rig.connector.resources;
    let (started, has_started) = oneshot::channel();
    let (ended, has_ended) = oneshot::channel();

    let change = async {
        started.send(()).unwrap();
        Ok(has_ended.await.is_ok())
    };
    // Outside the request, the deletion writes no record of its own.
    let deletion = async {
        has_started.await.unwrap();
        meanwhile.await;
        rig.delete(name).await;
        ended.send(()).unwrap();
    };
    tokio::join!(requested(resources.undo.undoably(Action::DeleteSubscription, name.as_str(), change)), deletion).0.unwrap();
}

async fn stages(rig: &Rig) -> Vec<Stage> {
    records(rig).await.into_iter().map(|found| found.stage).collect()
}

#[tokio::test(start_paused = true)]
async fn a_change_that_takes_minutes_is_kept() {
    let rig = rig().await;
    let name = rig.subscription("sub", |_| {}).await;
    rig.publish(&["unread"]).await;

    delete_after(&rig, &name, sleep(Duration::from_secs(200))).await;
    assert_eq!(stages(&rig).await, [Stage::Ready]);
    assert!(held_bytes(&rig, &records(&rig).await[0]).await > 0);
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_discarded_before_its_confirmation_leaves_a_record() {
    let rig = rig().await;
    let discard_pending = async || {
        let pending = records(&rig).await.into_iter().find(RecordedChange::is_pending).unwrap();
        assert!(rig.connector.undo_cleanup.discard_change(&pending).await.unwrap());
    };

    delete_after(&rig, &rig.subscription("running", |_| {}).await, discard_pending()).await;
    assert_eq!(stages(&rig).await, [Stage::Discarded]);

    let interrupted = rig.subscription("interrupted", |_| {}).await;
    interrupt_deletion(&rig, &interrupted).await;
    rig.delete(&interrupted).await;
    discard_pending().await;
    assert_eq!(stages(&rig).await, [Stage::Discarded, Stage::Discarded]);
}

#[tokio::test(start_paused = true)]
async fn a_retry_takes_over_the_snapshot_of_its_first_attempt() {
    let rig = rig().await;
    let name = rig.subscription("sub", |_| {}).await;
    interrupt_deletion(&rig, &name).await;
    let first = records(&rig).await.remove(0);

    requested(rig.connector.resources.subscriptions.delete(&name)).await.unwrap();
    let all = records(&rig).await;
    assert_eq!(all.iter().map(|found| (found.id(), &found.stage)).collect::<Vec<_>>(), [(first.id(), &Stage::Ready)]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_subscription_is_kept_until_the_deadline() {
    let rig = rig().await;
    let policy = ExpirationPolicy::After { seconds: 86_400, nanos: 0 };
    rig.subscription("sub", |subscription| subscription.expiration_policy = policy).await;
    rig.publish(&["unread"]).await;

    rig.pass(Duration::from_secs(2 * 86_400));
    rig.connector.expiry.remove_idle_subscriptions().await.unwrap();
    let change = records(&rig).await.remove(0);
    assert_eq!(change.actor, "system:expiration");
    assert!(held_bytes(&rig, &change).await > 0);

    rig.pass(WINDOW);
    sleep(Duration::from_secs(5)).await;
    assert!(records(&rig).await.is_empty());
    assert_eq!(held_bytes(&rig, &change).await, 0);
}

#[tokio::test(start_paused = true)]
async fn subscriptions_with_one_message_displace_neither_a_larger_backlog_nor_its_topic() {
    let rig = rig().await;
    let resources = &rig.connector.resources;
    let valuable = rig.subscription("valuable", |_| {}).await;
    let topic = resources.subscription(&valuable).await.unwrap().subscription.topic.clone();
    rig.publish(&["a", "b"]).await;
    requested(resources.subscriptions.delete(&valuable)).await.unwrap();

    for number in 0..1010 {
        rig.pass(Duration::from_millis(1));
        let name = rig.subscription(&format!("sub{number}"), |_| {}).await;
        rig.publish(&["longer than the whole backlog of the first subscription"]).await;
        requested(resources.subscriptions.delete(&name)).await.unwrap();
    }
    requested(resources.topics.delete(&topic)).await.unwrap();

    sleep(Duration::from_secs(5)).await;
    let names: Vec<_> = records(&rig).await.into_iter().map(|found| found.resource_name).collect();
    assert_eq!(names.len(), 1000 + 1, "the topic is counted apart from its subscriptions");
    assert!(names.contains(&valuable.to_string()) && names.contains(&topic.to_string()));
}

#[tokio::test(start_paused = true)]
async fn empty_subscriptions_displace_neither_a_backlog_nor_the_last_change_of_its_name() {
    let rig = rig().await;
    for number in 0..=1001 {
        let name = rig.subscription(&format!("sub{}", number.max(1)), |_| {}).await;
        if number == 0 {
            rig.publish(&["valuable"]).await;
        }
        requested(rig.connector.resources.subscriptions.delete(&name)).await.unwrap();
        rig.pass(Duration::from_millis(1));
    }

    sleep(Duration::from_secs(5)).await;
    let all = records(&rig).await;
    assert_eq!((all.len(), all.iter().filter(|found| found.bytes() > 0).count()), (1001, 1));
    assert_eq!(all.iter().filter(|found| found.resource_name.ends_with("/sub1")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn short_lived_resources_displace_neither_a_topic_with_survivors_nor_a_part_of_a_larger_accident() {
    let rig = rig().await;
    let resources = &rig.connector.resources;

    let survived = rig.topic("survived").await;
    rig.subscription_on("survivor", "survived", |_| {}).await;
    requested(resources.topics.delete(&survived)).await.unwrap();

    let busy = rig.subscription("busy", |_| {}).await;
    let destroyed = resources.subscription(&busy).await.unwrap().subscription.topic.clone();
    rig.publish(&["a", "b"]).await;
    let idle = rig.subscription("idle", |_| {}).await;
    for name in [&busy, &idle] {
        requested(resources.subscriptions.delete(name)).await.unwrap();
    }
    requested(resources.topics.delete(&destroyed)).await.unwrap();

    for number in 0..1010 {
        rig.pass(Duration::from_millis(1));
        requested(resources.topics.delete(&rig.topic(&format!("scratch{number}")).await)).await.unwrap();
    }

    sleep(Duration::from_secs(6)).await;
    let names: Vec<_> = records(&rig).await.into_iter().map(|found| found.resource_name).collect();
    assert_eq!(names.len(), 1000 + 3);
    for kept in [survived.to_string(), destroyed.to_string(), busy.to_string(), idle.to_string()] {
        assert!(names.contains(&kept), "{kept}");
    }
}

#[tokio::test(start_paused = true)]
async fn empty_subscriptions_do_not_rank_by_the_backlog_of_a_sibling() {
    let rig = rig().await;
    let resources = &rig.connector.resources;
    let destroyed = rig.topic("destroyed").await;
    let billing = rig.subscription_on("billing", "destroyed", |_| {}).await;
    rig.publish_to("destroyed", vec![EncodedMessage::encode(b"a", [], "")]).await;
    requested(resources.subscriptions.delete(&billing)).await.unwrap();
    requested(resources.topics.delete(&destroyed)).await.unwrap();

    let collector = rig.subscription("collector", |_| {}).await;
    let scratch = resources.subscription(&collector).await.unwrap().subscription.topic.clone();
    rig.publish(&["a", "b"]).await;
    for number in 0..1010 {
        requested(resources.subscriptions.delete(&rig.subscription(&format!("sub{number}"), |_| {}).await)).await.unwrap();
    }
    requested(resources.subscriptions.delete(&collector)).await.unwrap();
    requested(resources.topics.delete(&scratch)).await.unwrap();

    sleep(Duration::from_secs(6)).await;
    let names: Vec<_> = records(&rig).await.into_iter().map(|found| found.resource_name).collect();
    assert_eq!(names.len(), 1000 + 2);
    assert!(names.contains(&billing.to_string()));
}
