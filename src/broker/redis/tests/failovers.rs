//! Failovers that lose only unconfirmed writes, such as a lease call that has found nothing.

use super::{
    handoff::{listening, receive, stream},
    proxy::Proxy,
    replication::{replica_of, run},
    server::Server,
    *,
};
use crate::broker::conformance::{Shorthand, stream_demand};

async fn return_to_save(server: &mut Server, rig: &Rig) {
    server.kill();
    server.start_again();
    eventually("the reconnection", async || rig.broker.ready().await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_confirmed_lease_survives_whichever_call_notices_the_loss() {
    for publishes_first in [false, true] {
        let mut server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let queue = rig.queue(1, |config| config.exactly_once = true).await;
        rig.publish(&["held"]).await;
        let held = rig.pull(&queue, 1).await;
        run(&server, "SAVE");
        assert!(rig.pull(&queue, 1).await.is_empty());

        return_to_save(&mut server, &rig).await;
        if !publishes_first {
            assert!(rig.pull(&queue, 5).await.is_empty());
        }
        rig.publish(&["new"]).await;

        assert_eq!(rig.texts(&queue, 5).await, ["new"]);
        assert_eq!(rig.ack(&queue, &held).await, [Outcome::Done]);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_standing_request_that_returns_keeps_its_claimed_messages() {
    let mut server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let queue = rig.queue(1, |config| config.exactly_once = true).await;
    let session = stream(&rig, &queue, 10).await;
    rig.publish(&["claimed"]).await;
    let claimed = receive(&rig, &queue, &session, 10).await;
    run(&server, "SAVE");

    // Another deadline needs another standing request.
    let demand = Demand { deadline_ms: 77_000, ..stream_demand(&queue, &session, 10) };
    assert!(rig.broker.leased(demand).await.unwrap().is_empty());
    return_to_save(&mut server, &rig).await;

    assert!(rig.pull(&queue, 5).await.is_empty());
    assert_eq!(rig.ack(&queue, &claimed).await, [Outcome::Done]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_lease_that_nobody_received_is_released_on_the_new_primary_too() {
    let primary = Server::start(&[]);
    let (promoted, frozen) = (replica_of(&primary).await, replica_of(&primary).await);
    eventually("both are online", async || primary.info("replication").matches("state=online").count() == 2).await;
    let address = Proxy::start(primary.port);
    let mut rig = Rig::on(&address.url(), None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let is_released = async || rig.broker.stats(&queue).await.is_ok_and(|stats| stats.outstanding_messages == 0);

    frozen.pause(true);
    let session = rig.session(&queue);
    let lease = rig.broker.leased(lease_request(&queue, &session, 1));
    assert!(address.overtake("landline_release", lease, async { run(&promoted, "REPLICAOF NO ONE") }).await.is_err());
    eventually("the release on the former primary", &is_released).await;

    address.redirect(promoted.port);
    address.cut();
    eventually("the release on the new primary", &is_released).await;
}
