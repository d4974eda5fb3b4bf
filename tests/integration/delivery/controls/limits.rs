//! The limits on outstanding messages and on push requests hold for all nodes together.

use std::time::Instant;

use landline::api::proto::pubsub::{SeekRequest, seek_request::Target};
use tokio::{net::TcpListener, time::timeout};

use super::*;
use crate::fixture::{
    timestamp,
    wait::{SOON, assert_not_before, within},
};

crate::for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    outstanding_messages_are_capped
);
crate::for_every_backend!(a_seek_does_not_raise_push_concurrency, push_requests_and_their_retries_are_paced);
crate::for_one_backend!(capped_push_resumes_after_a_crash_before_the_ack_deadline);

async fn outstanding_messages_are_capped(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| label(s, &[("landline-max-outstanding", "3")])).await;
        api.publish(&topic, (0..10).map(|number| message(number.to_string()))).await;
        let mut held = api.pull(&subscription, 2).await;
        held.extend(api.pull_once(&subscription, 100).await);
        assert_eq!(held.len(), 3);
        assert_nothing_is_delivered(&api, &subscription).await;
        let mut stream = api.stream_with(&subscription, |request| request.stream_ack_deadline_seconds = 600).await;
        assert!(stream.try_message(QUIET).await.is_none());

        api.ack(&subscription, &held[..1]).await;
        stream.message().await;
        set_labels(&api, &subscription, &[("landline-max-outstanding", "5")]).await;
        stream.messages(2).await;
        assert!(stream.try_message(QUIET).await.is_none());
        assert_nothing_is_delivered(&api, &subscription).await;

        set_labels(&api, &subscription, &[]).await;
        stream.messages(4).await;
    }
}

async fn a_seek_does_not_raise_push_concurrency(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    // It never responds, so each request has a connection of its own.
    let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let push_endpoint = format!("http://{}/", endpoint.local_addr().unwrap());
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[("landline-max-outstanding", "2")]);
            s.push_config = Some(PushConfig { push_endpoint: push_endpoint.clone(), ..Default::default() });
        })
        .await;
    api.publish(&topic, (0..10).map(|number| message(number.to_string()))).await;
    let request = async || within(SOON, "a push", endpoint.accept()).await.unwrap();
    let in_flight = [request().await, request().await];
    api.ok(SeekRequest { subscription, target: Some(Target::Time(timestamp(-60))) }).await;
    assert!(timeout(QUIET, endpoint.accept()).await.is_err(), "a third request");
    drop(in_flight);
    request().await;
}

async fn push_requests_and_their_retries_are_paced(backend: Backend) {
    let (fixture, sink) = (Fixture::start(backend).await, Sink::start().await);
    let api = fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[("landline-push-rate", "600-per-minute")]);
            s.push_config = push_to(&sink);
        })
        .await;
    sink.next_answers(&[200, 500, 200, 500]);
    let started = Instant::now();
    api.publish(&topic, (0..700).map(|number| message(number.to_string()))).await;
    for number in 1..=30 {
        sink.next().await;
        // A second's worth may be sent at once.
        assert_not_before(started, f64::from(number - 10) / 10.0, &format!("request {number}"));
    }

    // At this rate the rest would take more than 600 seconds.
    set_labels(&api, &subscription, &[("landline-push-rate", "1")]).await;
    set_labels(&api, &subscription, &[]).await;
    crate::fixture::eventually("the rest is pushed", SOON, async || sink.count() >= 672).await;
}

async fn capped_push_resumes_after_a_crash_before_the_ack_deadline(backend: Backend) {
    let start_push = async |limit| {
        let fixture = Fixture::start(backend).await;
        let api = fixture.api().await;
        let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let push = PushConfig { push_endpoint: format!("http://{}/", endpoint.local_addr().unwrap()), ..Default::default() };
        let configure = |s: &mut Subscription| {
            label(s, &[("landline-max-outstanding", limit)]);
            s.push_config = Some(push.clone());
        };
        let (topic, _) = api.pair_with(configure).await;

        api.publish(&topic, [message("slow")]).await;
        let request = within(SOON, "a push", endpoint.accept()).await.unwrap();
        (fixture, endpoint, request)
    };
    let (_healthy, healthy_endpoint, _request) = start_push("2").await;
    let (mut crashed, endpoint, _lost_request) = start_push("1").await;

    crashed.crash_and_restart();
    within(SOON, "the next push", endpoint.accept()).await.unwrap();
    assert!(timeout(QUIET, healthy_endpoint.accept()).await.is_err(), "a request in flight was repeated");
}
