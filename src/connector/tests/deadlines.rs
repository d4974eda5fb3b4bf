//! When leases expire, on the manual clock.

use std::time::Duration;

use crate::{
    connector::{
        delivery::stream::StreamRequest,
        rig::{Rig, ids, texts},
    },
    model::SubscriptionName,
};

/// Checks that the one outstanding message is redelivered after `seconds`, and not earlier.
async fn assert_expires_in(rig: &Rig, subscription: &SubscriptionName, seconds: u64) {
    rig.pass(Duration::from_millis(seconds * 1000 - 1));
    assert!(rig.pull(subscription, 1).await.is_empty(), "redelivered before {seconds} s");
    rig.pass(Duration::from_millis(250));
    assert_eq!(rig.texts(subscription).await, ["m"], "not redelivered after {seconds} s");
}

#[tokio::test]
async fn a_modified_deadline_counts_from_the_request() {
    for (initial, modified) in [(600, 10), (10, 12)] {
        let rig = Rig::new().await;
        let subscription = rig.subscription("sub", |s| s.ack_deadline_seconds = initial).await;
        rig.publish(&["m"]).await;
        let pulled = rig.pull(&subscription, 1).await;
        rig.pass(Duration::from_secs(3));
        rig.connector.modify_ack_deadline(&subscription, &ids(&pulled), modified).await.unwrap();
        assert_expires_in(&rig, &subscription, modified as u64).await;
    }
}

#[tokio::test]
async fn a_lease_lasts_for_the_stream_deadline_at_the_time_of_delivery() {
    // The stream opens with 10 s; a deadline of 0 leaves that unchanged.
    for (before, after, expected) in [(0, 600, 10), (17, 10, 17)] {
        let rig = Rig::new().await;
        let subscription = rig.subscription("sub", |s| s.ack_deadline_seconds = 600).await;
        // With protocol version 1, an empty response confirms that a request was read.
        let mut stream = rig.open(&subscription, |opening| opening.protocol_version = 1).await;
        stream.send(StreamRequest { stream_ack_deadline_seconds: before, ..Default::default() }).await;
        assert!(stream.next().await.messages.is_empty());
        rig.publish(&["m"]).await;
        assert_eq!(texts(&stream.next().await.messages), ["m"]);
        stream.send(StreamRequest { stream_ack_deadline_seconds: after, ..Default::default() }).await;
        assert!(stream.next().await.messages.is_empty());
        drop(stream);
        assert_expires_in(&rig, &subscription, expected).await;
    }
}
