//! A client that stalls, or a function that loops, uses up only its own share of a node. The nodes have the smallest budget.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use landline::api::proto::pubsub::{
    DeadLetterPolicy, JavaScriptUdf, MessageTransform, PushConfig, StreamingPullRequest, Topic,
    message_transform::Transform,
    push_config::{NoWrapper, Wrapper},
};
use prost::Message;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{DATA, connect, frame, frames::call};
use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, api::publish_request, eventually, message, rest, sink::Sink, stream, wait::SOON,
    },
    for_durable_backends, for_one_backend, tests_on,
};

tests_on! {
    #[before_commit(Embedded)]
    [embedded Embedded, redis Redis, redis_cluster RedisCluster, postgres Postgres]
    stalled_readers_delay_only_large_messages_of_their_project_and_cost_no_attempts
}
for_durable_backends!(
    #[before_commit(Embedded)]
    a_push_that_was_read_but_not_answered_holds_little_memory,
    large_dead_letters_pass_through_a_small_budget,
);
for_one_backend!(
    a_stream_that_is_cut_off_still_takes_acks,
    endpoints_that_read_nothing_leave_room_for_a_healthy_one,
    stalled_uploads_leave_room_for_others_and_are_given_up,
    a_looping_or_greedy_transform_delays_no_other,
    a_quick_transform_overtakes_many_that_are_not_yet_known_to_loop
);

const MB: usize = 1_000_000;
const AUTHORITY: &[u8] = b"\x01\x09localhost";

async fn start(backend: Backend) -> Fixture {
    Fixture::start_with(backend, &[("MEMORY_LIMIT_BYTES", "128MiB"), ("ADMIN_ADDRESS", OWN_ADDRESS)]).await
}

async fn admin(fixture: &Fixture, path: &str) -> String {
    String::from_utf8(rest::get(fixture.admins[0].parse().unwrap(), path).await.body.into()).unwrap()
}

/// The sum of the samples that begin with `landline_` and this text.
async fn metric(fixture: &Fixture, start: &str) -> usize {
    let page = admin(fixture, "/metrics").await;
    let samples = page.lines().filter(|line| line.strip_prefix("landline_").is_some_and(|line| line.starts_with(start)));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

/// Sends the start of an HTTP/1 exchange and reads nothing.
async fn post(address: SocketAddr, path: &str, length: usize, body: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let head = format!("POST /v1/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n");
    socket.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    socket
}

async fn round_trip(api: &Api, id: &str, bytes: usize) {
    let topic = api.create_topic(id).await;
    let subscription = api.create_subscription(id, &topic).await;
    api.publish(&topic, [message(vec![1; bytes])]).await;
    assert_eq!(api.take(&subscription).await.message.data.len(), bytes);
}

async fn stalled_readers_delay_only_large_messages_of_their_project_and_cost_no_attempts(backend: Backend) {
    let fixture = start(backend).await;
    let (bad, address) = (fixture.api().await, fixture.nodes[0].address);
    let (topic, dead_letter_topic) = (bad.create_topic("files").await, bad.create_topic("dead").await);
    let mut subscriptions = Vec::new();
    for n in 0..8 {
        let policy = DeadLetterPolicy { dead_letter_topic: dead_letter_topic.clone(), max_delivery_attempts: 5 };
        let id = format!("reader{n}");
        let create =
            bad.create_subscription_with(&id, &topic, |s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600));
        subscriptions.push(create.await);
    }
    bad.publish(&topic, [message(vec![1; 3 * MB])]).await;
    let mut readers = Vec::new();
    for (n, subscription) in subscriptions.iter().enumerate() {
        if n < 2 {
            readers.push(post(address, &format!("{subscription}:pull"), 17, br#"{"maxMessages":1}"#).await);
        } else {
            let (mut socket, first) = (connect(address).await, stream::first(subscription));
            let first = StreamingPullRequest { stream_ack_deadline_seconds: 600, ..first };
            call(&mut socket, 1, "Subscriber/StreamingPull", AUTHORITY, first).await;
            readers.push(socket);
        }
    }
    let owned = |name: &str| format!(r#"memory_{name}_bytes{{pool="deliveries",project_id="{}""#, bad.project);
    eventually("readers to wait", SOON, async || metric(&fixture, &owned("waiting")).await > 0).await;
    assert!(metric(&fixture, &owned("held")).await <= metric(&fixture, r#"memory_capacity_bytes{pool="deliveries""#).await);

    round_trip(&bad, "small", 1000).await;
    for api in fixture.apis().await {
        round_trip(&api, "large", MB).await;
    }
    let path = |n| format!("/api/v1/subscriptions/{}/reader{n}/diagnosis", bad.project);
    let mut findings = String::new();
    eventually("both sides to be diagnosed", SOON, async || {
        for n in 0..subscriptions.len() {
            findings += &admin(&fixture, &path(n)).await;
            if findings.contains("waiting_for_memory") && findings.contains("holding_memory") {
                return true;
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        false
    })
    .await;
    assert!(findings.contains(&format!("Largest holders: {}", bad.subscription("reader"))), "{findings}");
    eventually("an idle deadline", SOON, async || metric(&fixture, r#"stalled_transfers_total{pool="deliveries""#).await > 0)
        .await;

    drop(readers);
    for subscription in &subscriptions {
        assert_eq!(bad.take(subscription).await.delivery_attempt, 1, "{subscription}");
    }
    eventually("all memory to return", SOON, async || metric(&fixture, "memory_used_bytes").await == 0).await;
}

async fn a_stream_that_is_cut_off_still_takes_acks(backend: Backend) {
    let fixture = start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| s.ack_deadline_seconds = 600).await;
    api.publish_texts(&topic, &["in progress"]).await;
    let in_progress = api.pull(&subscription, 1).await;
    api.publish(&topic, [message(vec![1; MB])]).await;
    let mut socket = connect(fixture.nodes[0].address).await;
    let first = StreamingPullRequest { stream_ack_deadline_seconds: 600, ..stream::first(&subscription) };
    call(&mut socket, 1, "Subscriber/StreamingPull", AUTHORITY, first).await;
    eventually("the response", SOON, async || metric(&fixture, "memory_used_bytes").await > 0).await;
    // Returns when the stalled stream's message is released.
    while api.pull_once(&subscription, 1).await.is_empty() {}
    // Longer than a stream that has ended keeps reading.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let ack = stream::acks(&[&in_progress[0].ack_id]).encode_to_vec();
    socket.write_all(&frame(DATA, 0, 1, &[&[0][..], &(ack.len() as u32).to_be_bytes(), &ack].concat())).await.unwrap();
    eventually("the ack", SOON, async || metric(&fixture, "subscription_ack_messages_total").await == 1).await;
}

async fn stalled_uploads_leave_room_for_others_and_are_given_up(backend: Backend) {
    let fixture = start(backend).await;
    let (bad, address) = (fixture.api().await, fixture.nodes[0].address);
    let (topic, subscription) = bad.pair().await;
    bad.publish(&topic, vec![message("m"); 100]).await;
    let received = bad.pull(&subscription, 100).await;

    let mut half_sent = connect(address).await;
    call(&mut half_sent, 1, "Subscriber/StreamingPull", AUTHORITY, stream::first(&subscription)).await;
    let request = stream::acks(&["x".repeat(100_000).as_str()]).encode_to_vec();
    let start = [&[0][..], &(request.len() as u32).to_be_bytes(), &request[..10_000]].concat();
    half_sent.write_all(&frame(DATA, 0, 1, &start)).await.unwrap();
    let held = format!(r#"memory_held_bytes{{pool="requests",project_id="{}",resource="subscriptions/"#, bad.project);
    eventually("the stream's bytes to count", SOON, async || metric(&fixture, &held).await == start.len()).await;
    let mut uploads = Vec::new();
    for _ in 0..12 {
        uploads.push(post(address, &format!("{topic}:publish"), 3 * MB, &vec![b' '; 2 * MB]).await);
    }
    eventually("a rejection", SOON, async || metric(&fixture, r#"memory_denials_total{pool="requests""#).await > 0).await;

    bad.ack(&subscription, &received).await;
    // The turn may be with the rejected uploads. `budget::request::tests` has the bound on the wait, on a paused clock.
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair().await;
        eventually("the neighbour's turn", SOON, async || {
            match api.call(publish_request(&topic, [message(vec![1; 2 * MB])])).await {
                Err(failure) if failure.code == tonic::Code::ResourceExhausted => false,
                published => published.map(|_| true).unwrap(),
            }
        })
        .await;
        assert_eq!(api.take(&subscription).await.message.data.len(), 2 * MB);
    }
    eventually("all memory to return", SOON, async || metric(&fixture, "memory_used_bytes").await == 0).await;
    drop((half_sent, uploads));
}

async fn a_push_that_was_read_but_not_answered_holds_little_memory(backend: Backend) {
    let (listener, hanging) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let (push_endpoint, count) = (format!("http://{}/", listener.local_addr().unwrap()), hanging.clone());
    let respond = move |request: http::Request<Incoming>| {
        let (count, announced) = (count.clone(), request.headers()["content-length"].to_str().unwrap().parse::<usize>().unwrap());
        async move {
            if request.into_body().collect().await?.to_bytes().len() == announced && announced > MB {
                count.fetch_add(1, SeqCst);
                std::future::pending::<()>().await;
            }
            Ok::<_, hyper::Error>(http::Response::new(String::new()))
        }
    };
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service_fn(respond.clone())));
        }
    });
    let fixture = start(backend).await;
    let api = fixture.api().await;
    let push = PushConfig { push_endpoint, ..Default::default() };
    let (topic, _) = api.pair_with(|s| (s.push_config, s.ack_deadline_seconds) = (Some(push), 600)).await;
    api.publish(&topic, vec![message("opens the window"); 40]).await;
    eventually("acks", SOON, async || metric(&fixture, "subscription_ack_messages_total").await == 40).await;
    for _ in 0..20 {
        api.publish(&topic, [message(vec![1; MB])]).await;
    }
    eventually("every request", SOON, async || hanging.load(SeqCst) == 20).await;
    // Only the end of a body can still be in the node's buffers.
    assert!((MB..8 * MB).contains(&metric(&fixture, "memory_used_bytes").await));
    round_trip(&api, "small", 1000).await;
}

async fn endpoints_that_read_nothing_leave_room_for_a_healthy_one(backend: Backend) {
    let fixture = start(backend).await;
    let api = fixture.api().await;
    let (hung, healthy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Sink::start().await);
    let topic = api.create_topic("files").await;
    let endpoints = std::iter::repeat_n(format!("http://{}/", hung.local_addr().unwrap()), 30).chain([healthy.url("/")]);
    for (number, push_endpoint) in endpoints.enumerate() {
        let push = PushConfig { push_endpoint, wrapper: Some(Wrapper::NoWrapper(NoWrapper::default())), ..Default::default() };
        let id = format!("hook{number}");
        api.create_subscription_with(&id, &topic, |s| (s.push_config, s.ack_deadline_seconds) = (Some(push), 600)).await;
    }
    for _ in 0..20 {
        api.publish(&topic, [message(vec![1; MB])]).await;
    }
    // Taking turns with the others would need several minutes.
    eventually("every message", SOON, async || healthy.count() == 20).await;
    #[cfg(target_os = "linux")]
    {
        // Each line has the local address, the remote address, the state, and then the bytes in the send queue.
        let (sockets, port) =
            (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{:04X}", hung.local_addr().unwrap().port()));
        let fields = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let queued =
            fields.filter(|fields| fields[2].ends_with(&port)).map(|fields| usize::from_str_radix(&fields[4][..8], 16).unwrap());
        let most = queued.max().unwrap();
        assert!((1..MB / 4).contains(&most), "{most} bytes in the kernel");
    }
}

async fn large_dead_letters_pass_through_a_small_budget(backend: Backend) {
    let fixture = start(backend).await;
    let api = fixture.api().await;
    let dead_letter_topic = api.create_topic("dead").await;
    let watch = api.create_subscription_with("watch", &dead_letter_topic, |s| s.ack_deadline_seconds = 600).await;
    let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600)).await;
    for _ in 0..8 {
        api.publish(&topic, [message(vec![1; MB])]).await;
    }
    for _ in 0..5 {
        api.nack(&subscription, &api.pull(&subscription, 8).await).await;
    }
    eventually("forwarding", SOON, async || metric(&fixture, "subscription_dead_letter_messages_total").await == 8).await;
    assert!(api.pull(&watch, 8).await.iter().all(|letter| letter.message.data.len() == MB));
}

async fn transformed_topic(api: &Api, id: &str, body: &str) -> String {
    let function = JavaScriptUdf { function_name: "f".into(), code: format!("function f(m) {{ {body} }}") };
    let transform = MessageTransform { transform: Some(Transform::JavascriptUdf(function)), ..Default::default() };
    api.ok(Topic { name: api.topic(id), message_transforms: vec![transform], ..Default::default() }).await.name
}

async fn a_looping_or_greedy_transform_delays_no_other(backend: Backend) {
    let fixture = start(backend).await;
    let (api, address) = (fixture.api().await, fixture.nodes[0].address);
    let looping = transformed_topic(&api, "looping", "while (true) {}").await;
    // It would notice if it were held to the memory of a small worker.
    let body = "try { m.data = 'x'.repeat(40e6).length + '' } catch { m.data = 'failed' } return m";
    let (greedy, trivial) = (transformed_topic(&api, "greedy", body).await, transformed_topic(&api, "trivial", "return m").await);
    let subscription = api.create_subscription("greedy", &greedy).await;
    let mut publishes = JoinSet::new();
    for _ in 0..16 {
        let request = publish_request(&looping, [message("m")]);
        publishes.spawn(async move { rest::call(address, &request).await });
    }
    let waiting = format!(r#"workers_waiting{{pool="transforms",project_id="{}",resource="topics/looping""#, api.project);
    eventually("a queue", SOON, async || metric(&fixture, &waiting).await >= 8).await;
    api.publish_texts(&trivial, &["m"]).await;
    assert!(metric(&fixture, &waiting).await > 1, "the publish waited for the whole queue");
    publishes.abort_all();
    api.publish_texts(&greedy, &["m"]).await;
    assert_eq!(api.take(&subscription).await.text(), "40000000");
}

async fn a_quick_transform_overtakes_many_that_are_not_yet_known_to_loop(backend: Backend) {
    let fixture = start(backend).await;
    let (api, address) = (fixture.api().await, fixture.nodes[0].address);
    let mut requests = Vec::new();
    for number in 0..14 {
        let looping = transformed_topic(&api, &format!("looping-{number}"), "while (true) {}").await;
        requests.push(publish_request(&looping, [message("m")]));
    }
    // Checking its function gives this topic the latest turn, so it queues behind all the others.
    let trivial = transformed_topic(&api, "trivial", "return m").await;
    let mut publishes: JoinSet<_> =
        requests.into_iter().map(|request| async move { rest::call(address, &request).await }).collect();
    let waiting = r#"workers_waiting{pool="transforms""#;
    eventually("a queue", SOON, async || metric(&fixture, waiting).await >= 8).await;
    api.publish_texts(&trivial, &["m"]).await;
    let ahead = std::iter::from_fn(|| publishes.try_join_next()).count();
    assert!(ahead < 7, "the publish waited for {ahead} looping functions");
}
