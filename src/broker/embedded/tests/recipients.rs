//! Topics with a filtered queue for each tenant.

use rand::prelude::*;

use super::*;
use crate::broker::conformance::tenants::{Form, Tenants};

#[tokio::test]
async fn tenants_receive_their_own_messages_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    let mut tenants = Tenants::create(&mut rig, 15).await;
    let mut random = StdRng::seed_from_u64(1);
    for step in 1..=200 {
        tenants.take_random_step(&mut rig, &mut random).await;
        if step % 50 == 0 {
            rig = rig.restart(directory.path());
        }
    }
    assert!(tenants.queues.len() > 17);
    tenants.consume_all(&rig).await;
}

#[tokio::test]
async fn only_a_topic_with_few_filters_logs_their_rejections() {
    let logged_bytes = async |count, form| {
        let directory = tempfile::tempdir().unwrap();
        let mut rig = Rig::on_disk(directory.path()).await;
        let mut tenants = Tenants::create(&mut rig, count).await;
        tenants.publish(&rig, &[0], 100, form).await;

        let before = rig.broker.shared.log.position();
        tenants.publish(&rig, &[0], 100, form).await;
        rig.broker.shared.log.position() - before
    };

    assert_eq!(logged_bytes(200, Form::Matches).await, logged_bytes(20, Form::Matches).await);
    assert!(logged_bytes(17, Form::Matches).await < logged_bytes(17, Form::Targets).await);
    assert_eq!(logged_bytes(16, Form::Matches).await, logged_bytes(16, Form::Targets).await);
}
