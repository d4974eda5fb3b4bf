//! A paused subscription delivers nothing and loses nothing.

use landline::api::proto::pubsub::DeadLetterPolicy;

use super::*;

crate::for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_pause_stops_every_kind_of_delivery
);
crate::for_every_backend!(dead_letters_are_forwarded_during_a_pause);

/// Returns once every node has seen the pause.
async fn pause(api: &Api, subscription: &str) {
    set_labels(api, subscription, &[PAUSED]).await;
    assert_nothing_is_delivered(api, subscription).await;
    tokio::time::sleep(QUIET).await;
}

async fn a_pause_stops_every_kind_of_delivery(backend: Backend) {
    let (fixture, sink) = (Fixture::start(backend).await, Sink::start().await);
    let [api, rest] = fixture.apis().await;
    let (topic, streamed) = api.pair_with(|s| s.enable_exactly_once_delivery = true).await;
    let pulled = api.create_subscription("pulled", &topic).await;
    let pushed = api
        .create_subscription_with("pushed", &topic, |s| {
            label(s, &[PAUSED]);
            s.push_config = push_to(&sink);
        })
        .await;
    let mut stream = api.stream_with(&streamed, |request| request.stream_ack_deadline_seconds = 600).await;
    api.publish_texts(&topic, &["acked", "nacked"]).await;
    let mut held = stream.messages(2).await;
    held.sort_by(|a, b| a.text().cmp(b.text()));
    set_labels(&rest, &pulled, &[PAUSED]).await;
    pause(&api, &streamed).await;

    api.publish_texts(&topic, &["new"]).await;
    // With exactly-once delivery, these calls fail unless they have their effect.
    api.extend(&streamed, &held, 300).await;
    api.ack(&streamed, [&held[0]]).await;
    api.nack(&streamed, [&held[1]]).await;
    for client in [&api, &rest] {
        assert_nothing_is_delivered(client, &pulled).await;
    }
    assert!(stream.try_message(QUIET).await.is_none());
    assert_eq!(sink.count(), 0);

    let resuming = async {
        tokio::time::sleep(QUIET).await;
        for subscription in [&streamed, &pulled, &pushed] {
            set_labels(&api, subscription, &[]).await;
        }
    };
    tokio::join!(rest.pull(&pulled, 3), resuming);
    let mut resumed = stream.messages(2).await;
    resumed.sort_by(|a, b| a.text().cmp(b.text()));
    assert_eq!(texts(&resumed), ["nacked", "new"]);
    for _ in 0..3 {
        sink.next().await;
    }
}

async fn dead_letters_are_forwarded_during_a_pause(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead_letter_topic = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead_letter_topic).await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[]);
            s.dead_letter_policy = Some(policy);
        })
        .await;
    api.publish_texts(&topic, &["poison"]).await;
    for _ in 0..4 {
        api.nack(&subscription, &api.pull(&subscription, 1).await).await;
    }
    let last = api.pull(&subscription, 1).await;
    pause(&api, &subscription).await;
    api.nack(&subscription, &last).await;
    assert_eq!(api.take(&letters).await.text(), "poison");
}
