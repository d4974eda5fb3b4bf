//! Connections that stop carrying data without being closed.

use std::{net::SocketAddr, time::Duration};

use landline::api::proto::pubsub::{DeadLetterPolicy, StreamingPullRequest};
use tokio::{
    io::copy,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::sleep,
};
use tonic::metadata::MetadataMap;

use crate::{
    fixture::{Backend, Fixture, Stream, api::channel, stream},
    for_every_backend, for_one_backend,
};

for_every_backend!(a_silent_connection_gets_no_messages_until_it_works_again);
for_one_backend!(a_proxy_may_stop_reading_for_a_busy_client);

/// Longer than five of the stream's ack deadlines, and shorter than the time after which the node closes the connection.
const SILENCE: Duration = Duration::from_secs(55);

#[derive(Clone, Copy, PartialEq)]
enum Passing {
    Everything,
    Requests,
    Nothing,
}

/// Relays one connection like a TCP load balancer. It does not read what it may not pass on.
async fn relay(node: SocketAddr, mut passing: watch::Receiver<Passing>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    tokio::spawn(async move {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
        let mut requests = Box::pin(copy(&mut from_client, &mut to_node));
        let mut responses = Box::pin(copy(&mut from_node, &mut to_client));

        loop {
            let now = *passing.borrow_and_update();
            tokio::select! {
                biased;
                changed = passing.changed() => if changed.is_err() { return },
                _ = &mut requests, if now != Passing::Nothing => return,
                _ = &mut responses, if now == Passing::Everything => return,
            }
        }
    });
    address
}

async fn a_silent_connection_gets_no_messages_until_it_works_again(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead_letter_topic = api.create_topic("dead").await;
    let dead_letters = api.create_subscription("dead-letters", &dead_letter_topic).await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|subscription| subscription.dead_letter_policy = Some(policy)).await;

    // This client sends nothing either, but responds to the node's pings.
    let idle_topic = api.create_topic("quiet").await;
    let idle_subscription = api.create_subscription("idle", &idle_topic).await;
    let mut idle = Stream::open(channel(api.address()), stream::first(&idle_subscription)).await.unwrap();

    let (passing, changes) = watch::channel(Passing::Everything);
    let mut worker = Stream::open(channel(relay(api.address(), changes).await), stream::first(&subscription)).await.unwrap();
    passing.send_replace(Passing::Nothing);
    api.publish_texts(&topic, &["job"]).await;
    sleep(SILENCE).await;
    assert!(api.pull_now(&dead_letters, 1).await.is_empty(), "a job that never ran was dead-lettered");

    // The earlier deliveries arrive first, and have expired.
    passing.send_replace(Passing::Everything);
    api.publish_texts(&topic, &["later"]).await;
    while worker.message().await.text() != "later" {}

    api.publish_texts(&idle_topic, &["first"]).await;
    assert_eq!(idle.message().await.text(), "first");
}

async fn a_proxy_may_stop_reading_for_a_busy_client(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let other_topic = api.create_topic("quiet").await;
    let other_subscription = api.create_subscription("idle", &other_topic).await;

    let (passing, changes) = watch::channel(Passing::Everything);
    let proxy = channel(relay(api.address(), changes).await);
    let mut headers = MetadataMap::new();
    headers.insert("x-forwarded-for", "192.0.2.1".parse().unwrap());
    let request = StreamingPullRequest { stream_ack_deadline_seconds: 600, ..stream::first(&subscription) };
    let _busy = Stream::open_with(proxy.clone(), request, headers.clone()).await.unwrap();
    let mut other = Stream::open_with(proxy, stream::first(&other_subscription), headers).await.unwrap();
    other.keep_alive();

    // More than the sockets' buffers hold.
    passing.send_replace(Passing::Requests);
    let job = "x".repeat(100_000);
    api.publish_texts(&topic, &[job.as_str(); 20]).await;
    sleep(SILENCE).await;

    passing.send_replace(Passing::Everything);
    api.publish_texts(&other_topic, &["later"]).await;
    assert_eq!(other.message().await.text(), "later");
}
