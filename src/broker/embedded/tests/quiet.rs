//! What a queue with a trickle of messages is spared.

use futures::FutureExt;

use super::*;

#[tokio::test]
async fn a_session_is_drained_from_an_empty_lease_until_there_is_a_message() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    rig.publish(&["a"]).await;
    session.woken().await;
    let leased = rig.lease(&queue, &session, 1).await;
    assert!(!session.is_drained());
    rig.lease(&queue, &session, 1).await;
    rig.ack(&queue, &leased).await;
    assert!(session.is_drained());
    assert!(session.offered().now_or_never().is_none(), "an ack is no offer");
    assert!(session.woken().now_or_never().is_some());
    rig.publish(&["b"]).await;
    session.offered().await;
    assert!(!session.is_drained());
}
