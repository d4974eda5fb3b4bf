//! A job that runs through an outage. Like a client library, its worker extends the ack deadline by ten seconds at a time.
//!
//! The subscription has exactly-once delivery, so it rejects the ack if the lease has ended.

use std::{sync::Arc, time::Duration};

use landline::api::proto::pubsub::Subscription;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use super::script::{ATTEMPT_TIMEOUT, Steps};
use crate::{
    crash::rule::{Breach, Rule},
    fixture::{
        Api, Received,
        api::{acknowledge, modify},
    },
};

const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);

pub struct Spanning {
    api: Arc<Api>,
    topic: String,
    subscription: String,
}

pub struct SpanningJob {
    api: Arc<Api>,
    subscription: String,
    running: Received,
    _extensions: AbortOnDropHandle<()>,
}

impl Spanning {
    pub async fn create(api: Api) -> Self {
        let set = |s: &mut Subscription| (s.enable_exactly_once_delivery, s.ack_deadline_seconds) = (true, 10);
        let (topic, subscription) = api.pair_with(set).await;
        Self { api: Arc::new(api), topic, subscription }
    }

    /// No fault may have begun.
    pub async fn start_job(&self) -> SpanningJob {
        let (api, subscription, steps) = (self.api.clone(), self.subscription.clone(), Steps::new());
        let texts = steps.publish(&api, &self.topic, 1).await;
        let mut received = steps.receive(&api, &subscription, &texts).await;
        let running = received.swap_remove(received.iter().position(|job| texts.contains(job.text())).unwrap());

        let (extender, request) = (api.clone(), modify(&subscription, [&running], 10));
        let extensions = tokio::spawn(async move {
            loop {
                let _ = timeout(3 * EXTENSION_INTERVAL, extender.call(request.clone())).await;
                sleep(EXTENSION_INTERVAL).await;
            }
        });
        SpanningJob { api, subscription, running, _extensions: AbortOnDropHandle::new(extensions) }
    }
}

impl SpanningJob {
    /// Acknowledges the job, once the faults have been repaired.
    pub async fn finish(self, bound: Duration) -> Option<Breach> {
        let steps = Steps::new();
        let ack = steps.call(&self.api, acknowledge(&self.subscription, [&self.running]), Code::Ok);
        let is_acked = timeout(bound + ATTEMPT_TIMEOUT, ack).await.is_ok();
        (!is_acked).then(|| Rule::Leases.breach("an outage ended the lease of a running job".into()))
    }
}
