//! Messages that stay unacknowledged between acknowledged ones, so that the broker compacts their topic during the audit.

use std::{collections::BTreeSet, time::Duration};

use super::load::pull_some;
use crate::fixture::{
    Api, Received,
    api::{acknowledge, publish_request},
    eventually, message,
};

const BATCH: usize = 20;
const MESSAGE_BYTES: usize = 16_000;
const DEADLINE: Duration = Duration::from_secs(150);

pub struct Stragglers {
    topic: String,
    subscription: String,
    confirmed: BTreeSet<String>,
}

impl Stragglers {
    pub async fn create(api: &Api) -> Self {
        let topic = api.create_topic("stragglers").await;
        let subscription = api.create_subscription("stragglers", &topic).await;
        Self { topic, subscription, confirmed: BTreeSet::new() }
    }

    /// Publishes a batch, and acknowledges everything that is available except the stragglers.
    pub async fn add(&mut self, api: &Api) {
        let straggler = format!("{:-<MESSAGE_BYTES$}", format!("straggler {}", self.confirmed.len()));
        let text = |index| if index == BATCH / 2 { straggler.clone() } else { "x".repeat(MESSAGE_BYTES) };
        let request = publish_request(&self.topic, (0..BATCH).map(|index| message(text(index))));
        eventually("the batch is published", DEADLINE, async || api.call(request.clone()).await.is_ok()).await;
        self.confirmed.insert(straggler);
        while let received @ [_, ..] = pull_some(api, &self.subscription).await.as_slice() {
            let others: Vec<&Received> = received.iter().filter(|each| each.text().starts_with('x')).collect();
            // A request without ack IDs fails, and so may any other.
            let _ = api.call(acknowledge(&self.subscription, others)).await;
        }
    }

    /// Every straggler is delivered unchanged.
    pub async fn finish(mut self, api: &Api) {
        eventually("the stragglers are delivered", DEADLINE, async || {
            while let batch @ [_, ..] = pull_some(api, &self.subscription).await.as_slice() {
                for received in batch {
                    self.confirmed.remove(received.text());
                }
            }
            self.confirmed.is_empty()
        })
        .await;
    }
}
