//! Publishing to topics whose subscriptions are many or keep changing.

use futures::{FutureExt, future::join_all};

use super::*;
use crate::{
    budget::{RequestKind, Reservation},
    connector::{
        catalog::queue_ref,
        publish::{PublishRequest, copies::Mirrored},
        resources::route::RouteCache,
    },
    model::labels::PAUSE_LABEL,
};

#[tokio::test]
async fn subscriptions_count_what_their_filters_exclude_across_changes_of_the_route() {
    let rig = Rig::new().await;
    rig.topic("t11").await;
    let subscribe = async |id, tenant| {
        let draft = SubscriptionDraft { filter: format!("attributes.tenant = \"{tenant}\""), ..subscription_draft(id, "t11") };
        rig.connector.create_subscription(draft).await.unwrap().subscription
    };
    let publish = async |tenants: &[&str]| {
        let messages = tenants.iter().map(|tenant| EncodedMessage::encode(b"m", [("tenant", *tenant)], "").wire().clone());
        rig.connector.publish(&topic_name("t11"), messages.collect()).await.unwrap();
    };

    let early = subscribe("early", "a").await;
    let other = subscribe("other", "b").await;
    publish(&["a", "b", "b"]).await;
    let late = subscribe("late", "a").await;
    publish(&["c", "a"]).await;
    publish(&["c"]).await;

    for (subscription, received, excluded, since_match) in [(early, 2, 4, 1), (other, 2, 4, 3), (late, 1, 2, 1)] {
        let queue = queue_ref(&subscription);
        assert_eq!(rig.pulled(&subscription).await.len(), received);
        assert_eq!(rig.connector.observer.report(&queue).await.excluded, since_match);
        assert_eq!(rig.connector.observer.collect_filtered(&queue, true), excluded);
    }
}

#[tokio::test]
async fn a_publish_reserves_memory_for_its_recipients_only() {
    let rig = Rig::new().await;
    let topic = rig.topic("t11").await.name;
    for tenant in 0..100 {
        let filter = format!("attributes.tenant = \"{tenant}\"");
        let draft = SubscriptionDraft { filter, ..subscription_draft(&format!("tenant{tenant}"), "t11") };
        rig.connector.create_subscription(draft).await.unwrap();
    }

    let pools = &rig.connector.node.pools;
    for recipients in [2, 100] {
        let encode = |number: usize| EncodedMessage::encode(b"m", [("tenant", (number % recipients).to_string().as_str())], "");
        let messages: Vec<_> = (0..1000).map(|number| encode(number).wire().clone()).collect();
        let reservation = Reservation::new(pools, RequestKind::Publish);
        let request = PublishRequest::new(&topic, &messages).with_reservation(Some(&reservation));
        rig.connector.publisher.publish(request).await.unwrap();

        let bytes = pools.requests.usage(0).used;
        assert!((4000..4200).contains(&(bytes / recipients)), "{bytes} bytes for {recipients} recipients");
    }
}

#[tokio::test]
async fn waiting_publishes_share_the_failure_of_one_rebuild() {
    let rig = Rig::new().await;
    let topic = crate::connector::catalog::topic_ref(&topic_name("t11"), 1);
    let cache = RouteCache::default();
    let builds = AtomicU64::new(0);
    let build = async || {
        builds.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        Err(crate::connector::ConnectorError::Closing)
    };
    let rebuild = async || cache.rebuild(rig.broker.as_ref(), &topic, None, &mut None, build()).await.unwrap_err();

    join_all((0..10).map(|_| rebuild())).await;
    assert_eq!(builds.load(Ordering::Relaxed), 1);
    rebuild().await;
    assert_eq!(builds.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_pause_rejects_a_mirrored_publish_that_is_in_progress() {
    let rig = Rig::new().await;
    let name = rig.topic("t11").await.name;
    let entry = rig.connector.resources.topic(&name).await.unwrap();

    // The publish finds no pause, and then waits behind this rebuild of the route.
    let mut hold = None;
    let mut rebuild =
        Box::pin(entry.route.rebuild(rig.broker.as_ref(), &entry.reference, None, &mut hold, std::future::pending()));
    assert!(rebuild.as_mut().now_or_never().is_none());
    let messages = [message("m")];
    let mut publish = Box::pin(rig.connector.publisher.publish_mirrored(&name, &messages, true, None));
    assert!(publish.as_mut().now_or_never().is_none());

    let paused = TopicDraft { labels: [(PAUSE_LABEL.into(), "cutover".into())].into(), ..topic_draft("t11") };
    rig.connector.update_topic(paused, &mask(&["labels"])).await.unwrap();
    drop(rebuild);

    assert!(matches!(publish.await, Ok(Mirrored::Paused)));
}

/// Publishes on one node while four pods replace their subscriptions on another, or on the same.
async fn check_publishes_during_changes(publisher: &Connector, changer: &Connector) {
    const CHANGES: u64 = 80;
    changer.create_topic(topic_draft("t11")).await.unwrap();
    let changes = AtomicU64::new(0);
    let done = || changes.load(Ordering::Relaxed);

    let restart = async |pod| {
        let id = format!("pod{pod}");
        while done() < CHANGES {
            changer.create_subscription(subscription_draft(&id, "t11")).await.unwrap();
            changer.delete_subscription(&subscription_name(&id)).await.unwrap();
            changes.fetch_add(2, Ordering::Relaxed);
        }
    };
    let publish = async |_| {
        while done() < CHANGES {
            let before = done();
            publisher.publish(&topic_name("t11"), vec![message("m")]).await.unwrap();
            assert!(done() - before < CHANGES / 2, "a publish waited through {} changes", done() - before);
        }
    };
    tokio::join!(join_all((0..4).map(restart)), join_all((0..5).map(publish)));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_publish_waits_for_few_changes_on_postgres() {
    let url = postgres::tests::empty_schema();
    let clock = Arc::new(AtomicU64::new(START_MS));
    let node = async || {
        Connector::start(postgres::tests::open(&url, &clock).await, Options::default(), Default::default()).await.unwrap()
    };
    check_publishes_during_changes(&*node().await, &*node().await).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_waits_for_few_changes_on_redis() {
    let broker = Redis::start(&empty_database(), StoreOptions::default()).await.unwrap();
    let node = Connector::start(broker, Options::default(), Default::default()).await.unwrap();
    check_publishes_during_changes(&node, &node).await;
}
