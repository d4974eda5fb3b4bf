//! Collects the acks of concurrent deliveries for one call to the broker.
//!
//! A subscription's acks are combined anyway while a call is in flight. When many subscriptions share a node, each gets so few
//! responses in that time that the calls cost more than the deliveries.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use crate::connector::delivery::batch::LeaseBatch;

const MAX_MESSAGES: usize = 100;
/// Google's clients send their acks at this interval.
const MAX_WAIT: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct AckGroup(Mutex<State>);

#[derive(Default)]
struct State {
    /// Deliveries that are leased and have not ended.
    unfinished: usize,
    /// The messages so far, and the way to the delivery that will acknowledge them.
    open: Option<(LeaseBatch, oneshot::Sender<LeaseBatch>)>,
}

impl State {
    fn close(&mut self) {
        if let Some((batch, writer)) = self.open.take() {
            let _ = writer.send(batch);
        }
    }

    fn end_delivery(&mut self) {
        self.unfinished -= 1;
        if self.unfinished == 0 || self.open.as_ref().is_some_and(|(batch, _)| batch.messages.len() >= MAX_MESSAGES) {
            self.close();
        }
    }
}

impl AckGroup {
    /// Each of these deliveries must end with [`join`](Self::join) or [`skip`](Self::skip).
    pub fn expect(&self, deliveries: usize) {
        self.0.lock().unfinished += deliveries;
    }

    pub fn skip(&self) {
        self.0.lock().end_delivery();
    }

    /// Adds delivered messages. The first caller of a group gets all of its messages, and must acknowledge them.
    pub async fn join(&self, batch: LeaseBatch) -> Option<LeaseBatch> {
        let mut closed = {
            let mut state = self.0.lock();
            if let Some((group, _)) = &mut state.open {
                group.append(batch);
                state.end_delivery();
                return None;
            }

            let (writer, closed) = oneshot::channel();
            state.open = Some((batch, writer));
            state.end_delivery();
            closed
        };

        if let Ok(group) = timeout(MAX_WAIT, &mut closed).await {
            return group.ok();
        }
        self.0.lock().close();
        closed.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;
    use crate::connector::{
        delivery::{
            consumer::{Consumer, Found, Wanted},
            pull::PULL,
        },
        rig::Rig,
    };

    /// The size and the delay of each group, when `ended` of `leased` deliveries end at once.
    async fn groups(leased: usize, ended: usize) -> Vec<(usize, Duration)> {
        let rig = Rig::new().await;
        let entry = rig.connector.resources.subscription(&rig.subscription("sub", |_| {}).await).await.unwrap();
        rig.publish(&vec!["m"; leased]).await;
        let delivery = &rig.connector.delivery;
        let mut consumer = Consumer::new(&delivery.state(&entry.queue), &PULL);
        let wanted = Wanted { messages: leased, bytes: 1 << 20, deadline_ms: 10_000, max_inflight: 1000 };
        let Ok(Found::Messages(mut batch)) = consumer.lease(delivery, &entry, wanted).await else { panic!("no messages") };

        let acks = AckGroup::default();
        acks.expect(leased);
        let began = Instant::now();
        let end = async |batch| Some((acks.join(batch).await?.messages.len(), began.elapsed()));
        join_all((1..=ended).map(|number| end(batch.split_off(leased - number)))).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn acks_wait_only_for_unfinished_deliveries_and_not_for_long() {
        assert_eq!(groups(1, 1).await, [(1, Duration::ZERO)]);
        assert_eq!(groups(130, 130).await, [(100, Duration::ZERO), (30, Duration::ZERO)]);
        assert_eq!(groups(10, 9).await, [(9, MAX_WAIT)]);
    }
}
