//! What a queue with a trickle of messages is spared.

use futures::FutureExt;

use super::*;

#[tokio::test]
async fn only_an_occasional_ack_beside_an_idle_consumer_may_wait_for_a_shared_sync() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let (session, may_defer) = (rig.session(&queue), || rig.broker.shared.may_defer_ack(&queue));
    rig.publish(&["a"]).await;
    rig.lease(&queue, &session, 1).await;
    assert!(!may_defer(), "the consumer may be waiting for the ack");
    rig.lease(&queue, &session, 1).await;
    rig.pass(10);
    assert!(!may_defer(), "acks arrive in a loop");
    rig.pass(100);
    assert!(may_defer());
}

#[tokio::test]
async fn an_ack_wakes_a_session_unless_it_found_nothing() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    let was_woken = || session.woken().now_or_never().is_some();
    for is_idle in [true, false] {
        rig.publish(&["a"]).await;
        assert!(was_woken());
        let leased = rig.lease(&queue, &session, 1).await;
        if is_idle {
            rig.lease(&queue, &session, 1).await;
        }
        rig.ack(&queue, &leased).await;
        assert_eq!(was_woken(), !is_idle);
    }
}
