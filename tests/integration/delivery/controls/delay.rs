//! Messages wait for the time in an attribute.

use landline::api::proto::pubsub::{DeadLetterPolicy, SeekRequest, seek_request::Target};

use super::*;
use crate::fixture::{seconds, timestamp};

crate::for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    pull_delivers_each_message_at_its_time
);
crate::for_every_backend!(
    streams_and_push_deliver_each_message_at_its_time,
    a_scheduled_message_holds_back_only_its_ordering_key,
    a_seek_schedules_messages_again,
    a_changed_label_applies_to_scheduled_messages,
    watermills_attributes_are_understood,
);
crate::for_durable_backends!(times_survive_a_crash);

const SOON_MS: u64 = 1500;

/// Receives and acknowledges messages one at a time, checks that none is early, and returns their sorted texts.
async fn take_due(api: &Api, subscription: &str, count: usize) -> Vec<String> {
    let mut all = Vec::new();
    for _ in 0..count {
        let received = api.take(subscription).await;
        assert_is_due(&received.message);
        all.push(received.text().to_owned());
    }
    all.sort();
    all
}

async fn pull_delivers_each_message_at_its_time(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let dead_letter_topic = api.create_topic("dead").await;
        let (topic, subscription) = api
            .pair_with(|s| {
                label(s, &[DELAYED]);
                s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 });
            })
            .await;
        let plain = api.create_subscription("plain", &topic).await;
        let later = humantime::format_rfc3339(std::time::SystemTime::now() + Duration::from_secs(3600)).to_string();
        let messages = [
            due_in(HOUR_MS, "later in milliseconds"),
            message("later in seconds").attribute("due", &(now_ms() / 1000 + 3600).to_string()),
            message("later in RFC 3339").attribute("DUE", &later),
            due_in(SOON_MS, "soon"),
            message("past").attribute("due", "1700000000"),
            message("without"),
        ];
        api.publish(&topic, messages).await;
        assert_eq!(take_due(&api, &subscription, 3).await, ["past", "soon", "without"]);
        api.publish(&topic, [message("unreadable").attribute("due", "tomorrow")]).await;
        assert_eq!(api.take(&subscription).await.text(), "unreadable");
        assert_nothing_is_delivered(&api, &subscription).await;
        api.pull(&plain, 7).await;

        set_labels(&api, &subscription, &[]).await;
        for received in api.pull(&subscription, 3).await {
            assert!(received.text().starts_with("later"), "{received:?}");
            assert_eq!(received.delivery_attempt, 1, "waiting is no attempt");
        }
    }
}

async fn streams_and_push_deliver_each_message_at_its_time(backend: Backend) {
    let (fixture, sink) = (Fixture::start(backend).await, Sink::start().await);
    let api = fixture.api().await;
    let (topic, streamed) = api.pair_with(|s| label(s, &[DELAYED])).await;
    api.create_subscription_with("pushed", &topic, |s| {
        label(s, &[DELAYED]);
        s.push_config = push_to(&sink);
    })
    .await;
    // Scheduled messages must not use up this limit.
    let mut stream = api.stream_with(&streamed, |request| request.max_outstanding_messages = 1).await;
    let due_ms = now_ms() + SOON_MS;
    let soon = message("soon").attribute("due", &due_ms.to_string());
    api.publish(&topic, vec![due_in(HOUR_MS, "later"); 50].into_iter().chain([soon, message("now")])).await;

    let streaming = async {
        let mut all = Vec::new();
        for _ in 0..2 {
            let received = stream.message().await;
            assert_is_due(&received.message);
            stream.ack(&received);
            all.push(received.text().to_owned());
        }
        all
    };
    let pushing = async {
        let mut all = Vec::new();
        for _ in 0..2 {
            let text = sink.next().await.text();
            assert!(text != "soon" || now_ms() >= due_ms, "pushed early");
            all.push(text);
        }
        all
    };
    for mut all in <[_; 2]>::from(tokio::join!(streaming, pushing)) {
        all.sort();
        assert_eq!(all, ["now", "soon"]);
    }
    assert!(stream.try_message(QUIET).await.is_none());
    assert_eq!(sink.count(), 0);

    set_labels(&api, &streamed, &[]).await;
    assert_eq!(stream.message().await.text(), "later");
}

async fn a_scheduled_message_holds_back_only_its_ordering_key(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.enable_message_ordering = true;
        })
        .await;
    let messages = [
        message("a1").key("a"),
        due_in(HOUR_MS, "a2").key("a"),
        message("a3").key("a"),
        due_in(SOON_MS, "b1").key("b"),
        message("b2").key("b"),
        due_in(HOUR_MS, "without a key"),
        message("c1"),
    ];
    api.publish(&topic, messages).await;
    let mut order: Vec<String> = Vec::new();
    for _ in 0..4 {
        order.extend(take_due(&api, &subscription, 1).await);
    }
    order.sort_by_key(|text| text.chars().next());
    assert_eq!(order, ["a1", "b1", "b2", "c1"]);
    assert_nothing_is_delivered(&api, &subscription).await;

    set_labels(&api, &subscription, &[]).await;
    let mut rest = Vec::new();
    for _ in 0..3 {
        rest.push(api.take(&subscription).await);
    }
    rest.retain(|received| received.message.ordering_key == "a");
    assert_eq!(texts(&rest), ["a2", "a3"]);
}

async fn a_changed_label_applies_to_scheduled_messages(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.message_retention_duration = Some(seconds(24 * 3600));
        })
        .await;
    let later = (now_ms() + HOUR_MS).to_string();
    api.publish(&topic, [due_in(HOUR_MS, "one time"), due_in(HOUR_MS, "two times").attribute("at", &later), message("now")])
        .await;
    assert_eq!(api.take(&subscription).await.text(), "now");

    set_labels(&api, &subscription, &[(DELAYED.0, "at")]).await;
    assert_eq!(api.take(&subscription).await.text(), "one time");
    assert_nothing_is_delivered(&api, &subscription).await;

    // The period grows by exactly the margin that the label added.
    let update = |s: &mut Subscription| {
        s.labels.clear();
        s.message_retention_duration = Some(seconds(25 * 3600));
    };
    api.update_subscription(&subscription, &["labels", "message_retention_duration"], update).await.unwrap();
    assert_eq!(api.take(&subscription).await.text(), "two times");
}

async fn a_seek_schedules_messages_again(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api_over(crate::fixture::Transport::Rest).await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.retain_acked_messages = true;
        })
        .await;
    let seek = async |seconds| {
        api.ok(SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(timestamp(seconds))) }).await;
    };
    api.publish(&topic, [due_in(HOUR_MS, "later"), message("now")]).await;
    assert_eq!(take_due(&api, &subscription, 1).await, ["now"]);
    seek(-60).await;
    assert_eq!(take_due(&api, &subscription, 1).await, ["now"]);
    assert_nothing_is_delivered(&api, &subscription).await;

    seek(60).await;
    set_labels(&api, &subscription, &[]).await;
    api.assert_drained(&topic, &subscription).await;
    seek(-60).await;
    let replayed: Vec<Received> = api.pull(&subscription, 3).await;
    assert!(texts(&replayed).contains(&"later"), "{replayed:?}");
}

async fn times_survive_a_crash(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.message_retention_duration = Some(seconds(86_400));
        })
        .await;
    api.publish(&topic, [due_in(HOUR_MS, "later"), message("now")]).await;
    assert_eq!(take_due(&api, &subscription, 1).await, ["now"]);
    api.publish(&topic, [due_in(2 * SOON_MS, "soon")]).await;
    // This defers the message, unless the machine is so slow that it is due already.
    let early = api.pull_now(&subscription, 1).await;
    early.iter().for_each(|received| assert_is_due(&received.message));
    if !early.is_empty() {
        api.nack(&subscription, &early).await;
    }

    fixture.crash_and_restart();
    let api = fixture.api_of_node(0, &api).await;
    assert_eq!(take_due(&api, &subscription, 1).await, ["soon"]);
    assert_nothing_is_delivered(&api, &subscription).await;
    set_labels(&api, &subscription, &[]).await;
    assert_eq!(api.take(&subscription).await.text(), "later");
}

/// Watermill writes whole seconds with the publisher's zone, and its Google adapter sends metadata as attributes.
async fn watermills_attributes_are_understood(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| label(s, &[("landline-deliver-at", "_watermill_delayed_until")])).await;
    let due_seconds = now_ms() / 1000 + 2;
    let local = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(due_seconds + 7200)).to_string();
    let delayed = message("delayed")
        .attribute("_watermill_message_uuid", "1")
        .attribute("_watermill_delayed_for", "2s")
        .attribute("_watermill_delayed_until", &local.replace('Z', "+02:00"));
    api.publish(&topic, [delayed]).await;
    api.take(&subscription).await;
    assert!(now_ms() >= due_seconds * 1000, "delivered early");
}
