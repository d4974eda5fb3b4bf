//! Ordering keys when a nack cannot be written.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use landline::api::proto::pubsub::{
    PubsubMessage, PushConfig,
    push_config::{NoWrapper, Wrapper},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
};

use crate::{
    fixture::{Backend, Fixture, message, wait::SOON, within},
    tests_on,
};

tests_on! { [redis Redis, postgres Postgres] a_push_that_fails_during_an_outage_is_repeated_before_its_successors }

/// A payload, and where to send the status of its response.
type Push = (String, oneshot::Sender<u16>);

async fn endpoint() -> (String, mpsc::UnboundedReceiver<Push>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (arrivals, arrived) = mpsc::unbounded_channel();
    let respond = move |request: http::Request<Incoming>| {
        let arrivals = arrivals.clone();
        async move {
            let payload = request.into_body().collect().await.unwrap().to_bytes();
            let (decision, status) = oneshot::channel();
            let _ = arrivals.send((String::from_utf8_lossy(&payload).into_owned(), decision));
            http::Response::builder().status(status.await.unwrap_or(500)).body(String::new())
        }
    };
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service_fn(respond.clone())));
        }
    });
    (url, arrived)
}

async fn a_push_that_fails_during_an_outage_is_repeated_before_its_successors(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (push_endpoint, mut arrived) = endpoint().await;
    let push = PushConfig { push_endpoint, wrapper: Some(Wrapper::NoWrapper(NoWrapper::default())), ..Default::default() };
    let ordered = api.pair_with(|s| {
        s.push_config = Some(push);
        s.enable_message_ordering = true;
        s.ack_deadline_seconds = 600;
    });
    let (topic, _) = ordered.await;
    api.publish(&topic, ["1", "2", "3"].map(|text| PubsubMessage { ordering_key: "key".into(), ..message(text) })).await;
    let (_, first) = within(SOON, "the first push", arrived.recv()).await.unwrap();

    fixture.redis.iter_mut().for_each(|redis| redis.kill());
    fixture.postgres.iter_mut().for_each(|postgres| postgres.kill());
    first.send(500).unwrap();
    // Longer than an engine retries a call by itself.
    tokio::time::sleep(Duration::from_secs(3)).await;
    fixture.redis.iter_mut().for_each(|redis| redis.restart());
    fixture.postgres.iter_mut().for_each(|postgres| postgres.restart());

    for expected in ["1", "2", "3"] {
        let (payload, status) = within(SOON, "the next push", arrived.recv()).await.unwrap();
        assert_eq!(payload, expected);
        status.send(200).unwrap();
    }
}
