//! `redrive`.

use landline::api::proto::pubsub::{
    CreateSnapshotRequest, DeadLetterPolicy, PubsubMessage, RetryPolicy, SeekRequest, Subscription, Topic, seek_request::Target,
};

use super::*;
use crate::{
    fixture::{eventually, message, message::Build, seconds},
    for_one_backend,
};

for_each_broker!(
    #[before_commit(Embedded)]
    only_the_source_subscription_receives_dead_letters,
    a_seek_adds_no_message_that_was_redriven_to_another_subscription,
    a_redriven_message_moves_through_a_snapshot,
    selected_messages_move_and_the_others_stay,
    a_redrive_moves_what_the_same_search_shows,
    messages_that_their_topic_would_discard_stay,
    selected_messages_that_are_not_available_are_reported,
    messages_that_arrive_during_a_redrive_are_not_failures,
);
for_one_backend!(messages_that_cannot_be_moved_stay);

fn letter(api: &Api, source: &str, text: &str) -> PubsubMessage {
    message(text)
        .attribute("CloudPubSubDeadLetterSourceSubscription", source)
        .attribute("CloudPubSubDeadLetterSourceSubscriptionProject", &api.project)
}

impl Site {
    /// Returns the numbers of moved, failed and remaining messages.
    async fn redrive(&self, code: i32, subscription: &str, options: &[&str]) -> [u64; 3] {
        let result = self.json(code, &[&["redrive", subscription], options].concat()).await;
        ["moved", "failed", "remaining"].map(|field| result[0][field].as_u64().unwrap())
    }
}

async fn only_the_source_subscription_receives_dead_letters(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let dead_letter_topic = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead_letter_topic).await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    let (topic, source) = api.pair_with(|s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600)).await;
    let healthy = api.create_subscription_with("healthy", &topic, |s| s.enable_exactly_once_delivery = true).await;
    api.publish(&topic, vec![message("payment").attribute("currency", "EUR"); 3]).await;
    api.ack(&healthy, &api.pull(&healthy, 3).await).await;
    for _ in 0..5 {
        api.nack(&source, &api.pull(&source, 3).await).await;
    }
    eventually("three dead letters", SOON, async || site.backlog(&letters).await.len() == 3).await;
    let (mut source_tail, mut healthy_tail) = (site.tail(&[&source]).await, site.tail(&[&healthy]).await);

    assert_eq!(site.redrive(0, &letters, &["--all", "--limit", "2"]).await, [2, 0, 1]);
    for received in api.pull(&source, 2).await {
        assert_eq!((received.text(), received.delivery_attempt), ("payment", 1));
        assert!(received.message.attributes.keys().eq(["currency"]));
    }
    assert_eq!(source_tail.message().await["text"], "payment");
    api.assert_drained(&topic, &healthy).await;
    assert_eq!(healthy_tail.message().await["text"], "fence");

    assert_eq!(site.redrive(0, &letters, &["--all", "--to", "source-topic"]).await, [1, 0, 0]);
    assert_eq!(site.backlog(&healthy).await, ["payment"]);
}

async fn a_seek_adds_no_message_that_was_redriven_to_another_subscription(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let topic = api.topic("orders");
    api.ok(Topic { name: topic.clone(), message_retention_duration: Some(seconds(3600)), ..Default::default() }).await;
    let (source, earlier) = (api.create_subscription("billing", &topic).await, api.create_subscription("earlier", &topic).await);
    let dead = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead).await;
    api.publish_texts(&topic, &["for all"]).await;
    api.publish(&dead, [letter(api, "billing", "redriven")]).await;
    assert_eq!(site.redrive(0, &letters, &["--all"]).await, [1, 0, 0]);
    api.ack(&source, &api.pull(&source, 2).await).await;
    let later = api.create_subscription("later", &topic).await;
    for (subscription, count) in [(source, 2), (earlier, 1), (later, 1)] {
        api.ok(SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(Default::default())) }).await;
        assert_eq!(site.get(&subscription, "diagnosis").await["backlog"]["messages"], count, "{subscription}");
    }
}

async fn a_redriven_message_moves_through_a_snapshot(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let topic = api.create_topic("orders").await;
    let source = api.create_subscription("billing", &topic).await;
    let dead = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead).await;
    api.publish(&dead, [letter(api, "billing", "redriven")]).await;
    assert_eq!(site.redrive(0, &letters, &["--all"]).await, [1, 0, 0]);

    let snapshot = api.snapshot("billing");
    api.ok(CreateSnapshotRequest { name: snapshot.clone(), subscription: source, ..Default::default() }).await;
    let renamed = api.create_subscription("renamed", &topic).await;
    api.ok(SeekRequest { subscription: renamed.clone(), target: Some(Target::Snapshot(snapshot)) }).await;

    assert_eq!(site.backlog(&renamed).await, ["redriven"]);
    assert_eq!(api.take(&renamed).await.text(), "redriven");
}

async fn selected_messages_move_and_the_others_stay(backend: Backend) {
    let site = Site::launch(backend, &[("MAX_INFLIGHT_PER_SUBSCRIPTION", "100")], false).await;
    for (ordered, exactly_once) in [(false, false), (true, false), (true, true)] {
        let api = site.fixture.api().await;
        let ((_, source), dead) = (api.pair().await, api.create_topic("dead").await);
        let set = |s: &mut Subscription| (s.enable_message_ordering, s.enable_exactly_once_delivery) = (ordered, exactly_once);
        let letters = api.create_subscription_with("letters", &dead, set).await;
        let numbered = |n: usize| letter(&api, "billing", &format!("m{n:03}")).attribute("rest", &(n % 300).to_string()).key("k");
        let ids = api.publish(&dead, (0..600).map(numbered)).await;

        assert_eq!(site.redrive(0, &letters, &["--message-id", &ids[590]]).await, [1, 0, 599]);
        assert_eq!(site.redrive(0, &letters, &["--filter", r#"attributes.rest = "250""#]).await, [2, 0, 597]);
        let mut selected = site.backlog(&source).await;
        if !ordered {
            selected[1..].sort();
        }
        assert_eq!(selected, ["m590", "m250", "m550"]);
        let left = site.get(&letters, "messages").await["messages"].take();
        assert!(left.as_array().unwrap().iter().all(|m| m["failed_attempts"] == 0 && m["state"] != "in_flight"), "{left}");

        assert_eq!(site.redrive(0, &letters, &["--all"]).await, [597, 0, 0]);
        let moved = site.backlog(&source).await;
        assert!(!ordered || moved[3..].is_sorted(), "{moved:?}");
        assert_eq!((moved.len(), moved.iter().collect::<std::collections::BTreeSet<_>>().len()), (600, 600));
    }
}

async fn messages_that_cannot_be_moved_stay(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let ((topic, source), dead) = (api.pair().await, api.create_topic("dead").await);
    api.create_subscription_with("filtered", &topic, |s| s.filter = "attributes:other".into()).await;
    api.create_subscription("orphan", &api.create_topic("deleted").await).await;
    api.delete_topic(&api.topic("deleted")).await;
    let letters = api.create_subscription("letters", &dead).await;
    let sources = ["missing", "filtered", "orphan", "letters", "billing"];
    api.publish(&dead, sources.map(|source| letter(api, source, source))).await;

    assert_eq!(site.call("POST", &letters, "redrive", r#"{"cutoff_ms": 1}"#).await.json()["moved"], 0);
    assert_eq!(site.redrive(2, &letters, &["--message-id", "1"]).await, [0, 1, 5]);
    let outcome = site.run(&["redrive", &letters, "--all"]).await;
    assert_mentions(
        &outcome.stdout,
        &["Moved: 1. Failed: 4.", "not found", "would discard", "detached", "from this subscription"],
    );
    assert_eq!(site.backlog(&letters).await, sources[..4]);
    assert_eq!(site.redrive(0, &letters, &["--contains", "orphan", "--to", &topic]).await, [1, 0, 3]);
    assert_eq!(site.backlog(&source).await, ["billing", "orphan"]);
}

async fn messages_that_their_topic_would_discard_stay(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let (dead, letters) = api.pair().await;
    let retry = api.create_topic("retry").await;
    api.publish(&dead, [message("plain"), message("urgent").attribute("urgent", "yes")]).await;

    let outcome = site.run(&["redrive", &letters, "--all", "--to", &retry]).await;
    assert_mentions(&outcome.stdout, &["Moved: 0. Failed: 2.", "has no subscription for the message"]);

    let urgent = api.create_subscription_with("urgent", &retry, |s| s.filter = "attributes:urgent".into()).await;
    assert_eq!(site.redrive(2, &letters, &["--all", "--to", &retry]).await, [1, 1, 1]);
    assert_eq!(site.backlog(&urgent).await, ["urgent"]);

    let retaining = Topic { name: api.topic("retaining"), message_retention_duration: Some(seconds(600)), ..Topic::default() };
    assert_eq!(site.redrive(0, &letters, &["--all", "--to", &api.ok(retaining).await.name]).await, [1, 0, 0]);

    // The source's filter rejects the message, and its topic has no other subscription.
    api.publish(&dead, [letter(api, "urgent", "plain")]).await;
    assert_eq!(site.redrive(2, &letters, &["--all", "--to", "source-topic"]).await, [0, 1, 1]);
}

async fn selected_messages_that_are_not_available_are_reported(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let ((_, source), dead) = (api.pair().await, api.create_topic("dead").await);
    let retry = RetryPolicy { minimum_backoff: Some(seconds(600)), maximum_backoff: Some(seconds(600)) };
    let set =
        |s: &mut Subscription| (s.retry_policy, s.ack_deadline_seconds, s.enable_message_ordering) = (Some(retry), 600, true);
    let letters = api.create_subscription_with("letters", &dead, set).await;

    let ids = api.publish(&dead, [letter(api, "billing", "pulled").key("k")]).await;
    api.pull(&letters, 1).await;
    api.publish(&dead, [letter(api, "billing", "nacked")]).await;
    api.nack(&letters, &api.pull(&letters, 1).await).await;
    api.publish(&dead, [letter(api, "billing", "behind").key("k")]).await;
    api.publish(&dead, [letter(api, "billing", "free")]).await;
    api.publish(&dead, [letter(api, "missing", "stray")]).await;

    assert_eq!(site.redrive(2, &letters, &["--contains", "pulled"]).await, [0, 1, 5]);
    assert_eq!(site.redrive(2, &letters, &["--message-id", &ids[0]]).await, [0, 1, 5]);
    assert_eq!(site.redrive(0, &letters, &["--contains", "free"]).await, [1, 0, 4]);

    let outcome = site.run(&["redrive", &letters, "--all"]).await;
    assert_eq!(outcome.code, 2);
    assert_mentions(
        &outcome.stdout,
        &["Moved: 0. Failed: 4.", "1 failed: the message is in flight", "in backoff", "ordering key"],
    );
    assert_eq!(site.backlog(&source).await, ["free"]);
}

async fn messages_that_arrive_during_a_redrive_are_not_failures(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let (dead, letters) = api.pair_with(|s| s.enable_message_ordering = true).await;
    let retry = api.create_topic("retry").await;
    api.create_subscription("retried", &retry).await;

    let publish = async {
        for key in 0..u64::MAX {
            api.publish(&dead, vec![message("new").key(&key.to_string()); 2]).await;
        }
    };
    let redrive = async {
        for _ in 0..3 {
            api.publish(&dead, vec![message("old"); 50]).await;
            let [moved, failed, _] = site.redrive(0, &letters, &["--all", "--to", &retry]).await;
            assert!(moved >= 50 && failed == 0, "{moved} moved, {failed} failed");
        }
    };
    tokio::select! {
        () = publish => unreachable!(),
        () = redrive => {}
    }
}

async fn a_redrive_moves_what_the_same_search_shows(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let (dead, letters) = api.pair().await;
    let retry = api.create_topic("retry").await;
    let retried = api.create_subscription("retried", &retry).await;

    let cases = [
        ("ORD-7f3A", " ord-7F3a\u{a0}\u{200b}"),
        (r#"{"name":"M\u00fcller"}"#, "MÜLLER"),
        ("Köln", r"K\u00F6ln"),
        (r#"{"mood":"\ud83d\ude00"}"#, "😀"),
        (r#"{"body":"{\"city\":\"Z\\u00fcrich\"}"}"#, r#""city": "Zürich""#),
        (r#"{"url":"a\/b"}"#, "a/b"),
        (r#"{"id":7,"tags":["x"]}"#, "\"id\": 7,\n  \"tags\": [\n    \"x\"\n  ]"),
        (r#"{ "id" : 8 }"#, r#"{"id":8}"#),
        (r"C:\new\ü\u12", r"new\Ü"),
        (r#"{"path":"D:\\temp"}"#, r"d:\temp"),
        ("Hauptstraße 1", "STRASSE  1"),
        (r"line\n", r"e\n"),
    ];
    let others = ["ord-7f3", "Muller", r#"{"id":78}"#, "strasse1", "the end"];
    api.publish(&dead, others.into_iter().chain(cases.map(|(data, _)| data)).map(message)).await;

    for (data, search) in cases {
        let found = site.json(0, &["peek", &letters, "--contains", search]).await;
        assert_eq!(column(&found, "text"), [data], "{search}");
        assert_eq!(site.redrive(0, &letters, &["--contains", search, "--to", &retry]).await[0], 1, "{search}");
    }
    assert_eq!(site.backlog(&retried).await, cases.map(|(data, _)| data));

    let ids = api.publish(&dead, [message("by ID"), message("by key").key("k1")]).await;
    for option in [["--message-id", &format!(" {} ", ids[0])], ["--ordering-key", "k1 "]] {
        assert_eq!(site.redrive(0, &letters, &[option[0], option[1], "--to", &retry]).await[0], 1, "{option:?}");
    }

    api.publish(&dead, [message(b"\xff\x01Order-9\xfe")]).await;
    assert_eq!(site.redrive(0, &letters, &["--contains", "order-9", "--to", &retry]).await[0], 1);

    let blank = site.run(&["redrive", &letters, "--contains", " ", "--to", &retry]).await;
    assert_mentions(&blank.stderr, &["only spaces"]);
    assert_eq!(site.backlog(&letters).await, others);
}
