//! The last response of a connection arrives whole, although its client keeps writing. A client that does not read delays no shutdown.

use std::time::Duration;

use landline::api::proto::pubsub::StreamingPullRequest;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::sleep,
};
use tonic::transport::Endpoint;

use crate::{
    fixture::{Backend, Fixture, Stream, stream, wait::SOON, within},
    for_one_backend,
};

for_one_backend!(
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    late_bytes_do_not_cut_off_the_last_response
);
for_one_backend!(
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    a_shutdown_waits_for_a_slow_reader
);
for_one_backend!(clients_that_never_close_do_not_delay_a_shutdown, clients_that_do_not_read_do_not_delay_a_shutdown);

/// More than the client's kernel accepts, and less than the node's does, so the node finishes writing at once.
const MESSAGE_BYTES: usize = 30_000;
/// Longer than a draining node waits for a silent client that has received everything.
const SILENCE: Duration = Duration::from_secs(2);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HEADERS: u8 = 1;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const PULL_BODY: &str = r#"{"maxMessages":1}"#;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// A Pull over HTTP/2, and a GOAWAY that makes it the last request.
fn http2_pull(subscription: &str) -> Vec<u8> {
    let literal = |index: u8, value: &str| [&[index, value.len() as u8], value.as_bytes()].concat();
    let head = [vec![0x83, 0x86], literal(4, &format!("/v1/{subscription}:pull")), literal(1, "localhost:8085")].concat();
    [PREFACE, &frame(HEADERS, 4, 1, &head), &frame(0, 1, 1, PULL_BODY.as_bytes()), &frame(GOAWAY, 0, 0, &[0; 8])].concat()
}

fn http1_pull(subscription: &str) -> Vec<u8> {
    let head = format!("POST /v1/{subscription}:pull HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    format!("{head}content-length: {}\r\n\r\n{PULL_BODY}", PULL_BODY.len()).into_bytes()
}

/// Sends a request from a socket with a small receive buffer, and waits for the start of the response.
async fn send(fixture: &Fixture, request: &[u8], start: &[u8]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(fixture.nodes[0].address).await.unwrap();
    stream.write_all(request).await.unwrap();

    let mut received = Vec::new();
    while !received.ends_with(start) {
        received.push(within(SOON, "the response", stream.read_u8()).await.unwrap());
    }
    stream
}

async fn late_bytes_do_not_cut_off_the_last_response(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;

    for drains in [false, true] {
        let mut streams = Vec::new();
        for request in [http1_pull(&subscription), http2_pull(&subscription)] {
            api.publish_texts(&topic, &[&"x".repeat(MESSAGE_BYTES)]).await;
            streams.push(send(&fixture, &request, b"receivedMessages").await);
        }
        if drains {
            fixture.nodes[0].terminate();
        }
        sleep(SILENCE).await;

        for mut stream in streams {
            stream.write_all(&frame(PING, 0, 0, &[0; 8])).await.unwrap();
            let mut rest = Vec::new();
            within(SOON, "the end of the response", stream.read_to_end(&mut rest)).await.unwrap();
            assert!(rest.len() > MESSAGE_BYTES * 4 / 3, "{} bytes", rest.len());
        }
    }
}

async fn clients_that_never_close_do_not_delay_a_shutdown(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["m"]).await;

    let _idle = send(&fixture, b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n", b"\r\n\r\n").await;
    let _finished = send(&fixture, &http2_pull(&subscription), b"receivedMessages").await;

    // Waiting for either would exceed the default DRAIN_SECONDS.
    fixture.nodes[0].terminate();
    assert!(fixture.nodes[0].wait(SOON).unwrap().success());
    assert!(!fixture.nodes[0].log_tail().contains("the drain timed out"));
}

async fn clients_that_do_not_read_do_not_delay_a_shutdown(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("DRAIN_SECONDS", "600")]).await;
    let api = fixture.api().await;
    let large = "x".repeat(500_000);

    // The node waits for the first of these to drop its unread messages.
    let mut streams = Vec::new();
    for (name, agent) in [("node-js", "grpc-node-js/1.14.0"), ("unknown", "worker/1")] {
        let topic = api.create_topic(name).await;
        let subscription = api.create_subscription(name, &topic).await;
        let endpoint = Endpoint::from_shared(format!("http://{}", api.address())).unwrap().user_agent(agent).unwrap();
        let request = StreamingPullRequest {
            client_id: "00000000-0000-4000-8000-000000000000".into(),
            protocol_version: 1,
            stream_ack_deadline_seconds: 600,
            ..stream::first(&subscription)
        };
        let mut stream = Stream::open(endpoint.initial_stream_window_size(65_535).connect_lazy(), request).await.unwrap();

        api.publish_texts(&topic, &["unconfirmed"]).await;
        stream.message().await;
        api.publish_texts(&topic, &[&large]).await;
        streams.push(stream);
    }

    let (topic, subscription) = api.pair().await;
    let mut pulls = Vec::new();
    for request in [http1_pull(&subscription), http2_pull(&subscription)] {
        api.publish_texts(&topic, &[&large]).await;
        pulls.push(send(&fixture, &request, b"receivedMessages").await);
    }

    fixture.nodes[0].terminate();
    let status = tokio::task::block_in_place(|| fixture.nodes[0].wait(SOON));
    assert!(status.expect("the end of the process").success());
}

async fn a_shutdown_waits_for_a_slow_reader(backend: Backend) {
    // Reading takes about ten seconds.
    const LARGE_BYTES: usize = 600_000;
    const STEP_BYTES: u32 = 16_000;
    const STEP: Duration = Duration::from_millis(200);

    let fixture = Fixture::start_with(backend, &[("DRAIN_SECONDS", "600")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let mut pulls = Vec::new();
    for request in [http1_pull(&subscription), http2_pull(&subscription)] {
        api.publish_texts(&topic, &[&"x".repeat(LARGE_BYTES)]).await;
        pulls.push(send(&fixture, &request, b"receivedMessages").await);
    }
    fixture.nodes[0].terminate();

    let updates = [0, 1].map(|stream| frame(WINDOW_UPDATE, 0, stream, &STEP_BYTES.to_be_bytes())).concat();
    let read_slowly = async |mut stream: TcpStream| {
        let mut step = vec![0; STEP_BYTES as usize];
        for _ in 0..LARGE_BYTES * 4 / 3 / step.len() {
            stream.write_all(&updates).await.unwrap();
            within(SOON, "the next part of the response", stream.read_exact(&mut step)).await.unwrap();
            sleep(STEP).await;
        }
    };
    futures::future::join_all(pulls.into_iter().map(&read_slowly)).await;
}
