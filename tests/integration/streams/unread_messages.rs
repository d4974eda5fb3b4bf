//! Messages that a busy client has not read do not expire, and return when their stream is gone.

use std::time::{Duration, SystemTime};

use landline::api::proto::pubsub::{DeadLetterPolicy, SeekRequest, StreamingPullRequest, seek_request::Target};
use tonic::metadata::MetadataMap;

use crate::{
    delivery::controls::set_labels,
    fixture::{Api, Backend, Fixture, Received, Stream, stream},
    for_every_backend, for_one_backend, for_two_nodes,
    streams::replaced_streams::read,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_message_waits_while_its_client_is_busy_and_returns_when_the_client_leaves
);
for_every_backend!(
    a_message_waits_for_a_client_that_is_busy_with_a_purged_one,
    the_label_lets_a_waiting_message_expire_on_an_open_stream,
);
for_one_backend!(
    a_message_without_a_receipt_expires_if_the_client_has_read_a_later_one,
    a_failed_job_expires_beside_the_one_that_its_client_extends,
);
for_two_nodes!(a_client_is_busy_with_a_message_from_a_stream_that_still_seems_open);

/// Longer than the streams' ack deadline.
const QUIET: Duration = Duration::from_secs(14);

/// A topic and a subscription that counts delivery attempts.
async fn counting_pair(api: &Api) -> (String, String) {
    let dead_letter_topic = api.create_topic("dead").await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    api.pair_with(|subscription| subscription.dead_letter_policy = Some(policy)).await
}

const GO: &str = "gl-go/1.26 gccl/2.9.0";
const UUID: &str = "0e5ac2d4-7a53-4c0b-9d3e-1f6f0b1c2d3e";

/// A stream of Google's library for Go.
pub async fn open(api: &Api, subscription: &str, max_outstanding_messages: i64) -> Stream {
    open_as(api, subscription, max_outstanding_messages, GO, UUID).await
}

async fn open_as(api: &Api, subscription: &str, max_outstanding_messages: i64, tokens: &str, client_id: &str) -> Stream {
    let request = StreamingPullRequest { client_id: client_id.into(), max_outstanding_messages, ..stream::first(subscription) };
    let mut headers = MetadataMap::new();
    headers.insert("x-goog-api-client", tokens.parse().unwrap());

    let stream = Stream::open_with(api.channel(), request, headers).await.unwrap();
    stream.keep_alive();
    stream
}

async fn send(api: &Api, topic: &str, stream: &mut Stream, text: &str) -> Received {
    api.publish_texts(topic, &[text]).await;
    stream.message().await
}

async fn a_message_waits_while_its_client_is_busy_and_returns_when_the_client_leaves(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let [api, rest] = fixture.apis().await;
    let (topic, subscription) = counting_pair(&api).await;
    let first = fixture.api_of_node(0, &api).await;
    let mut stream = open(&first, &subscription, 10).await;

    // The receipt goes over REST, and to the other node if there is one.
    api.publish_texts(&topic, &["running"]).await;
    read(&fixture.api_of_node(fixture.nodes.len() - 1, &rest).await, &subscription, &mut stream).await;
    send(&api, &topic, &mut stream, "waiting").await;
    assert!(stream.try_message(QUIET).await.is_none());

    drop(stream);
    let returned = api.take(&subscription).await;
    assert_eq!((returned.text(), returned.delivery_attempt), ("waiting", 1));
}

async fn a_message_waits_for_a_client_that_is_busy_with_a_purged_one(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let [api, rest] = fixture.apis().await;
    let (topic, subscription) = counting_pair(&api).await;
    let mut stream = open_as(&fixture.api_of_node(0, &api).await, &subscription, 1, "gl-ruby/3.1 gccl/3.4.0", UUID).await;
    api.publish_texts(&topic, &["purged"]).await;
    read(&api, &subscription, &mut stream).await;

    let now = Target::Time(SystemTime::now().into());
    let last = fixture.api_of_node(fixture.nodes.len() - 1, &rest).await;
    last.ok(SeekRequest { subscription: subscription.clone(), target: Some(now) }).await;
    tokio::time::sleep(Duration::from_millis(10)).await;

    assert_eq!(send(&api, &topic, &mut stream, "later").await.text(), "later");
    assert!(stream.try_message(QUIET).await.is_none());
}

async fn the_label_lets_a_waiting_message_expire_on_an_open_stream(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let [api, rest] = fixture.apis().await;
    let (topic, subscription) = counting_pair(&api).await;
    let mut stream = open(&fixture.api_of_node(0, &api).await, &subscription, 10).await;
    api.publish_texts(&topic, &["running"]).await;
    read(&api, &subscription, &mut stream).await;
    send(&api, &topic, &mut stream, "waiting").await;
    assert!(stream.try_message(QUIET).await.is_none());

    let last = fixture.api_of_node(fixture.nodes.len() - 1, &rest).await;
    set_labels(&last, &subscription, &[("landline-unread", "expire")]).await;
    for attempt in [2, 3] {
        let again = stream.message().await;
        assert_eq!((again.text(), again.delivery_attempt), ("waiting", attempt));
    }
}

async fn a_failed_job_expires_beside_the_one_that_its_client_extends(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let topic = api.create_topic("jobs").await;
    let python = "gl-python/3.11 gapic/2.44.0";
    let clients = [("", "worker", 5), (python, "worker", 5), (python, "", 2), (python, UUID, 2), (python, UUID, 0)];

    let mut workers = Vec::new();
    for (number, (tokens, client_id, limit)) in clients.into_iter().enumerate() {
        let subscription = api.create_subscription_with(&format!("jobs-{number}"), &topic, |_| {}).await;
        workers.push((open_as(&api, &subscription, limit, tokens, client_id).await, subscription));
    }

    api.publish_texts(&topic, &["long"]).await;
    for (stream, subscription) in &mut workers {
        read(&api, subscription, stream).await;
    }

    api.publish_texts(&topic, &["failed"]).await;
    for (stream, _) in &mut workers {
        assert_eq!(stream.message().await.text(), "failed");
        assert_eq!(stream.message().await.text(), "failed");
    }
}

async fn a_message_without_a_receipt_expires_if_the_client_has_read_a_later_one(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = counting_pair(&api).await;
    let mut stream = open(&api, &subscription, 10).await;

    api.publish_texts(&topic, &["running"]).await;
    read(&api, &subscription, &mut stream).await;
    send(&api, &topic, &mut stream, "dropped").await;
    api.publish_texts(&topic, &["later"]).await;
    read(&api, &subscription, &mut stream).await;

    let again = stream.message().await;
    assert_eq!((again.text(), again.delivery_attempt), ("dropped", 2));
}

async fn a_client_is_busy_with_a_message_from_a_stream_that_still_seems_open(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = counting_pair(&api).await;
    api.publish_texts(&topic, &["running", "waiting"]).await;
    let mut broken = open(&fixture.api_of_node(0, &api).await, &subscription, 1).await;
    let running = read(&api, &subscription, &mut broken).await;

    let mut stream = open(&fixture.api_of_node(1, &api).await, &subscription, 1).await;
    assert_eq!(stream.message().await.text(), "waiting");
    assert!(stream.try_message(QUIET).await.is_none());

    // A client that is no longer busy would have read it.
    api.ack(&subscription, [&running]).await;
    drop(broken);
    assert_eq!(stream.message().await.delivery_attempt, 2);
}
