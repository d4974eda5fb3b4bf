//! A client that needs only a node and the broker, and so must be served while anything else fails.

use std::{net::SocketAddr, sync::Mutex, time::Duration};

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
    /// The call that an attempt began last, and any failure since.
    progress: Mutex<String>,
}

impl Bystander {
    pub async fn create(address: SocketAddr) -> Self {
        let (topic, subscription) = Api::connect(&[address], "bystander".into(), Transport::Grpc).await.pair().await;
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let channel = endpoint.initial_stream_window_size(65_535).initial_connection_window_size(16 << 20).connect_lazy();
        Self { channel, topic, subscription, progress: Mutex::default() }
    }

    /// Retries until it has been served once. An attempt without a response keeps running beside the next, because a busy machine
    /// may only be slow.
    pub async fn is_served_within(&self, bound: Duration) -> Result<(), Breach> {
        let served = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.push(self.attempt());
                match timeout(NEXT_ATTEMPT_AFTER, attempts.select_next_some()).await {
                    Ok(Ok(())) => return,
                    Ok(Err(failure)) => *self.progress.lock().unwrap() += &format!(": {:?}: {}", failure.code, failure.message),
                    Err(_) => {}
                }
                sleep(RETRY_DELAY).await;
            }
        };

        let result = timeout(bound, served).await;
        let progress = self.progress.lock().unwrap();
        result.map_err(|_| {
            Rule::Isolation.breach(format!("a bystander was not served within {bound:?}; its last call was {progress}"))
        })
    }

    fn begin(&self, call: &str) {
        call.clone_into(&mut self.progress.lock().unwrap());
    }

    async fn attempt(&self) -> Result<(), Failure> {
        let name = format!("{}-{}", self.topic, rand::random::<u64>());
        self.begin("CreateTopic");
        unary(self.channel.clone(), Topic { name: name.clone(), ..Default::default() }, None).await?;
        self.begin("DeleteTopic");
        unary(self.channel.clone(), DeleteTopicRequest { topic: name }, None).await?;
        self.begin("Publish");
        unary(self.channel.clone(), publish_request(&self.topic, [message("probe")]), None).await?;
        self.begin("Pull");
        let mut received = Vec::new();
        while received.is_empty() {
            let response = unary(self.channel.clone(), pull(&self.subscription, 10), None).await?;
            received.extend(response.received_messages.into_iter().map(Received::decode));
        }
        self.begin("Acknowledge");
        unary(self.channel.clone(), acknowledge(&self.subscription, &received), None).await
    }
}
