//! Checks the overload rule against a function that publishes.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{BoxFuture, join_all};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::crash::{
    rule::{Breach, Rule},
    run::Bounds,
};

/// Requests in flight while the capacity is measured.
const CONCURRENCY: usize = 16;
const FACTOR: f64 = 3.0;
/// The share of the capacity that must still be confirmed.
const LEAST_SHARE: f64 = 0.8;
/// While its queues fill, a node works on requests that it confirms only later, and it rejects none.
const FILLING: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(10);

pub struct Audit {
    /// Sends one request. The argument selects the connection.
    pub publish: Box<dyn Fn(usize) -> BoxFuture<'static, Code> + Send + Sync>,
    pub bounds: Bounds,
}

struct Response {
    code: Code,
    sent: Instant,
    received: Instant,
}

impl Audit {
    /// Confirmed requests per second without overload.
    pub async fn capacity(&self) -> f64 {
        let start = Instant::now();
        let publishers = (0..CONCURRENCY).map(|number| self.publish_until(number, start + self.bounds.measurement));
        let confirmed: u32 = join_all(publishers).await.into_iter().sum();
        f64::from(confirmed) / start.elapsed().as_secs_f64()
    }

    async fn publish_until(&self, number: usize, end: Instant) -> u32 {
        let mut confirmed = 0;
        while Instant::now() < end {
            confirmed += u32::from(timeout(self.bounds.recovery, (self.publish)(number)).await == Ok(Code::Ok));
        }
        confirmed
    }

    /// Offers a multiple of the capacity `before`, at least until `stop`.
    pub async fn overload(self, before: f64, stop: CancellationToken) -> Vec<Breach> {
        let start = Instant::now() + FILLING;
        let requests = self.offer(before * FACTOR, start + self.bounds.measurement * 2, stop).await;
        let end = Instant::now();
        let responses = requests.join_all().await;
        let confirmed = responses.iter().filter(|r| r.code == Code::Ok && (start..end).contains(&r.received)).count();
        let rate = confirmed as f64 / (end - start).as_secs_f64();

        // The capacity drifts with the speed of the machine and its disk.
        let after = self.capacity().await;
        let capacity = before.midpoint(after);

        let mut counts = BTreeMap::<String, usize>::new();
        for response in &responses {
            *counts.entry(format!("{:?}", response.code)).or_default() += 1;
        }
        let slowest = responses.iter().map(|response| response.received - response.sent).max().unwrap_or_default();
        let rates = format!("{before:.0} requests per second before, {rate:.0} during, {after:.0} after");
        eprintln!("overload: {rates}; slowest response {slowest:.1?}; {counts:?}");

        let mut breaches = Vec::new();
        if rate < capacity * LEAST_SHARE {
            breaches.push(Rule::Overload.breach(format!("the confirmed rate fell: {rates}")));
        }
        // A lasting loss lowers the mean too, so it needs a check of its own.
        let least = before * LEAST_SHARE;
        if after < least && !self.regains(least, end + self.bounds.recovery).await {
            breaches.push(Rule::Overload.breach(format!("the capacity did not return: {rates}")));
        }
        if responses.iter().any(|response| ![Code::Ok, Code::ResourceExhausted, Code::Unavailable].contains(&response.code)) {
            let stall = self.bounds.stall;
            let what = format!("not all requests were confirmed or rejected for a retry within {stall:?}: {counts:?}");
            breaches.push(Rule::Overload.breach(what));
        }
        breaches
    }

    async fn regains(&self, capacity: f64, deadline: Instant) -> bool {
        while Instant::now() + self.bounds.measurement <= deadline {
            if self.capacity().await >= capacity {
                return true;
            }
        }
        false
    }

    /// Sends requests on a schedule, whether or not earlier ones have returned.
    async fn offer(&self, rate: f64, earliest_end: Instant, stop: CancellationToken) -> JoinSet<Response> {
        let start = Instant::now();
        let mut requests = JoinSet::new();
        while !stop.is_cancelled() || Instant::now() < earliest_end {
            while (requests.len() as f64) < start.elapsed().as_secs_f64() * rate {
                let sent = Instant::now();
                let call = timeout(self.bounds.stall, (self.publish)(requests.len()));
                requests.spawn(async move {
                    let code = call.await.unwrap_or(Code::DeadlineExceeded);
                    Response { code, sent, received: Instant::now() }
                });
            }
            sleep(TICK).await;
        }
        requests
    }
}
