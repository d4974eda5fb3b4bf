//! Streams that make no broker call when the outage begins.

use std::time::Duration;

use landline::api::proto::pubsub::StreamingPullRequest;
use tonic::Code;

use crate::{
    fixture::{
        Backend, Fixture,
        stream::{Stream, first},
    },
    tests_on,
};

tests_on! { [redis Redis, postgres Postgres] a_waiting_stream_ends_when_its_node_loses_the_broker }

const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than two checks of the broker.
const QUIET: Duration = Duration::from_secs(7);

async fn a_waiting_stream_ends_when_its_node_loses_the_broker(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["held"]).await;

    let request = StreamingPullRequest { max_outstanding_messages: 1, stream_ack_deadline_seconds: 600, ..first(&subscription) };
    let mut full = Stream::open(api.channel(), request).await.unwrap();
    assert_eq!(full.message().await.text(), "held");

    let mut empty = api.stream(&subscription).await;
    assert!(empty.try_message(QUIET).await.is_none());

    fixture.redis.iter_mut().for_each(|redis| redis.kill());
    fixture.postgres.iter_mut().for_each(|postgres| postgres.kill());
    for stream in [&mut empty, &mut full] {
        assert_eq!(stream.end(PATIENCE).await.map(|failure| failure.code), Some(Code::Unavailable));
    }
}
