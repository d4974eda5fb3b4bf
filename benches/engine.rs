//! A node without a transport: a batch of messages through publish, pull and acknowledge, on the embedded broker in memory.
//!
//! `cargo bench --bench engine`

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use landline::{
    broker::embedded::Embedded,
    connector::{
        Connector, Options,
        draft::{SubscriptionDraft, TopicDraft},
    },
    model::{EncodedMessage, SubscriptionName, TopicName},
};
use tokio::runtime::{Builder, Runtime};

const PAYLOAD: &[u8] = &[b'x'; 100];

struct Bench {
    node: Arc<Connector>,
    topic: TopicName,
    subscription: SubscriptionName,
}

impl Bench {
    async fn new(ordered: bool) -> Self {
        let node = Connector::open(Embedded::memory(), Options::default()).await.expect("memory is available");
        let topic = TopicName::new("bench", "topic").expect("a valid name");
        let subscription = SubscriptionName::new("bench", "subscription").expect("a valid name");
        node.create_topic(TopicDraft { name: topic.to_string(), ..Default::default() }).await.expect("a new topic");

        let draft = SubscriptionDraft {
            name: subscription.to_string(),
            topic: topic.to_string(),
            enable_message_ordering: ordered,
            ..Default::default()
        };
        node.create_subscription(draft).await.expect("a new subscription");
        Self { node, topic, subscription }
    }

    async fn cycle(&self, messages: Vec<Bytes>) {
        let mut left = self.node.publish(&self.topic, messages).await.expect("memory takes it").len();
        while left > 0 {
            let pulled = self.node.pull(&self.subscription, 1000, Duration::from_secs(5)).await.expect("the subscription exists");
            let ack_ids: Vec<_> = pulled.messages.into_iter().map(|delivered| delivered.ack_id).collect();
            self.node.acknowledge(&self.subscription, &ack_ids).await.expect("messages were delivered");
            left -= ack_ids.len();
        }
    }
}

fn cycles(c: &mut Criterion) {
    let runtime: Runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    let mut group = c.benchmark_group("cycle");
    for (ordered, keys) in [(false, 0), (true, 1), (true, 100_000)] {
        let bench = runtime.block_on(Bench::new(ordered));
        for batch in [1u64, 100, 1000] {
            let mut next = 0u64;
            group.throughput(Throughput::Elements(batch));
            let name = if ordered { format!("{keys} keys, batch {batch}") } else { format!("unordered, batch {batch}") };
            group.bench_function(name, |b| {
                b.iter(|| {
                    let messages: Vec<_> = (0..batch)
                        .map(|_| {
                            next += 1;
                            let key = if ordered { (next % keys).to_string() } else { String::new() };
                            EncodedMessage::encode(PAYLOAD, [], &key).wire().clone()
                        })
                        .collect();
                    runtime.block_on(bench.cycle(messages));
                });
            });
        }
    }
    group.finish();
}

criterion_group!(benches, cycles);
criterion_main!(benches);
