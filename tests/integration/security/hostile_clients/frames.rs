//! Behavior that only a client that reads and writes HTTP/2 frames itself can observe.

use landline::api::proto::pubsub::GetTopicRequest;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{DATA, END_HEADERS, HEADERS, RESET, connect, frame};
use crate::{
    fixture::{Backend, Fixture, api::publish_request, message, stream, wait::SOON, within},
    for_every_backend, for_one_backend,
};

for_one_backend!(an_authority_may_list_several_addresses);
for_every_backend!(
    #[before_commit(Embedded)]
    the_publish_response_precedes_the_delivery
);

const END_STREAM: u8 = 1;

/// `authority` is an encoded header field.
pub(super) async fn call(socket: &mut TcpStream, id: u32, method: &str, authority: &[u8], request: impl Message) {
    let path = format!("/google.pubsub.v1.{method}");
    let head = [&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes(), authority, b"\x0f\x10\x10application/grpc"].concat();
    let body = [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat();
    let flags = if method.ends_with("StreamingPull") { 0 } else { END_STREAM };
    socket.write_all(&[frame(HEADERS, END_HEADERS, id, &head), frame(DATA, flags, id, &body)].concat()).await.unwrap();
}

/// Whether the next frame ends a call, and whether it contains `text`.
async fn next(socket: &mut TcpStream, text: &str) -> (bool, bool) {
    let mut header = [0; 9];
    within(SOON, "a frame", socket.read_exact(&mut header)).await.unwrap();
    let [a, b, c, kind, flags, ..] = header;
    assert_ne!(kind, RESET);
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    socket.read_exact(&mut payload).await.unwrap();
    (kind == HEADERS && flags & END_STREAM != 0, kind == DATA && String::from_utf8_lossy(&payload).contains(text))
}

async fn an_authority_may_list_several_addresses(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let topic = fixture.api().await.create_topic("orders").await;
    let mut socket = connect(fixture.nodes[0].address).await;
    // As gRPC's C core sends it: a literal, then its index in the dynamic table, and the literal again after an eviction.
    let literal: &[u8] = b"\x40\x0a:authority\x1d127.0.0.1:8085,127.0.0.2:8085";
    for (id, authority) in [(1, literal), (3, b"\xbe"), (5, literal)] {
        call(&mut socket, id, "Publisher/GetTopic", authority, GetTopicRequest { topic: topic.clone() }).await;
        while !next(&mut socket, &topic).await.1 {}
    }
}

async fn the_publish_response_precedes_the_delivery(backend: Backend) {
    const AUTHORITY: &[u8] = b"\x01\x09localhost";
    let fixture = Fixture::start(backend).await;
    let (topic, subscription) = fixture.api().await.pair().await;
    let mut socket = connect(fixture.nodes[0].address).await;
    call(&mut socket, 1, "Subscriber/StreamingPull", AUTHORITY, stream::first(&subscription)).await;
    let mut in_order = 0;
    for round in 1..=40 {
        let text = format!("round {round}.");
        call(&mut socket, 2 * round + 1, "Publisher/Publish", AUTHORITY, publish_request(&topic, [message(&text)])).await;
        let (mut confirmed, mut delivered) = (false, false);
        while !(confirmed && delivered) {
            let (ends, delivers) = next(&mut socket, &text).await;
            in_order += usize::from(delivers && confirmed);
            (confirmed, delivered) = (confirmed || ends, delivered || delivers);
        }
    }
    // The order is not guaranteed: a stream waits only briefly, and a busy machine can delay a response for longer.
    assert!(in_order > 20, "{in_order} of 40");
}
