//! Quotas across nodes and restarts, and what they cost the broker.

use std::time::Duration;

use landline::api::proto::pubsub::{
    AcknowledgeRequest, CreateSnapshotRequest, DeadLetterPolicy, DeleteSnapshotRequest, SeekRequest, StreamingPullRequest, Topic,
    seek_request::Target,
};
use tonic::Code;

use crate::{
    fixture::{
        Backend, Fixture,
        api::{Api, Transport, acknowledge, modify, publish_request, pull},
        call::Call,
        eventually,
        message::{Received, message},
        seconds,
        stream::{self, Stream},
        timestamp,
        wait::SOON,
    },
    tests_on,
};

tests_on! { [embedded Embedded, two_nodes TwoNodes, redis_cluster RedisCluster, postgres_two_nodes PostgresTwoNodes]
    the_backlog_limit_holds_on_every_node_and_after_a_restart
    the_number_of_topics_is_limited_without_listing_them
    the_request_quota_spares_only_valid_leases
    stored_bytes_include_what_is_kept_for_seeks
    dead_letters_stay_in_their_source_while_their_destination_is_full
    a_full_project_forwards_its_own_dead_letters
}

async fn the_backlog_limit_holds_on_every_node_and_after_a_restart(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("LIMIT_BACKLOG_BYTES", "1000")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    // A topic without subscriptions, so that the probes add no backlog.
    let probe = publish_request(&api.create_topic("probes").await, [message("probe")]);

    fixture.api_of_node(0, &api).await.publish_texts(&topic, &[&"x".repeat(1000)]).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    eventually("the limit is reached", SOON, async || last.call(probe.clone()).await.is_err()).await;

    fixture.crash_and_restart();
    let first = fixture.api_of_node(0, &api).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    assert_eq!(last.fails(probe.clone()).await, Code::ResourceExhausted);

    first.ack(&subscription, [&first.take(&subscription).await]).await;
    eventually("publishes are accepted", SOON, async || last.call(probe.clone()).await.is_ok()).await;
}

async fn the_number_of_topics_is_limited_without_listing_them(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_TOPICS", "130")]).await;
    let [api, other_project] = fixture.apis().await;
    let first = fixture.api_of_node(0, &api).await;
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    other_project.create_topic("orders").await;
    for number in 0..101 {
        first.create_topic(&format!("topic{number}")).await;
    }

    fixture.postgres.iter().for_each(|postgres| postgres.set("log_statement", "all"));
    for number in 101..111 {
        first.create_topic(&format!("topic{number}")).await;
    }
    if let Some(postgres) = &fixture.postgres {
        let log = postgres.log();
        assert!(log.contains("AS version FROM landline.changes"));
        assert!(log.matches("count(*) AS records").count() < 5);
    }
    if let Some(redis) = &fixture.redis {
        assert!(redis.responds(&["INFO", "commandstats"], "zlexcount:calls=112,"));
    }

    // The first node must notice the other's changes at once.
    for number in 111..130 {
        last.create_topic(&format!("topic{number}")).await;
    }
    assert_eq!(first.fails(Topic { name: api.topic("extra"), ..Topic::default() }).await, Code::ResourceExhausted);
    last.delete_topic(&api.topic("topic0")).await;
    first.create_topic("extra").await;
    other_project.create_topic("extra").await;
}

/// Repeats a call until the request quota admits it.
async fn admitted<C: Call>(api: &Api, request: C) -> C::Answer {
    loop {
        match api.call(request.clone()).await {
            Err(failure) if failure.code == Code::ResourceExhausted => tokio::time::sleep(Duration::from_millis(100)).await,
            result => return result.unwrap(),
        }
    }
}

/// Repeats a call until the request quota rejects it. The project then has no allowance left.
async fn exhaust<C: Call>(api: &Api, request: C) {
    for _ in 0..200 {
        if api.call(request.clone()).await.is_err_and(|failure| failure.code == Code::ResourceExhausted) {
            return;
        }
    }
    panic!("{} is not limited", C::METHOD);
}

async fn the_request_quota_spares_only_valid_leases(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_REQUESTS_PER_SECOND", "2")]).await;
    let check = async |transport, is_exactly_once| {
        let project = fixture.api_over(transport).await;
        let first = fixture.api_of_node(0, &project).await;
        let api = Api::connect(&[fixture.nodes.last().unwrap().address], project.project, transport).await;
        let (topic, subscription) = first
            .pair_with(|subscription| {
                subscription.ack_deadline_seconds = 600;
                subscription.enable_exactly_once_delivery = is_exactly_once;
            })
            .await;
        admitted(&first, publish_request(&topic, (0..10).map(|_| message("job")))).await;
        let mut held = Vec::new();
        while held.len() < 10 {
            held.extend(admitted(&first, pull(&subscription, 10)).await.received_messages.into_iter().map(Received::decode));
        }

        let forged = AcknowledgeRequest { subscription: subscription.clone(), ack_ids: vec!["forged".into()] };
        exhaust(&api, forged.clone()).await;
        for job in &held[..6] {
            api.extend(&subscription, [job], 600).await;
            api.ack(&subscription, [job]).await;
        }
        api.nack(&subscription, [&held[6]]).await;

        exhaust(&api, acknowledge(&subscription, &held[..6])).await;
        exhaust(&api, modify(&subscription, &held[..7], 600)).await;
        exhaust(&api, acknowledge(&api.subscription("missing"), &held)).await;
        api.ack(&subscription, [&held[0], &held[7]]).await;

        exhaust(&api, forged).await;
        let opening = StreamingPullRequest { ack_ids: vec![held[8].ack_id.clone()], ..stream::first(&subscription) };
        let mut stream = Stream::open(api.channel(), opening).await.unwrap();
        assert_eq!(stream.message().await.id(), held[6].id());
        stream.nack(&held[9]);
        assert_eq!(stream.message().await.id(), held[9].id());

        // These leases have ended, so the acks took effect.
        exhaust(&api, modify(&subscription, &held[7..9], 600)).await;
    };

    tokio::join!(
        check(Transport::Grpc, false),
        check(Transport::Grpc, true),
        check(Transport::Rest, false),
        check(Transport::Rest, true)
    );
}

async fn stored_bytes_include_what_is_kept_for_seeks(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_STORED_BYTES", "10000")]).await;
    let check = async |transport, holder: &str| {
        let api = fixture.api_over(transport).await;
        let message_retention_duration = (holder == "topic").then(|| seconds(600));
        let topic = api.ok(Topic { name: api.topic("orders"), message_retention_duration, ..Topic::default() }).await.name;
        let unsubscribed = api.create_topic("unsubscribed").await;
        let subscription =
            api.create_subscription_with("billing", &topic, |new| new.retain_acked_messages = holder == "subscription").await;
        let snapshot = api.snapshot("before");
        if holder == "snapshot" {
            api.ok(CreateSnapshotRequest { name: snapshot.clone(), subscription: subscription.clone(), ..Default::default() })
                .await;
        }

        // A filtered subscription on another topic of the project shows when the limit applies, and adds nothing itself.
        let probed = api.create_topic("probes").await;
        api.create_subscription_with("none", &probed, |new| new.filter = "attributes:never".into()).await;
        let probe = publish_request(&probed, [message("probe")]);
        for _ in 0..2 {
            api.publish_texts(&topic, &[&"x".repeat(6000)]).await;
            api.take(&subscription).await;
        }

        eventually(holder, SOON, async || api.call(probe.clone()).await.is_err_and(|e| e.code == Code::ResourceExhausted)).await;
        api.publish_texts(&unsubscribed, &["stored nowhere"]).await;

        match holder {
            "topic" => api.delete_topic(&topic).await,
            "subscription" => api.delete_subscription(&subscription).await,
            _ => api.ok(DeleteSnapshotRequest { snapshot }).await,
        }
        eventually("there is space", SOON, async || api.call(probe.clone()).await.is_ok()).await;
    };

    tokio::join!(check(Transport::Grpc, "topic"), check(Transport::Rest, "subscription"), check(Transport::Grpc, "snapshot"));
}

async fn dead_letters_stay_in_their_source_while_their_destination_is_full(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_STORED_BYTES", "10000")]).await;
    let [source, other] = fixture.apis().await;
    let (dead, letters) = other.pair().await;
    let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
    let (topic, subscription) = source.pair_with(|new| new.dead_letter_policy = Some(policy)).await;

    other.publish_texts(&dead, &[&"x".repeat(10_000)]).await;
    for node in 0..fixture.nodes.len() {
        // The request is invalid, so it stores nothing, but quotas are checked first.
        let api = fixture.api_of_node(node, &other).await;
        eventually("the limit", SOON, async || api.fails(publish_request(&dead, [])).await == Code::ResourceExhausted).await;
    }

    source.publish_texts(&topic, &["poison"]).await;
    for _ in 0..5 {
        source.nack(&subscription, &source.pull(&subscription, 1).await).await;
    }
    let is_held = async || fixture.nodes.iter().any(|node| node.log_tail().contains("dead letters are not forwarded"));
    eventually("the dead letter is held", SOON, is_held).await;
    assert!(source.pull_now(&subscription, 1).await.is_empty());

    source.publish_texts(&topic, &["backlog"]).await;
    let purge = SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(timestamp(60))) };
    let failure = source.failure(purge).await;
    assert!(failure.code == Code::ResourceExhausted && failure.message.contains("--clear-dead-letter-policy"), "{failure:?}");
    assert_eq!(source.take(&subscription).await.text(), "backlog");

    let [filler] = &other.pull_once(&letters, 2).await[..] else { panic!("the dead letter was forwarded") };
    other.ack(&letters, [filler]).await;
    assert_eq!(other.pull_once(&letters, 1).await[0].text(), "poison");
}

async fn a_full_project_forwards_its_own_dead_letters(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("LIMIT_STORED_BYTES", "10000")]).await;
    let api = fixture.api().await;
    let dead = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead).await;
    let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|new| new.dead_letter_policy = Some(policy)).await;

    let poison = "x".repeat(10_000);
    api.publish_texts(&topic, &[&poison]).await;
    for node in 0..fixture.nodes.len() {
        let api = fixture.api_of_node(node, &api).await;
        eventually("the limit", SOON, async || api.fails(publish_request(&dead, [])).await == Code::ResourceExhausted).await;
    }

    for _ in 0..5 {
        api.nack(&subscription, &api.pull(&subscription, 1).await).await;
    }
    assert_eq!(api.pull(&letters, 1).await[0].text(), poison);
}
