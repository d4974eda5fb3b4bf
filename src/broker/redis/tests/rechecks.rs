//! What a running node notices about its primary without a failed request.

use super::{
    proxy::Proxy,
    replication::{SYNCED, publish, replica_of, run, url_without_config},
    server::Server,
    *,
};

fn reports(rig: &Rig, risk: &str) -> bool {
    rig.broker.guarantee().risks.concat().contains(risk)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_grant_of_config_ends_the_warning() {
    let server = Server::start(&SYNCED);
    let url = url_without_config(&server);
    // This denies `WAITAOF`, which an older server does not know by name.
    run(&server, "ACL SETUSER app -@connection +auth +ping +select");
    let rig = Rig::on(&url, None).await;
    assert!(reports(&rig, "cannot be verified"));

    run(&server, "ACL SETUSER app +config|get");
    eventually("the verification", async || rig.broker.guarantee().fsync).await;
    assert_eq!(rig.broker.guarantee().risks, [""; 0]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_hidden_server_that_stops_syncing_is_reported_and_still_used() {
    let server = Server::start(&SYNCED);
    let mut rig = Rig::on(&url_without_config(&server), None).await;
    rig.queue(1, |_| {}).await;

    run(&server, "CONFIG SET appendfsync no");
    eventually("the warning", async || reports(&rig, "appendfsync always")).await;
    publish(&rig, "m").await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_primary_without_its_replica_is_reported_until_it_has_another() {
    let primary = Server::start(&SYNCED);
    let sentinel = Server::sentinel(primary.port);
    let watched = Rig::on(&format!("redis+sentinel://127.0.0.1:{}/main?db=1", sentinel.port), None).await;
    let direct = Rig::on(&primary.url(0), None).await;
    assert!(reports(&watched, "no failover is possible") && !reports(&direct, "no failover"));

    let mut replica = replica_of(&primary).await;
    eventually("both know the replica", async || !reports(&watched, "no failover") && direct.broker.guarantee().replicas == 1)
        .await;

    replica.kill();
    eventually("both report", async || [&watched, &direct].iter().all(|rig| reports(rig, "no failover is possible"))).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_follows_its_address_to_another_primary_but_not_to_a_replica() {
    let former = Server::start(&[]);
    let promoted = replica_of(&former).await;
    // The node never sees this replica, so it cannot be its loss that makes the node look at the address.
    run(&promoted, &format!("REPLICAOF 127.0.0.1 {}", server::free_port()));
    eventually("the replica leaves", async || former.command::<String>(0, &["INFO"]).contains("connected_slaves:0")).await;

    let address = Proxy::start(former.port);
    let broker = quiet_node(&address.url(), &Arc::new(AtomicU64::new(START_MS))).await;
    let reaches = async |server: &Server| {
        let (shards, name) = (&broker.node.executor.shards, format!("tcp_port:{}\r", server.port));
        let response = shards.call(0, &connection::Request::One(redis::cmd("INFO"))).await;
        response.is_ok_and(|values| redis::from_redis_value_ref::<String>(&values[0]).unwrap().contains(&name))
    };

    let mut observer = redis::Client::open(promoted.url(0)).unwrap().get_connection().unwrap();
    let mut visits = || {
        let stats: String = redis::cmd("INFO").arg("stats").query(&mut observer).unwrap();
        stats.lines().find(|line| line.starts_with("total_connections_received")).unwrap().to_owned()
    };
    let before = visits();
    address.redirect(promoted.port);
    eventually("the node looks at the address", async || visits() != before).await;
    // The node reads the role right after it has connected.
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(reaches(&former).await);

    run(&promoted, "REPLICAOF NO ONE");
    eventually("the node follows", async || reaches(&promoted).await).await;
}
