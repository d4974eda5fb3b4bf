//! A client that needs only a node and the broker, and so must be served while anything else fails.

use std::{net::SocketAddr, time::Duration};

use futures::stream::{FuturesUnordered, StreamExt};
use landline::api::proto::pubsub::{DeleteTopicRequest, Topic};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::{
    crash::rule::{Breach, Rule},
    fixture::{
        Api, Failure, Received, Transport,
        api::{acknowledge, publish_request, pull, unary},
        message,
    },
};

const NEXT_ATTEMPT_AFTER: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(300);

pub struct Bystander {
    /// Has the stream window of 64 KiB that the Node.js client uses.
    pub channel: Channel,
    topic: String,
    subscription: String,
}

impl Bystander {
    pub async fn create(address: SocketAddr) -> Self {
        let (topic, subscription) = Api::connect(&[address], "bystander".into(), Transport::Grpc).await.pair().await;
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let channel = endpoint.initial_stream_window_size(65_535).initial_connection_window_size(16 << 20).connect_lazy();
        Self { channel, topic, subscription }
    }

    /// Retries until it has been served once. An attempt without a response keeps running beside the next, because a busy machine
    /// may only be slow.
    pub async fn is_served_within(&self, bound: Duration) -> Result<(), Breach> {
        let mut outcome = "no response".to_owned();
        let served = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.push(async {
                    let mut step = "";
                    self.attempt(&mut step).await.map_err(|failure| format!("{step}: {:?}: {}", failure.code, failure.message))
                });
                match timeout(NEXT_ATTEMPT_AFTER, attempts.select_next_some()).await {
                    Ok(Ok(())) => return,
                    Ok(Err(failure)) => outcome = failure,
                    Err(_) => {}
                }
                sleep(RETRY_DELAY).await;
            }
        };

        let result = timeout(bound, served).await;
        result.map_err(|_| Rule::Isolation.breach(format!("a bystander was not served within {bound:?}; {outcome}")))
    }

    async fn attempt(&self, step: &mut &str) -> Result<(), Failure> {
        let name = format!("{}-{}", self.topic, rand::random::<u64>());
        *step = "CreateTopic";
        unary(self.channel.clone(), Topic { name: name.clone(), ..Default::default() }, None).await?;
        *step = "DeleteTopic";
        unary(self.channel.clone(), DeleteTopicRequest { topic: name }, None).await?;
        *step = "Publish";
        unary(self.channel.clone(), publish_request(&self.topic, [message("probe")]), None).await?;
        *step = "Pull";
        let mut received = Vec::new();
        while received.is_empty() {
            let response = unary(self.channel.clone(), pull(&self.subscription, 10), None).await?;
            received.extend(response.received_messages.into_iter().map(Received::decode));
        }
        *step = "Acknowledge";
        unary(self.channel.clone(), acknowledge(&self.subscription, &received), None).await
    }
}
