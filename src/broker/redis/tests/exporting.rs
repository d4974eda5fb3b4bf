//! An export tells a payload that is lost from one that was released meanwhile.

use super::{cleanups::Store, server::Server, *};
use crate::broker::engine::bulk::{Bulk, Scope};

/// Returns the numbers of exported and of lost messages.
async fn export(rig: &Rig, snapshots: Vec<u64>) -> (usize, u64) {
    let scope = Scope { topic: rig.topic.clone(), queues: vec![(rig.config(1), None)], snapshots, includes_log: true };
    let mut export = rig.broker.export(scope).await.unwrap();

    let mut counts = (0, 0);
    while let Some(batch) = export.next().await.unwrap() {
        counts.0 += batch.messages.len();
        counts.1 += batch.corrupt;
    }
    counts
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_export_counts_the_messages_of_deleted_payloads() {
    for server in [Server::start(&[]), Server::without_sharing()] {
        let store = Store::on(server).await;
        store.rig.snapshot(9, &store.queue).await;
        for key in store.server.payloads() {
            store.server.command::<()>(0, &["DEL", &key]);
        }
        store.rig.publish(&["intact"]).await;

        assert_eq!(export(&store.rig, vec![9]).await, (1, 2));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_message_that_is_acknowledged_during_an_export_is_not_lost() {
    for server in [Server::start(&[]), Server::without_sharing()] {
        let store = Store::on(server).await;
        store.rig.retain_by_topic(0).await;
        store.rig.broker.node.queues.purge(&keys::topic_key(&store.rig.topic)).await.unwrap();

        let (proxy, other) = store.other_node().await;
        let exported = proxy.overtake("\nGET\r", export(&other, Vec::new()), store.consume(&["new"])).await;

        assert_eq!(exported, (0, 0));
    }
}
