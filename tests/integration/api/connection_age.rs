//! Old connections are retired without failing a request.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use landline::api::proto::pubsub::GetTopicRequest;
use tokio::{net::TcpStream, sync::mpsc, time::sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, body::Body, transport::Endpoint};

use crate::{
    fixture::{
        Backend, Fixture, Stream,
        api::{modify, unary},
        message,
        message::Build,
        stream::first,
        wait::SOON,
        within,
    },
    for_every_backend, for_one_backend,
};

for_one_backend!(
    an_old_http1_connection_closes_after_its_next_response,
    an_old_http2_connection_closes_after_its_open_requests,
    a_full_node_accepts_the_replacement_of_a_retired_connection,
    the_http2_connections_of_proxies_and_untested_clients_stay_open,
    a_tonic_client_with_an_open_stream_has_no_failed_request,
);

for_every_backend!(a_stream_ends_with_its_connection_unless_its_client_is_busy);

const GO: &str = "grpc-go/1.71.0";
const AGE: [(&str, &str); 1] = [("MAX_CONNECTION_AGE_SECONDS", "1")];
/// Including the jitter.
const BEYOND_AGE: Duration = Duration::from_millis(1200);

async fn connect(address: SocketAddr) -> TokioIo<TcpStream> {
    TokioIo::new(TcpStream::connect(address).await.unwrap())
}

fn create_topic(id: &str, body: Body) -> Request<Body> {
    let request = Request::put(format!("http://localhost:8085/v1/projects/shop/topics/{id}")).header(header::USER_AGENT, GO);
    request.header(header::HOST, "localhost:8085").header(header::CONTENT_TYPE, "application/json").body(body).unwrap()
}

fn no_fields() -> Body {
    Body::new(Full::new(Bytes::from("{}")))
}

async fn an_old_http1_connection_closes_after_its_next_response(backend: Backend) {
    let fixture = Fixture::start_with(backend, &AGE).await;
    let (mut sender, connection) = http1::handshake(connect(fixture.nodes[0].address).await).await.unwrap();
    let connection = tokio::spawn(connection);
    sender.send_request(create_topic("first", no_fields())).await.unwrap().collect().await.unwrap();

    sleep(BEYOND_AGE).await;
    sender.ready().await.unwrap();
    let response = sender.send_request(create_topic("second", no_fields())).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.headers()[header::CONNECTION], "close");

    response.collect().await.unwrap();
    within(SOON, "the end of the connection", connection).await.unwrap().unwrap();
}

async fn an_old_http2_connection_closes_after_its_open_requests(backend: Backend) {
    let fixture = Fixture::start_with(backend, &AGE).await;
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), connect(fixture.nodes[0].address).await).await.unwrap();
    let connection = tokio::spawn(connection);

    let (upload, chunks) = mpsc::unbounded_channel::<std::io::Result<Bytes>>();
    let body = axum::body::Body::from_stream(UnboundedReceiverStream::new(chunks));
    let unfinished = sender.send_request(create_topic("unfinished", Body::new(body)));
    assert_eq!(sender.send_request(create_topic("first", no_fields())).await.unwrap().status(), StatusCode::OK);

    sleep(BEYOND_AGE).await;
    assert_eq!(sender.send_request(create_topic("second", no_fields())).await.unwrap().status(), StatusCode::OK);

    upload.send(Ok("{}".into())).unwrap();
    drop(upload);
    assert_eq!(unfinished.await.unwrap().status(), StatusCode::OK);
    within(SOON, "the end of the connection", connection).await.unwrap().unwrap();
}

async fn a_full_node_accepts_the_replacement_of_a_retired_connection(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[AGE[0], ("MAX_CONNECTIONS", "1")]).await;
    // Returns a connection that has been used after its maximum age, and that an unfinished request keeps open.
    let grow_old = async || {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), connect(fixture.nodes[0].address).await).await?;
        tokio::spawn(connection);
        let endless = axum::body::Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        tokio::spawn(sender.send_request(create_topic("unfinished", Body::new(endless))));
        sender.send_request(create_topic("first", no_fields())).await?;

        sleep(BEYOND_AGE).await;
        sender.send_request(create_topic("second", no_fields())).await?;
        hyper::Result::Ok(sender)
    };

    let _retired = grow_old().await.unwrap();
    let mut replacement = grow_old().await.unwrap();

    // Only one connection may be retired, so the replacement stays in service and the node is full.
    grow_old().await.unwrap_err();
    assert_eq!(replacement.send_request(create_topic("third", no_fields())).await.unwrap().status(), StatusCode::OK);
}

async fn the_http2_connections_of_proxies_and_untested_clients_stay_open(backend: Backend) {
    let fixture = Fixture::start_with(backend, &AGE).await;
    let headers = [
        ("x-forwarded-for", "192.0.2.1"),
        ("x-forwarded-proto", "https"),
        ("via", "2 proxy"),
        ("user-agent", "grpc-node-js/1.14.0"),
        ("user-agent", "grpc-python-grpclib/0.4.8 (linux; cpython/3.11)"),
        ("user-agent", "Java-http-client/17.0.15"),
        ("user-agent", "python-httpx/0.28.1"),
        ("user-agent", ""),
    ];

    let stays_open = async |(number, (name, value)): (usize, (&'static str, &'static str))| {
        let socket = connect(fixture.nodes[0].address).await;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);

        for id in ["first", "second", "third"] {
            let mut request = create_topic(&format!("{id}-{number}"), no_fields());
            request.headers_mut().insert(name, value.parse().unwrap());
            assert_eq!(sender.send_request(request).await.expect(value).status(), StatusCode::OK);
            sleep(BEYOND_AGE).await;
        }
    };
    futures::future::join_all(headers.into_iter().enumerate().map(stays_open)).await;
}

async fn a_stream_ends_with_its_connection_unless_its_client_is_busy(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MAX_CONNECTION_AGE_SECONDS", "4")]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|subscription| {
            subscription.enable_message_ordering = true;
            subscription.enable_exactly_once_delivery = true;
        })
        .await;
    api.publish(&topic, [message("before").key("k")]).await;

    let endpoint = Endpoint::from_shared(format!("http://{}", fixture.nodes[0].address)).unwrap();
    let channel = endpoint.user_agent(GO).unwrap().connect_lazy();
    let mut opening = first(&subscription);
    opening.stream_ack_deadline_seconds = 600;
    let mut stream = Stream::open(channel.clone(), opening).await.unwrap();
    let held = stream.message().await;

    sleep(4 * BEYOND_AGE).await;
    unary(channel.clone(), modify(&subscription, [&held], 600), None).await.unwrap();
    assert!(stream.try_message(BEYOND_AGE).await.is_none());

    fixture.api_of_node(0, &api).await.ack(&subscription, [&held]).await;
    sleep(BEYOND_AGE).await;
    unary(channel, GetTopicRequest { topic: topic.clone() }, None).await.unwrap();
    assert_eq!(stream.end_code().await, Code::Unavailable);

    let mut reopened = api.stream(&subscription).await;
    api.publish(&topic, [message("after").key("k")]).await;
    assert_eq!(reopened.message().await.text(), "after");
}

async fn a_tonic_client_with_an_open_stream_has_no_failed_request(backend: Backend) {
    let fixture = Fixture::start_with(backend, &AGE).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let mut stream = api.stream(&subscription).await;

    sleep(BEYOND_AGE).await;
    for _ in 0..3 {
        api.publish_texts(&topic, &["m"]).await;
        api.ack(&subscription, [&stream.message().await]).await;
    }
}
