use super::*;
use crate::{
    broker::{Change, Effect, Expect, Kind},
    connector::{cluster::records, draft::Span, record},
};

const DAY_MS: u64 = 86_400_000;
const PAUSED: (&str, &str) = ("landline-paused", "true");

fn labelled(pairs: &[(&str, &str)]) -> SubscriptionDraft {
    let labels = pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    SubscriptionDraft { labels, ..subscription_draft("s11", "t11") }
}

async fn set_labels(connector: &Connector, pairs: &[(&str, &str)]) -> Result<(), Error> {
    connector.update_subscription(labelled(pairs), &mask(&["labels"])).await.map(drop)
}

#[tokio::test]
async fn an_invalid_label_from_an_earlier_release_is_kept_and_has_no_effect() {
    let rig = Rig::new().await;
    rig.topic("t11").await;
    let invalid = ("landline-max-outstanding", "none");
    let subscription = Subscription { labels: labelled(&[invalid]).labels, ..rig.subscription("s11", "t11").await };
    let (name, body) = (subscription.name.to_string(), Some(record::encode(&subscription).unwrap()));
    let expect = Expect::Version(rig.broker.get(Kind::Subscription, &name).await.unwrap().unwrap().version);
    let change = Change::new(Kind::Subscription, name, expect, body, Effect::None);
    rig.connector.resources.catalog.change(change).await.unwrap();

    set_labels(&rig.connector, &[invalid, ("team", "shop")]).await.unwrap();
    rig.connector.resources.subscriptions.set_paused(&subscription.name, true).await.unwrap();
    let entry = rig.connector.resources.subscription(&subscription.name).await.unwrap();
    assert!(entry.controls.is_paused && entry.controls.max_outstanding.is_none());
    assert!(matches!(set_labels(&rig.connector, &[(invalid.0, "some")]).await, Err(Error::Argument(_))));
}

#[tokio::test]
async fn a_pause_does_not_count_toward_expiration() {
    let rig = Rig::new().await;
    rig.topic("t11").await;
    let draft = SubscriptionDraft { expiration_policy: Some(Some(Span::from_ms(7 * DAY_MS))), ..labelled(&[PAUSED]) };
    let name = rig.connector.create_subscription(draft).await.unwrap().subscription.name;
    let exists_after = async |days: u64| {
        rig.advance_ms(days * DAY_MS);
        rig.connector.expiry.remove_idle_subscriptions().await.unwrap();
        rig.broker.get(Kind::Subscription, name.as_str()).await.unwrap().is_some()
    };
    assert!(exists_after(40).await);
    // Earlier releases decide by this time alone.
    let queue = rig.connector.resources.subscription(&name).await.unwrap().queue.clone();
    assert_eq!(rig.broker.stats(&queue).await.unwrap().last_active_ms, START_MS + 40 * DAY_MS);
    rig.connector.resources.subscriptions.set_paused(&name, false).await.unwrap();
    assert!(exists_after(6).await);
    assert!(!exists_after(2).await);
}

#[tokio::test]
async fn a_subscription_does_not_expire_with_scheduled_messages_that_nothing_has_read() {
    let rig = Rig::new().await;
    rig.topic("t11").await;
    let draft = SubscriptionDraft {
        expiration_policy: Some(Some(Span::from_ms(7 * DAY_MS))),
        ..labelled(&[("landline-deliver-at", "due")])
    };
    let name = rig.connector.create_subscription(draft).await.unwrap().subscription.name;
    rig.advance_ms(6 * DAY_MS);
    let due = (START_MS + 12 * DAY_MS).to_string();
    rig.connector
        .publish(&topic_name("t11"), vec![EncodedMessage::encode(b"m", [("due", due.as_str())], "").wire().clone()])
        .await
        .unwrap();
    for (days, is_kept) in [(0, true), (2, true), (5, true), (8, true), (8, false)] {
        rig.advance_ms(days * DAY_MS);
        rig.connector.expiry.remove_expired_messages(0).await.unwrap();
        rig.connector.expiry.remove_idle_subscriptions().await.unwrap();
        let record = rig.broker.get(Kind::Subscription, name.as_str()).await.unwrap();
        assert_eq!(record.is_some(), is_kept, "after {days} more days");
    }
}

#[tokio::test]
async fn reading_ahead_ends_at_a_key_with_a_due_message_before_a_scheduled_one() {
    use crate::broker::{
        Session,
        conformance::{Shorthand, lease_request},
    };
    let rig = Rig::new().await;
    rig.topic("t11").await;
    let draft = SubscriptionDraft { enable_message_ordering: true, ..labelled(&[("landline-deliver-at", "due")]) };
    let name = rig.connector.create_subscription(draft).await.unwrap().subscription.name;
    let message = |due_ms: u64| EncodedMessage::encode(b"m", [("due", due_ms.to_string().as_str())], "k").wire().clone();
    rig.connector.publish(&topic_name("t11"), vec![message(START_MS), message(START_MS + DAY_MS)]).await.unwrap();
    let alone = EncodedMessage::encode(b"m", [("due", "2030-01-01T00:00Z")], "").wire().clone();
    rig.connector.publish(&topic_name("t11"), vec![alone]).await.unwrap();
    let entry = rig.connector.resources.subscription(&name).await.unwrap();
    assert_eq!(rig.connector.delivery.count_backlog(&entry).await.unwrap().scheduled, 2);
    let leased = rig.connector.engine().leased(lease_request(&entry.queue, &Session::new(1), 1)).await.unwrap();
    assert_eq!(leased[0].token.lease, 3, "reading ahead takes two leases");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_without_a_heartbeat_is_reported_and_never_queried() {
    let broker: Arc<dyn crate::broker::Engine> = Redis::start(&empty_database(), StoreOptions::default()).await.unwrap();
    let connector = Connector::start(broker.clone(), Options::default(), Default::default()).await.unwrap();
    let _pushing = connector.supervisor.membership.join(crate::connector::cluster::liveness::Function::Pushing).await;
    records::write(broker.as_ref(), "peers/nodes/0+v1", records::ABSENT, "killed".into()).await.unwrap();
    let mut events = broker.events();

    connector.create_topic(topic_draft("t11")).await.unwrap();
    connector.create_subscription(labelled(&[PAUSED])).await.unwrap();
    for expected in [&["killed"][..], &[]] {
        let replies = connector.peers.query::<bool>(&crate::connector::peers::Query::ReachesAllShards).await.unwrap();
        assert_eq!(replies.unreachable, expected);
    }

    let changes = format!("{:?}", Vec::from_iter(std::iter::from_fn(|| events.try_recv().ok())));
    assert!(changes.contains("t11") && !changes.contains("peers/queries/"), "{changes}");
}
