//! A stream that replaces a closed one of the same client starts with the messages that the client has read and still holds.

use std::{net::SocketAddr, time::Duration};

use landline::api::proto::pubsub::StreamingPullRequest;
use rustix::process::Signal;
use tonic::{
    Code,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

use crate::{
    fixture::{Api, Backend, Fixture, Received, Stream, stream, wait::SOON},
    for_durable_backends, for_every_backend, for_one_backend, for_two_nodes,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_busy_worker_gets_no_second_job_on_its_next_streams,
    an_idle_stream_keeps_its_allowance_beside_an_open_or_reopened_one,
    messages_without_a_receipt_do_not_follow_their_client,
    each_of_a_clients_streams_has_its_own_allowance,
    node_js_is_recognized_only_by_a_connection_of_its_own,
    node_js_is_recognized_by_a_forwarded_address_after_the_node_closes_its_stream,
);
for_one_backend!(
    a_stream_that_the_node_closes_passes_on_its_bytes,
    other_clients_and_those_without_an_id_start_at_zero,
    inherited_messages_stop_counting_at_their_deadline,
);
for_two_nodes!(
    a_stream_is_replaced_on_another_node_after_a_drain_or_a_crash,
    a_stream_counts_as_closed_if_its_node_does_not_reply,
);
for_durable_backends!(
    #[before_commit(Embedded, Postgres)]
    a_stream_is_replaced_after_a_restart
);

const CLIENT: &str = "worker";

/// A stream that takes one job at a time.
pub async fn worker(api: &Api, subscription: &str, client_id: &str) -> Stream {
    Stream::open(api.channel(), one_job(subscription, client_id)).await.unwrap()
}

pub fn one_job(subscription: &str, client_id: &str) -> StreamingPullRequest {
    StreamingPullRequest {
        client_id: client_id.to_owned(),
        max_outstanding_messages: 1,
        stream_ack_deadline_seconds: 600,
        protocol_version: 1,
        ..stream::first(subscription)
    }
}

/// Fails unless the stream has no allowance, while the subscription has a job for it.
pub async fn assert_full(stream: &mut Stream) {
    // The stream may answer the first ping before it has tried to lease.
    for _ in 0..2 {
        stream.send(Default::default());
        let response = stream.response(SOON).await.unwrap().unwrap();
        assert_eq!(response.received_messages.len(), 0, "a busy worker got another job");
    }
}

/// A subscription with jobs, and the first of them, whose stream is still open.
async fn start_job(api: &Api) -> (String, Stream, Received) {
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["1", "2", "3", "4", "5"]).await;

    let mut stream = worker(api, &subscription, CLIENT).await;
    let job = read(api, &subscription, &mut stream).await;
    (subscription, stream, job)
}

/// Receives a message and sends its receipt, as Google's libraries do.
pub async fn read(api: &Api, subscription: &str, stream: &mut Stream) -> Received {
    let job = stream.message().await;
    api.extend(subscription, [&job], 600).await;
    job
}

async fn a_busy_worker_gets_no_second_job_on_its_next_streams(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let [api, rest] = fixture.apis().await;
    let (subscription, mut stream, job) = start_job(&api).await;

    for node in [1, 1, 0] {
        let api = fixture.api_of_node(node % fixture.nodes.len(), &api).await;
        drop(stream);
        stream = worker(&api, &subscription, CLIENT).await;
        assert_full(&mut stream).await;
    }

    let mut idle = worker(&api, &subscription, "idle").await;
    assert_eq!(idle.message().await.text(), "2");

    rest.ack(&subscription, [&job]).await;
    assert_eq!(stream.message().await.text(), "3");
    assert_full(&mut stream).await;
}

async fn messages_without_a_receipt_do_not_follow_their_client(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["1", "2", "3"]).await;

    for (node, job) in [(0, "1"), (1, "2"), (0, "3")] {
        let api = fixture.api_of_node(node % fixture.nodes.len(), &api).await;
        let mut stream = worker(&api, &subscription, CLIENT).await;
        assert_eq!(stream.message().await.text(), job);
        assert_full(&mut stream).await;
    }
}

async fn an_idle_stream_keeps_its_allowance_beside_an_open_or_reopened_one(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let other = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["1"]).await;
    let mut busy = worker(&api, &subscription, CLIENT).await;
    read(&api, &subscription, &mut busy).await;

    let mut idle = worker(&other, &subscription, CLIENT).await;
    assert!(idle.try_message(Duration::from_secs(9)).await.is_none());
    drop(busy);
    let mut reopened = worker(&api, &subscription, CLIENT).await;
    assert!(idle.try_message(Duration::from_secs(9)).await.is_none());

    api.publish_texts(&topic, &["2", "3"]).await;
    assert_eq!(idle.message().await.text(), "2");
    assert_full(&mut reopened).await;
}

async fn each_of_a_clients_streams_has_its_own_allowance(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (subscription, first, first_job) = start_job(&api).await;
    let other = fixture.api_of_node(fixture.nodes.len() - 1, &api).await;
    let mut second = worker(&other, &subscription, CLIENT).await;
    let second_job = read(&api, &subscription, &mut second).await;

    drop(first);
    let mut third = worker(&other, &subscription, CLIENT).await;
    assert_full(&mut third).await;
    api.ack(&subscription, [&first_job]).await;
    let third_job = read(&api, &subscription, &mut third).await;
    assert_full(&mut second).await;

    drop((second, third));
    let mut replacements = [worker(&api, &subscription, CLIENT).await, worker(&other, &subscription, CLIENT).await];
    for stream in &mut replacements {
        assert_full(stream).await;
    }
    api.ack(&subscription, [&second_job, &third_job]).await;
    for stream in &mut replacements {
        stream.message().await;
    }
}

async fn a_stream_that_the_node_closes_passes_on_its_bytes(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("STREAM_CLOSE_SECONDS", "5")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|subscription| subscription.enable_exactly_once_delivery = true).await;
    api.publish_texts(&topic, &[&"x".repeat(1000), "next"]).await;
    let open = async || {
        api.stream_with(&subscription, |request| {
            request.client_id = CLIENT.into();
            request.max_outstanding_bytes = 500;
            request.stream_ack_deadline_seconds = 600;
        })
        .await
    };

    let mut first = open().await;
    let job = read(&api, &subscription, &mut first).await;
    assert_eq!(first.end_code().await, Code::Unavailable);

    let mut second = open().await;
    let end = second.response(SOON).await.unwrap_err();
    assert_eq!(end.map(|failure| failure.code), Some(Code::Unavailable));

    api.ack(&subscription, [&job]).await;
    assert_eq!(open().await.message().await.text(), "next");
}

async fn other_clients_and_those_without_an_id_start_at_zero(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (subscription, stream, _) = start_job(&api).await;
    drop(stream);

    for (client_id, job) in [("restarted", "2"), ("", "3"), ("", "4")] {
        let mut stream = worker(&api, &subscription, client_id).await;
        assert_eq!(stream.message().await.text(), job);
        assert_full(&mut stream).await;
    }
}

/// A Node.js process, which has a new `client_id` on each stream.
#[derive(Clone)]
pub struct NodeJs {
    channel: Channel,
    headers: MetadataMap,
}

impl NodeJs {
    pub fn connect(address: SocketAddr, headers: &[(&'static str, &str)]) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap().user_agent("grpc-node-js/1.14.0").unwrap();
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        Self { channel: endpoint.connect_lazy(), headers: MetadataMap::from_headers(headers.collect()) }
    }

    pub async fn open(&self, subscription: &str) -> Stream {
        let request = one_job(subscription, &rand::random::<u64>().to_string());
        Stream::open_with(self.channel.clone(), request, self.headers.clone()).await.unwrap()
    }

    /// Returns a stream from which the process has read this job.
    pub async fn take(&self, api: &Api, subscription: &str, job: &str) -> Stream {
        let mut stream = self.open(subscription).await;
        assert_eq!(read(api, subscription, &mut stream).await.text(), job);
        assert_full(&mut stream).await;
        stream
    }
}

async fn node_js_is_recognized_only_by_a_connection_of_its_own(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (subscription, _other, _) = start_job(&api).await;
    let address = fixture.nodes[0].address;

    let process = NodeJs::connect(address, &[]);
    drop(process.take(&api, &subscription, "2").await);
    assert_full(&mut process.open(&subscription).await).await;

    let restarted = NodeJs::connect(address, &[]);
    restarted.take(&api, &subscription, "3").await;

    let proxy = NodeJs::connect(address, &[("x-forwarded-for", "192.0.2.1")]);
    for job in ["4", "5"] {
        proxy.take(&api, &subscription, job).await;
    }
}

async fn node_js_is_recognized_by_a_forwarded_address_after_the_node_closes_its_stream(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (subscription, _other, _) = start_job(&api).await;
    let behind_proxy = |client, close_seconds| {
        NodeJs::connect(
            fixture.nodes[0].address,
            &[("x-forwarded-for", client), ("x-landline-stream-close-seconds", close_seconds)],
        )
    };

    let mut closed = behind_proxy("192.0.2.1", "5").open(&subscription).await;
    let job = read(&api, &subscription, &mut closed).await;
    assert_eq!(closed.end_code().await, Code::Unavailable);

    let mut stranger = behind_proxy("192.0.2.2", "600").open(&subscription).await;
    let mut reopened = behind_proxy("192.0.2.1", "600").open(&subscription).await;
    assert_eq!(stranger.message().await.text(), "3");
    assert_full(&mut reopened).await;

    api.ack(&subscription, [&job]).await;
    assert_eq!(reopened.message().await.text(), "4");
}

async fn inherited_messages_stop_counting_at_their_deadline(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MIN_ACK_EXTENSION_SECONDS", "1")]).await;
    let api = fixture.api().await;
    let (subscription, stream, job) = start_job(&api).await;
    assert_full(&mut { stream }).await;

    let mut stream = worker(&api, &subscription, CLIENT).await;
    assert_full(&mut stream).await;
    api.extend(&subscription, [&job], 1).await;
    stream.message().await;
}

async fn a_stream_is_replaced_on_another_node_after_a_drain_or_a_crash(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (first, second) = (fixture.api_of_node(0, &api).await, fixture.api_of_node(1, &api).await);
    let (subscription, mut stream, job) = start_job(&first).await;

    fixture.nodes[0].terminate();
    assert_eq!(stream.end_code().await, Code::Unavailable);
    let mut stream = worker(&second, &subscription, CLIENT).await;
    assert_full(&mut stream).await;

    fixture.nodes[0].wait(SOON).unwrap();
    fixture.nodes[0].restart();
    fixture.nodes[1].kill();
    let first = fixture.api_of_node(0, &api).await;
    let mut stream = worker(&first, &subscription, CLIENT).await;
    assert_full(&mut stream).await;

    first.ack(&subscription, [&job]).await;
    assert_eq!(stream.message().await.text(), "2");
}

async fn a_stream_counts_as_closed_if_its_node_does_not_reply(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (first, second) = (fixture.api_of_node(0, &api).await, fixture.api_of_node(1, &api).await);
    let (subscription, _open, job) = start_job(&first).await;

    // The node's heartbeat is still valid, so it is asked.
    fixture.nodes[0].signal(Signal::STOP);
    let mut stream = worker(&second, &subscription, CLIENT).await;
    assert_full(&mut stream).await;

    second.ack(&subscription, [&job]).await;
    assert_eq!(stream.message().await.text(), "2");
}

async fn a_stream_is_replaced_after_a_restart(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (subscription, stream, job) = start_job(&api).await;
    drop(stream);
    let mut stream = worker(&api, &subscription, CLIENT).await;
    assert_full(&mut stream).await;
    api.extend(&subscription, [&job], 600).await;

    fixture.crash_and_restart();
    let api = fixture.api_of_node(0, &api).await;
    let mut stream = worker(&api, &subscription, CLIENT).await;
    assert_full(&mut stream).await;

    api.ack(&subscription, [&job]).await;
    assert_eq!(stream.message().await.text(), "2");
}
