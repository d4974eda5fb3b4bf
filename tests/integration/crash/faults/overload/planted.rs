//! Plants each breach of the overload rule in a simulated node. A real one could not serve as the control, because an unoptimized
//! build on a busy machine breaks the rule without any plant.

use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::audit::Audit;
use crate::crash::{rule::describe, run::Bounds};

const PUBLISH_COST: Duration = Duration::from_millis(10);

/// Serves one request at a time, and rejects those that would wait too long.
#[derive(Clone, Copy)]
struct Node {
    longest_wait: Duration,
    rejection: Code,
    rejection_cost: Duration,
    /// The cost of every publish after the first rejection.
    later_cost: Duration,
}

const HEALTHY: Node = Node {
    longest_wait: Duration::from_secs(1),
    rejection: Code::ResourceExhausted,
    rejection_cost: Duration::from_micros(500),
    later_cost: PUBLISH_COST,
};

async fn report(node: Node) -> String {
    let state = Mutex::new((Instant::now(), PUBLISH_COST));
    let publish = move |_: usize| {
        let now = Instant::now();
        let (busy_until, cost) = &mut *state.lock();
        if *busy_until > now + node.longest_wait {
            *busy_until += node.rejection_cost;
            *cost = node.later_cost;
            return sleep_until(now + node.rejection_cost).map(move |()| node.rejection).boxed();
        }

        *busy_until = now.max(*busy_until) + *cost;
        sleep_until(*busy_until).map(|()| Code::Ok).boxed()
    };

    let audit = Audit { publish: Box::new(publish), bounds: Bounds::STRICT };
    let before = audit.capacity().await;
    let stop = CancellationToken::new();
    stop.cancel();
    describe(&audit.overload(before, stop).await)
}

#[tokio::test(start_paused = true)]
async fn breaches_of_the_overload_rule_are_found() {
    assert_eq!(report(HEALTHY).await, "");

    let plants = [
        // This leaves 76% of the rate.
        (Node { rejection_cost: Duration::from_micros(1070), ..HEALTHY }, "the confirmed rate fell"),
        (Node { later_cost: PUBLISH_COST * 3 / 2, ..HEALTHY }, "the confirmed rate fell"),
        (Node { later_cost: PUBLISH_COST * 4 / 3, rejection_cost: Duration::ZERO, ..HEALTHY }, "the capacity did not return"),
        (Node { longest_wait: Duration::from_secs(6), ..HEALTHY }, "DeadlineExceeded"),
        (Node { rejection: Code::Internal, ..HEALTHY }, "Internal"),
    ];
    for (node, expected) in plants {
        let found = report(node).await;
        assert!(found.contains(expected), "{expected:?} was not reported: {found}");
    }
}
