//! Faults under load, with an audit of every promise that was confirmed. docs/contributing/fault-matrix.md gives an overview.

mod audit;
mod failovers;
mod faults;
mod final_acks;
pub mod installation;
mod lease_end;
mod load;
mod long_run;
mod matrix;
mod retries;
mod rule;
mod run;
mod storage;
mod stragglers;
mod upgrade;
mod workload;

use std::time::Duration;

use crate::{
    fixture::{Backend, Fixture, wait::SOON},
    for_one_backend,
};

for_one_backend!(
    #[ignore = "needs unshare; run tests/run"]
    a_full_disk_refuses_publishes_and_loses_nothing
);

fn large_batch(topic: &str) -> landline::api::proto::pubsub::PublishRequest {
    crate::fixture::api::publish_request(topic, (0..4).map(|n| crate::fixture::message(vec![b'a' + n; 240_000])))
}

/// No confirmed message is lost on a disk that fills up; space comes back as messages are acknowledged.
async fn a_full_disk_refuses_publishes_and_loses_nothing(backend: Backend) {
    let fixture = Fixture::start_on_small_disk(backend, &[]);
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| s.ack_deadline_seconds = 600).await;
    for round in 0..2 {
        // Segments are freed by several checkpoints, so the first accepted publish does not show that all are free.
        let freed_by = std::time::Instant::now() + Duration::from_secs(30 * round);
        let mut confirmed = Vec::new();
        let refused = loop {
            let may_free_more = confirmed.len() <= 100 && std::time::Instant::now() < freed_by;
            match api.call(large_batch(&topic)).await {
                Ok(answer) => confirmed.extend(answer.message_ids),
                Err(failure) if may_free_more && failure.code == tonic::Code::ResourceExhausted => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(failure) => break failure,
            }
            assert!(confirmed.len() < 2000, "200 MB took 480 MB");
        };
        let expected = [tonic::Code::ResourceExhausted, tonic::Code::Unavailable];
        assert!(expected.contains(&refused.code), "round {round}: {refused:?}");
        assert!(confirmed.len() > 100, "round {round}: only {} messages fit into 200 MB: {refused:?}", confirmed.len());
        let mut received = Vec::new();
        for part in confirmed.chunks(100) {
            received.extend(api.pull(&subscription, part.len()).await);
        }
        let mut got: Vec<_> = received.iter().map(|r| r.id().to_owned()).collect();
        got.sort_unstable();
        confirmed.sort_unstable();
        assert!(got == confirmed, "round {round}: {} of {} messages", got.len(), confirmed.len());
        // Acks are what makes room, so they work on a full disk.
        for part in received.chunks(50) {
            api.ack(&subscription, part).await;
        }
        crate::fixture::eventually("there is room again", SOON, async || {
            let Ok(answer) = api.call(large_batch(&topic)).await else { return false };
            let received = api.pull(&subscription, answer.message_ids.len()).await;
            api.ack(&subscription, &received).await;
            true
        })
        .await;
    }
}
