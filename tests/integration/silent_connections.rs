//! A connection that stops working without being closed does not use up the delivery attempts of a message.

use std::{net::SocketAddr, time::Duration};

use landline::api::proto::pubsub::DeadLetterPolicy;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::sleep,
};

use crate::{
    fixture::{Backend, Fixture, Stream, api::channel, stream},
    for_every_backend,
};

for_every_backend!(a_silent_connection_gets_no_messages_until_it_works_again);

/// Longer than five of the stream's ack deadlines, and shorter than the time after which the node closes the connection.
const SILENCE: Duration = Duration::from_secs(55);

/// Relays one connection like a TCP load balancer, but passes nothing on while `is_cut` is true.
async fn relay(node: SocketAddr, mut is_cut: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut node = TcpStream::connect(node).await.unwrap();
        let mut copy = Box::pin(copy_bidirectional(&mut client, &mut node));
        loop {
            let may_copy = !*is_cut.borrow_and_update();
            tokio::select! {
                biased;
                changed = is_cut.changed() => if changed.is_err() { return },
                _ = &mut copy, if may_copy => return,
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

    let (cut, is_cut) = watch::channel(false);
    let mut worker = Stream::open(channel(relay(api.address(), is_cut).await), stream::first(&subscription)).await.unwrap();
    cut.send_replace(true);
    api.publish_texts(&topic, &["job"]).await;
    sleep(SILENCE).await;
    assert!(api.pull_now(&dead_letters, 1).await.is_empty(), "a job that never ran was dead-lettered");

    // The earlier deliveries arrive first, and have expired.
    cut.send_replace(false);
    api.publish_texts(&topic, &["later"]).await;
    while worker.message().await.text() != "later" {}

    api.publish_texts(&idle_topic, &["first"]).await;
    assert_eq!(idle.message().await.text(), "first");
}
