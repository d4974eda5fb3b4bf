//! Ordered delivery.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use landline::api::proto::pubsub::{DeadLetterPolicy, RetryPolicy, SeekRequest, Subscription, seek_request::Target};

use crate::{
    fixture::{
        Backend, Fixture, Stream, message,
        message::{Build, texts},
        seconds, timestamp,
        wait::SOON,
        within,
    },
    for_durable_backends, for_every_backend,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    later_messages_wait_while_an_earlier_one_is_out,
    a_nacked_message_comes_before_its_successors,
    an_expired_message_comes_before_its_successors,
    a_redelivery_includes_acknowledged_successors,
    a_redelivery_undoes_no_exactly_once_ack,
    a_redelivery_of_unacked_messages_omits_acknowledged_successors,
    a_worker_that_is_always_late_finishes_its_key,
    an_early_ack_outlasts_its_deadline_without_a_failure,
    a_label_limits_a_key_to_one_message,
    a_dead_letter_frees_its_key,
    a_backoff_holds_only_its_key,
    a_busy_key_leaves_room_on_its_stream,
    a_key_moves_to_another_stream_in_order,
    a_seek_replays_in_order,
    an_exactly_once_delivery_outlives_the_nack_of_another_of_its_key,
    a_failing_message_takes_its_key_with_it_and_is_counted_alone,
    each_key_arrives_in_order_under_load,
);
for_durable_backends!(
    #[before_commit(Embedded, Postgres)]
    order_survives_a_crash,
    an_early_ack_and_a_window_survive_a_crash,
    a_key_waits_for_what_a_dead_session_holds,
);

fn ordered(s: &mut Subscription) {
    s.enable_message_ordering = true;
}

async fn a_busy_key_leaves_room_on_its_stream(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut stream =
        api.stream_with(&subscription, |r| (r.max_outstanding_messages, r.stream_ack_deadline_seconds) = (40, 600)).await;
    api.publish(&topic, (0..500).map(|n| message(n.to_string()).key("busy"))).await;
    let held = stream.messages(35).await;
    api.publish(&topic, [message("other").key("other")]).await;
    let other = stream.message().await;
    assert_eq!(other.text(), "other");
    stream.ack(&other);
    stream.ack(&held[0]);
    assert_eq!(stream.message().await.text(), "35");
}

/// While a key's first message is outstanding, Pull returns only other keys; after the ack, the rest follow in order.
async fn later_messages_wait_while_an_earlier_one_is_out(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(ordered).await;
        api.publish(&topic, ["k1", "k2", "k3"].map(|m| message(m).key("k"))).await;
        api.publish(&topic, [message("j1").key("j")]).await;
        let first = api.pull(&subscription, 1).await;
        let mut received = api.pull(&subscription, 1).await;
        received.extend(api.pull_now(&subscription, 10).await);
        let mut got = [texts(&first), texts(&received)].concat();
        got.sort_unstable();
        assert_eq!(got, ["j1", "k1"], "k2 and k3 are not for another caller while k1 is out");
        api.ack(&subscription, first.iter().chain(&received)).await;
        let rest = api.pull(&subscription, 2).await;
        assert_eq!(texts(&rest), ["k2", "k3"]);
        api.ack(&subscription, &rest).await;
        api.assert_drained(&topic, &subscription).await;
        // In one answer the messages of a key come together and in order.
        api.publish(&topic, (0..50).map(|n| message(n.to_string()).key("k"))).await;
        let received = api.pull_once(&subscription, 50).await;
        let numbers: Vec<_> = received.iter().map(|r| r.text().parse::<usize>().unwrap()).collect();
        assert_eq!(numbers, (0..received.len()).collect::<Vec<_>>());
    }
}

/// A nack redelivers the message and then the later ones of its key, in order.
async fn a_nacked_message_comes_before_its_successors(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut stream = api.stream(&subscription).await;
    api.publish(&topic, ["m1", "m2", "m3", "m4"].map(|m| message(m).key("k"))).await;
    let first = stream.messages(4).await;
    assert_eq!(texts(&first), ["m1", "m2", "m3", "m4"]);
    stream.ack(&first[1]);
    stream.nack(&first[0]);
    let mut seen = Vec::new();
    while seen.last().map(String::as_str) != Some("m4") {
        let received = stream.message().await;
        seen.push(received.text().to_owned());
        stream.ack(&received);
    }
    assert_eq!(seen, ["m1", "m2", "m3", "m4"]);
    // The key goes on.
    api.publish(&topic, [message("m5").key("k")]).await;
    assert_eq!(stream.message().await.text(), "m5");
}

/// When the ack deadline of a key's first message expires, it and the later outstanding ones are redelivered in order.
async fn an_expired_message_comes_before_its_successors(backend: Backend) {
    let fixture = Fixture::start_held(backend, &[("MIN_ACK_EXTENSION_SECONDS", "0")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut stream = api.stream_with(&subscription, |r| r.stream_ack_deadline_seconds = 600).await;
    api.publish(&topic, ["m1", "m2", "m3"].map(|m| message(m).key("k"))).await;
    let first = stream.messages(3).await;
    api.extend(&subscription, &first[..1], 1).await;
    fixture.wait_out(1, async || stream.delivers().await).await;
    for expected in ["m1", "m2", "m3"] {
        let received = stream.message().await;
        assert_eq!(received.text(), expected);
        stream.ack(&received);
    }
}

async fn a_redelivery_includes_acknowledged_successors(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 600)).await;
        api.publish(&topic, ["1", "2", "3", "4"].map(|text| message(text).key("k"))).await;
        let first = api.pull(&subscription, 4).await;
        api.ack(&subscription, [&first[0], &first[2]]).await;
        api.nack(&subscription, [&first[1]]).await;
        api.ack(&subscription, [&first[3]]).await;
        assert_eq!(api.take(&subscription).await.text(), "2");
        let second = api.pull(&subscription, 2).await;
        assert_eq!(texts(&second), ["3", "4"]);

        for received in second.iter().rev() {
            api.ack(&subscription, [received]).await;
        }
        api.publish(&topic, [message("5").key("k")]).await;
        assert_eq!(api.take(&subscription).await.text(), "5", "acks out of order take effect with the first");
    }
}

async fn a_redelivery_undoes_no_exactly_once_ack(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) =
        api.pair_with(|s| (s.enable_message_ordering, s.enable_exactly_once_delivery) = (true, true)).await;
    api.publish(&topic, ["1", "2"].map(|text| message(text).key("k"))).await;
    let first = api.pull(&subscription, 2).await;
    api.ack(&subscription, [&first[1]]).await;
    api.nack(&subscription, [&first[0]]).await;
    api.publish(&topic, [message("3").key("k")]).await;
    assert_eq!(texts(&api.pull_once(&subscription, 10).await), ["1", "3"]);
}

async fn a_redelivery_of_unacked_messages_omits_acknowledged_successors(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("ORDERED_REDELIVERY", "unacked")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 600)).await;
    api.publish(&topic, ["1", "2", "3"].map(|text| message(text).key("k"))).await;

    let first = api.pull(&subscription, 3).await;
    api.ack(&subscription, [&first[1]]).await;
    api.nack(&subscription, [&first[0]]).await;
    assert_eq!(texts(&api.pull(&subscription, 2).await), ["1", "3"]);
}

/// Each ack arrives when its message has expired and is outstanding again.
async fn a_worker_that_is_always_late_finishes_its_key(backend: Backend) {
    let fixture = Fixture::start_held(backend, &[("MIN_ACK_EXTENSION_SECONDS", "0")]).await;
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 600)).await;
        api.publish(&topic, ["1", "2", "3"].map(|text| message(text).key("k"))).await;

        for expected in ["1", "2"] {
            let first = api.pull(&subscription, 1).await;
            api.extend(&subscription, &first, 1).await;
            fixture.advance(Duration::from_secs(2)).await;
            let second = api.pull(&subscription, 1).await;
            assert_eq!([texts(&first), texts(&second)], [[expected]; 2]);

            api.ack(&subscription, &first).await;
            api.extend(&subscription, &second, 1).await;
            fixture.advance(Duration::from_secs(2)).await;
        }
        assert_eq!(api.take(&subscription).await.text(), "3");
    }
}

async fn an_early_ack_outlasts_its_deadline_without_a_failure(backend: Backend) {
    let fixture = Fixture::start_held(backend, &[]).await;
    let api = fixture.api().await;
    let dead = api.create_topic("dead").await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 });
        })
        .await;
    api.publish(&topic, ["slow", "quick"].map(|text| message(text).key("k"))).await;

    let first = api.pull(&subscription, 2).await;
    api.extend(&subscription, &first[..1], 600).await;
    api.ack(&subscription, &first[1..]).await;
    fixture.advance(Duration::from_secs(300)).await;
    api.nack(&subscription, &first[..1]).await;

    for expected in [("slow", 2), ("quick", 1)] {
        let received = api.take(&subscription).await;
        assert_eq!((received.text(), received.delivery_attempt), expected);
    }
}

async fn a_label_limits_a_key_to_one_message(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.labels.insert("landline-max-outstanding-per-key".into(), "1".into());
        })
        .await;
    let mut stream = api.stream(&subscription).await;

    // A waiting stream can get messages inside their publish.
    api.publish(&topic, [message("ready")]).await;
    stream.message().await;
    api.publish(&topic, ["1", "2", "3"].map(|text| message(text).key("k"))).await;

    for (expected, fails) in [("1", false), ("2", true), ("2", false), ("3", false)] {
        let received = stream.message().await;
        api.publish(&topic, [message("no key")]).await;
        assert_eq!([received.text(), stream.message().await.text()], [expected, "no key"]);
        if fails { stream.nack(&received) } else { stream.ack(&received) }
    }
}

async fn an_early_ack_and_a_window_survive_a_crash(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    api.publish(&topic, (0..10).map(|n| message(n.to_string()).key("k"))).await;
    api.nack(&subscription, &api.pull(&subscription, 10).await[..1]).await;
    assert_eq!(api.take(&subscription).await.text(), "0");
    let window = api.pull(&subscription, 2).await;
    api.ack(&subscription, &window[1..]).await;

    fixture.crash_and_restart();
    let api = fixture.api_of_node(0, &api).await;
    api.ack(&subscription, &window[..1]).await;
    assert_eq!(texts(&api.pull_once(&subscription, 10).await), ["3", "4", "5", "6"]);
}

/// After five nacks a message is dead-lettered with its ordering key, and the next message of that key is delivered.
async fn a_dead_letter_frees_its_key(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead = api.create_topic("dead").await;
    let graveyard = api.create_subscription("graveyard", &dead).await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 });
        })
        .await;
    let mut stream = api.stream(&subscription).await;
    for (text, key) in [("a1", "a"), ("b1", "b")] {
        api.publish(&topic, [message(text).key(key)]).await;
        for attempt in 1..=5 {
            let received = stream.message().await;
            assert_eq!((received.text(), received.delivery_attempt), (text, attempt));
            stream.nack(&received);
        }
        let buried = api.take(&graveyard).await;
        assert_eq!((buried.text(), buried.message.ordering_key.as_str()), (text, key));
    }
    for (text, key) in [("a2", "a"), ("b2", "b"), ("c1", "c")] {
        api.publish(&topic, [message(text).key(key)]).await;
        let received = stream.message().await;
        assert_eq!((received.text(), received.delivery_attempt), (text, 1));
        stream.ack(&received);
    }
}

/// During a message's retry backoff, later messages of its key are held back, while other keys and messages without a key are
/// delivered.
async fn a_backoff_holds_only_its_key(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.retry_policy = Some(RetryPolicy { minimum_backoff: Some(seconds(600)), maximum_backoff: Some(seconds(600)) });
        })
        .await;
    let mut stream = api.stream(&subscription).await;
    api.publish(&topic, [message("k1").key("k")]).await;
    let first = stream.message().await;
    api.nack(&subscription, [&first]).await;
    api.publish(&topic, [message("k2").key("k")]).await;
    api.publish(&topic, [message("j1").key("j")]).await;
    api.publish(&topic, [message("free")]).await;
    let others = stream.messages(2).await;
    let mut got = texts(&others);
    got.sort_unstable();
    assert_eq!(got, ["free", "j1"]);
    api.ack(&subscription, &others).await;
    assert!(api.pull_now(&subscription, 10).await.is_empty());
    // Removing the policy ends the backoff.
    api.update_subscription(&subscription, &["retry_policy"], |_| {}).await.unwrap();
    let again = stream.message().await;
    assert_eq!(again.text(), "k1");
    stream.ack(&again);
    assert_eq!(stream.message().await.text(), "k2");
}

/// An ordering key stays on its stream while messages are outstanding; after a disconnect, another stream gets them only once
/// their ack deadlines expire.
async fn a_key_moves_to_another_stream_in_order(backend: Backend) {
    let fixture = Fixture::start_held(backend, &[]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut first = api.stream(&subscription).await;
    api.publish(&topic, [message("m1").key("k")]).await;
    let out = first.message().await;
    let mut second = api.stream(&subscription).await;
    // While m1 is out on the first stream the key stays there.
    api.publish(&topic, ["m2", "m3"].map(|m| message(m).key("k"))).await;
    assert_eq!(texts(&first.messages(2).await), ["m2", "m3"]);
    drop(first);
    fixture.wait_out(10, async || second.delivers().await).await;
    for expected in ["m1", "m2", "m3"] {
        let received = second.message().await;
        assert_eq!(received.text(), expected);
        second.ack(&received);
    }
    assert_ne!(out.ack_id, "");
}

/// A seek to the past redelivers all five messages of an ordering key in order, whether they were acked or outstanding.
async fn a_seek_replays_in_order(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.retain_acked_messages = true;
            s.ack_deadline_seconds = 600;
        })
        .await;
    let before = timestamp(-3600);
    api.publish(&topic, (1..=5).map(|n| message(format!("m{n}")).key("k"))).await;
    let received = api.pull(&subscription, 5).await;
    api.ack(&subscription, &received[..3]).await;
    // m4 and m5 are leased and block their key; the seek ends that.
    for _ in 0..2 {
        api.ok(SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(before)) }).await;
        let again = api.pull(&subscription, 5).await;
        assert_eq!(texts(&again), ["m1", "m2", "m3", "m4", "m5"]);
    }
}

/// With exactly-once delivery nobody gets a message that another consumer has, whatever becomes of others of its key.
async fn an_exactly_once_delivery_outlives_the_nack_of_another_of_its_key(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.enable_exactly_once_delivery = true;
            s.ack_deadline_seconds = 600;
        })
        .await;
    api.publish(&topic, ["m1", "m2", "m3", "m4"].map(|m| message(m).key("k"))).await;
    let first = api.pull(&subscription, 4).await;
    assert_eq!(texts(&first), ["m1", "m2", "m3", "m4"]);
    // The first one comes again by itself, and what is new waits until the others are settled.
    api.nack(&subscription, &first[..1]).await;
    api.publish(&topic, [message("m5").key("k")]).await;
    let again = api.pull(&subscription, 1).await;
    assert_eq!(texts(&again), ["m1"]);
    api.ack(&subscription, &first[1..2]).await;
    assert!(api.pull_now(&subscription, 10).await.is_empty());
    api.nack(&subscription, &first[2..]).await;
    api.ack(&subscription, &again).await;
    let second = api.pull(&subscription, 3).await;
    assert_eq!(texts(&second), ["m3", "m4", "m5"]);
    api.ack(&subscription, &second).await;
    api.assert_drained(&topic, &subscription).await;
}

/// Order, retry policy and dead letters together: a failing head is delivered five times, and its followers use no attempt
/// and go on when the head is gone.
async fn a_failing_message_takes_its_key_with_it_and_is_counted_alone(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead = api.create_topic("dead").await;
    let graveyard = api.create_subscription("graveyard", &dead).await;
    let backoff = prost_types::Duration { seconds: 0, nanos: 100_000_000 };
    let (topic, subscription) = api
        .pair_with(|s| {
            ordered(s);
            s.ack_deadline_seconds = 600;
            s.retry_policy = Some(RetryPolicy { minimum_backoff: Some(backoff), maximum_backoff: Some(backoff) });
            s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 });
        })
        .await;
    api.publish(&topic, ["bad", "good1", "good2"].map(|m| message(m).key("k"))).await;
    let mut stream = api.stream(&subscription).await;
    let mut received = stream.messages(3).await;
    for attempt in 2..=5 {
        api.nack(&subscription, &received).await;
        received = stream.messages(1).await;
        assert_eq!((received[0].text(), received[0].delivery_attempt), ("bad", attempt));
    }
    api.nack(&subscription, &received).await;
    for expected in ["good1", "good2"] {
        let received = stream.message().await;
        assert_eq!((received.text(), received.delivery_attempt), (expected, 1));
        api.ack(&subscription, [&received]).await;
    }
    drop(stream);
    let buried = api.take(&graveyard).await;
    assert_eq!((buried.text(), buried.message.ordering_key.as_str()), ("bad", "k"));
    api.assert_drained(&topic, &subscription).await;
}

/// Several keys, several streams, random nacks: what is acked of a key is acked in order.
async fn each_key_arrives_in_order_under_load(backend: Backend) {
    const KEYS: usize = 12;
    const EACH: usize = 30;
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut streams = Vec::new();
    for _ in 0..4 {
        streams.push(api.stream_with(&subscription, |r| r.max_outstanding_messages = 8).await);
    }
    let publish = async {
        for n in 0..EACH {
            for key in 0..KEYS {
                api.publish(&topic, [message(n.to_string()).key(&format!("key-{key}"))]).await;
            }
        }
    };
    let consume = async {
        let mut next = BTreeMap::<String, usize>::new();
        let (mut count, mut advanced) = (0, Instant::now());
        while next.values().sum::<usize>() < KEYS * EACH {
            assert!(advanced.elapsed() < SOON, "no key advances: {next:?}");
            let waiting = streams.iter_mut().map(|s| Box::pin(s.message()));
            let (received, number, _) = futures::future::select_all(waiting).await;
            let expected = next.entry(received.message.ordering_key.clone()).or_default();
            let got = received.text().parse::<usize>().unwrap();
            count += 1;
            if got < *expected {
                // An at-least-once redelivery of what was acked: legal.
                streams[number].ack(&received);
            } else if got == *expected && count % 7 == 0 {
                streams[number].nack(&received);
            } else if got == *expected {
                *expected += 1;
                advanced = Instant::now();
                streams[number].ack(&received);
            } else {
                // Its predecessor was nacked after this one had been sent; it comes again behind it.
                streams[number].nack(&received);
            }
        }
    };
    tokio::join!(publish, consume);
}

/// A crash forgets neither the order nor which message holds its key.
async fn order_survives_a_crash(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let mut api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    api.publish(&topic, (0..20).map(|n| message(n.to_string()).key("k"))).await;
    for n in 0..5 {
        let received = within(SOON, "the next of the key", api.pull(&subscription, 1)).await;
        assert_eq!(received[0].text(), n.to_string());
        fixture.crash_and_restart();
        api = fixture.api_of_node(0, &api).await;
        api.ack(&subscription, &received).await;
    }
    let received = api.pull(&subscription, 15).await;
    let expected: Vec<_> = (5..20).map(|n| n.to_string()).collect();
    assert_eq!(texts(&received), expected);
}

/// Sessions of a new process are not those of the one before, whatever their numbers: a key goes on when the lease of the
/// session that had it is over, and with the message that was leased.
async fn a_key_waits_for_what_a_dead_session_holds(backend: Backend) {
    // This leaves no time for a grace after the crash.
    let mut fixture = Fixture::start_held(backend, &[("MAX_ACK_EXTENSION_SECONDS", "10")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(ordered).await;
    let mut first = api.stream_with(&subscription, |r| r.max_outstanding_messages = 1).await;
    api.publish(&topic, ["m1", "m2", "m3"].map(|m| message(m).key("k"))).await;
    assert_eq!(first.message().await.text(), "m1");
    fixture.crash_and_restart();
    let api = fixture.api_of_node(0, &api).await;
    let mut streams = Vec::new();
    for _ in 0..8 {
        streams.push(api.stream(&subscription).await);
    }
    let any_delivers = async || futures::future::join_all(streams.iter_mut().map(Stream::delivers)).await.contains(&true);
    fixture.wait_out(10, any_delivers).await;
    for expected in ["m1", "m2", "m3"] {
        let next = streams.iter_mut().map(|s| Box::pin(s.message()));
        let (received, number, _) = futures::future::select_all(next).await;
        assert_eq!(received.text(), expected);
        streams[number].ack(&received);
    }
}
