//! A worker that takes one job at a time, and holds one for a whole round while another waits.
//!
//! Like a busy client library, it reopens its stream but extends nothing that arrives on it. A job that is delivered too early
//! therefore expires, and arrives later with a higher delivery attempt.

use std::{sync::Arc, time::Duration};

use landline::api::proto::pubsub::{DeadLetterPolicy, SeekRequest, StreamingPullRequest, seek_request::Target};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use super::script::{ATTEMPT_TIMEOUT, RETRY_DELAY, Steps};
use crate::{
    crash::rule::{Breach, Rule},
    fixture::{
        Api, Received, Stream,
        api::{acknowledge, modify, publish_request},
        message, stream, timestamp,
    },
};

pub const SUBSCRIPTION: &str = "jobs";

pub struct Worker {
    pub api: Arc<Api>,
}

/// A job that is running.
pub struct Job {
    api: Arc<Api>,
    running: Received,
    deliveries: mpsc::UnboundedReceiver<Received>,
    _stream: AbortOnDropHandle<()>,
}

impl Worker {
    pub async fn create(api: Api) -> Self {
        let topic = api.create_topic("jobs").await;
        let policy = DeadLetterPolicy { dead_letter_topic: api.create_topic("dead").await, max_delivery_attempts: 100 };
        api.create_subscription_with(SUBSCRIPTION, &topic, |subscription| subscription.dead_letter_policy = Some(policy)).await;
        Self { api: Arc::new(api) }
    }

    /// Starts the first of two jobs, and replaces its stream. No fault may have begun.
    pub async fn start_job(&self) -> Job {
        let api = self.api.clone();
        let subscription = api.subscription(SUBSCRIPTION);
        let steps = Steps::new();
        // A round with a breach can leave jobs behind.
        let purge = SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(timestamp(60))) };
        steps.call(&api, purge, Code::Ok).await;
        steps.call(&api, publish_request(&api.topic("jobs"), ["long", "waiting"].map(message)), Code::Ok).await;

        let request = StreamingPullRequest {
            client_id: rand::random::<u64>().to_string(),
            max_outstanding_messages: 1,
            ..stream::first(&subscription)
        };
        let (mut first, running) = receive_on_new_stream(&api, &request).await;
        steps.call(&api, modify(&subscription, [&running], 600), Code::Ok).await;

        // A stream that the node has not closed yet counts as a parallel one, and the next would get its own limit.
        first.half_close();
        assert!(receive(&mut first).await.is_none(), "a stream exceeded its limit of one job");

        let (sender, deliveries) = mpsc::unbounded_channel();
        let stream = tokio::spawn(keep_streaming(api.clone(), request, sender));
        Job { api, running, deliveries, _stream: AbortOnDropHandle::new(stream) }
    }
}

/// Returns `None` at the end of the stream.
async fn receive(stream: &mut Stream) -> Option<Received> {
    loop {
        let mut response = stream.response(Duration::MAX).await.ok()??;
        if let Some(job) = response.received_messages.pop() {
            assert!(response.received_messages.is_empty(), "a response exceeded the limit of one job");
            return Some(Received::decode(job));
        }
    }
}

/// Opens one stream after another until a job arrives.
async fn receive_on_new_stream(api: &Api, request: &StreamingPullRequest) -> (Stream, Received) {
    loop {
        if let Ok(Ok(mut stream)) = timeout(ATTEMPT_TIMEOUT, Stream::open(api.channel(), request.clone())).await {
            stream.keep_alive();
            if let Some(job) = receive(&mut stream).await {
                return (stream, job);
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn keep_streaming(api: Arc<Api>, request: StreamingPullRequest, deliveries: mpsc::UnboundedSender<Received>) {
    loop {
        let (mut stream, job) = receive_on_new_stream(&api, &request).await;
        let _ = deliveries.send(job);

        while let Some(job) = receive(&mut stream).await {
            let _ = deliveries.send(job);
        }
        drop(stream);
        sleep(RETRY_DELAY).await;
    }
}

impl Job {
    /// Finishes both jobs, once the faults have been repaired.
    pub async fn finish(mut self, bound: Duration) -> Option<Breach> {
        while self.deliveries.try_recv().is_ok() {}

        let subscription = self.api.subscription(SUBSCRIPTION);
        let steps = Steps::new();
        let next = async {
            steps.call(&self.api, acknowledge(&subscription, [&self.running]), Code::Ok).await;
            let next = self.deliveries.recv().await.expect("the stream's task");
            steps.call(&self.api, acknowledge(&subscription, [&next]), Code::Ok).await;
            next
        };

        match timeout(bound + ATTEMPT_TIMEOUT, next).await {
            Ok(next) if next.delivery_attempt == 1 => None,
            Ok(next) => Some(Rule::Attempts.breach(format!("a job that only waited has attempt {}", next.delivery_attempt))),
            Err(_) => Some(Rule::Recovery.breach("a worker did not get its next job".into())),
        }
    }
}
