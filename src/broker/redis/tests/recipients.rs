//! A publish to a topic with filtered queues concerns only its recipients.

use rand::{SeedableRng, rngs::StdRng};

use super::{server::Server, *};
use crate::broker::{
    common::matches::{FilteredQueues, Matches},
    conformance::tenants::{Form, Tenants},
};

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_bytes_of_a_publish_do_not_depend_on_the_other_tenants() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, Some(600_000)).await;
    let mut tenants = Tenants::create(&mut rig, 200).await;

    server.command::<()>(0, &["CONFIG", "RESETSTAT"]);
    tenants.publish(&rig, &[7], 100, Form::Matches).await;

    let info = server.info("stats");
    let received: u64 = info.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")).unwrap().parse().unwrap();
    assert!(received < 1500, "Redis received {received} bytes");
    tenants.consume(&rig, 7).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn publishes_for_different_tenants_share_a_call() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queues = Tenants::create(&mut rig, 2).await.queues;
    let route_version = rig.broker.route(&rig.topic).await.unwrap().version;
    let calls = nodes::function_calls(&server);

    let publishes = [("a", 1), ("b", 0), ("c", 1)].map(|(text, tenant)| {
        let messages = ["for nobody", text].map(|text| EncodedMessage::encode(text.as_bytes(), [], "")).into();
        let append = Append::new(rig.topic.clone(), messages, Vec::new(), route_version);
        let matches =
            Matches { filtered: FilteredQueues::new(queues.clone()), accepted: vec![(queues[tenant].clone(), vec![1])] };
        rig.broker.append(Append { matches, ..append })
    });
    futures::future::try_join_all(publishes).await.unwrap();

    assert_eq!(nodes::function_calls(&server), calls + 1);
    assert_eq!(rig.texts(&queues[0], 9).await, ["b"]);
    assert_eq!(rig.texts(&queues[1], 9).await, ["a", "c"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn every_tenant_receives_exactly_its_messages() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 5).await;
    let mut random = StdRng::seed_from_u64(1);

    for _ in 0..100 {
        tenants.take_random_step(&mut rig, &mut random).await;
    }
    tenants.consume_all(&rig).await;
}
