//! One subscription of a workload, with its worker or its endpoint.

use std::time::Duration;

use landline::api::proto::pubsub::{DeadLetterPolicy, PushConfig, RetryPolicy, Subscription};

use super::{
    endpoint::Endpoint,
    ledger::Ledger,
    worker::{ACK_DEADLINE_SECONDS, Worker},
    workload::{ATTEMPTS, Delivery, Workload},
};
use crate::fixture::{Api, seconds};

/// Every backoff of a retry policy.
pub const BACKOFF: Duration = Duration::from_secs(1);

pub struct Subscriber<'a> {
    pub id: String,
    pub ledger: Ledger,
    pub client: Client<'a>,
}

pub enum Client<'a> {
    Worker(Box<Worker<'a>>),
    Endpoint(Endpoint),
}

impl<'a> Subscriber<'a> {
    pub async fn create(api: &'a Api, workload: &'a Workload, id: String, topic: &str, dead_letter_topic: &str) -> Self {
        let (name, ledger) = (api.subscription(&id), Ledger::new(workload));
        let mut subscription =
            Subscription { name: name.clone(), topic: topic.to_owned(), ..settings(workload, dead_letter_topic) };

        let client = if workload.delivery == Delivery::Push {
            let endpoint = Endpoint::start(ledger.clone()).await;
            subscription.push_config = Some(PushConfig { push_endpoint: endpoint.url.clone(), ..Default::default() });
            Client::Endpoint(endpoint)
        } else {
            Client::Worker(Box::new(Worker::new(api, workload, name, ledger.clone())))
        };

        api.ok(subscription).await;
        Self { id, ledger, client }
    }

    /// Returns whether any message came. With Pull, `false` means that none is available; otherwise one may be on its way.
    pub async fn work(&mut self, wait: Duration) -> bool {
        match &mut self.client {
            Client::Worker(worker) => worker.work(wait).await,
            Client::Endpoint(endpoint) => endpoint.work(wait).await,
        }
    }

    pub async fn recover(&mut self) {
        match &mut self.client {
            Client::Worker(worker) => worker.recover().await,
            Client::Endpoint(endpoint) => endpoint.recover(),
        }
    }

    /// Whether a crash has left leases behind since the last call.
    pub fn take_crash(&mut self) -> bool {
        match &mut self.client {
            Client::Worker(worker) => std::mem::take(&mut worker.has_abandoned_leases),
            Client::Endpoint(_) => false,
        }
    }
}

fn settings(workload: &Workload, dead_letter_topic: &str) -> Subscription {
    let backoff = Some(seconds(BACKOFF.as_secs() as i64));
    let retries = RetryPolicy { minimum_backoff: backoff, maximum_backoff: backoff };
    let dead_letters =
        DeadLetterPolicy { dead_letter_topic: dead_letter_topic.to_owned(), max_delivery_attempts: ATTEMPTS as i32 };
    let limit = workload.limit.filter(|_| workload.delivery != Delivery::Stream);

    Subscription {
        ack_deadline_seconds: ACK_DEADLINE_SECONDS,
        enable_message_ordering: workload.per_key.is_some(),
        enable_exactly_once_delivery: workload.is_exactly_once,
        retry_policy: workload.has_retry_policy.then_some(retries),
        dead_letter_policy: workload.has_dead_letters.then_some(dead_letters),
        labels: limit.map(|limit| ("landline-max-outstanding".to_owned(), limit.to_string())).into_iter().collect(),
        ..Default::default()
    }
}
