//! A stream acks or nacks everything that it was sent in one request.

use std::time::Duration;

use prost::Message;
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Fixture, Received, Stream, message,
        stream::{acks, deadlines},
        wait::SOON,
    },
    for_durable_backends, for_one_backend,
};

for_durable_backends!(one_request_nacks_or_acks_all_outstanding_messages);
for_one_backend!(a_stream_is_sent_no_more_than_one_request_can_ack, a_request_above_ten_mebibytes_ends_the_stream);

/// Opens a stream whose client accepts the whole backlog.
async fn stream_of_backlog(api: &Api, thousands: usize) -> Stream {
    let (topic, subscription) = api.pair_with(|subscription| subscription.enable_exactly_once_delivery = true).await;
    for _ in 0..thousands {
        api.publish(&topic, vec![message("m"); 1000]).await;
    }

    api.stream_with(&subscription, |request| {
        request.max_outstanding_messages = 1_000_000;
        request.stream_ack_deadline_seconds = 600;
    })
    .await
}

async fn ack_at_once(stream: &mut Stream, received: &[Received]) {
    let ack_ids: Vec<_> = received.iter().map(|received| received.ack_id.as_str()).collect();
    stream.send(acks(&ack_ids));

    let mut confirmed = Vec::new();
    while confirmed.len() < ack_ids.len() {
        let response = stream.response(SOON).await.unwrap().expect("a confirmation");
        assert!(response.encoded_len() < 4 << 20);
        confirmed.extend(response.acknowledge_confirmation.unwrap_or_default().ack_ids);
    }
    assert!(confirmed == ack_ids);
}

async fn one_request_nacks_or_acks_all_outstanding_messages(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let mut stream = stream_of_backlog(&fixture.api().await, 11).await;

    let received = stream.messages(11_000).await;
    let nacks: Vec<_> = received.iter().map(|received| (received.ack_id.as_str(), 0)).collect();
    stream.send(deadlines(&nacks));

    let redelivered = stream.messages(11_000).await;
    ack_at_once(&mut stream, &redelivered).await;
}

async fn a_stream_is_sent_no_more_than_one_request_can_ack(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MAX_INFLIGHT_PER_SUBSCRIPTION", "1000000")]).await;
    let mut stream = stream_of_backlog(&fixture.api().await, 51).await;

    let received = stream.messages(50_000).await;
    assert!(stream.try_message(Duration::from_millis(500)).await.is_none());

    ack_at_once(&mut stream, &received).await;
}

async fn a_request_above_ten_mebibytes_ends_the_stream(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let mut stream = stream_of_backlog(&fixture.api().await, 0).await;

    stream.send(acks(&[&"x".repeat(10 << 20)]));
    assert_eq!(stream.end_code().await, Code::InvalidArgument);
}
