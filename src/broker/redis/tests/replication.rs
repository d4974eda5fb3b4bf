//! Durability with default settings: replicas, unsafe server settings, and Sentinels that disagree.

use std::io::{Read, Write};

use super::{server::Server, *};
use crate::broker::{Guarantee, conformance::Shorthand};

pub const SYNCED: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

pub fn run(server: &Server, command: &str) {
    server.command::<()>(0, &command.split(' ').collect::<Vec<_>>());
}

pub async fn replica_of(primary: &Server) -> Server {
    let replica = Server::start(&["--replicaof", "127.0.0.1", &primary.port.to_string()]);
    eventually("the initial sync", async || {
        let mut connection = redis::Client::open(primary.url(0)).unwrap().get_connection().unwrap();
        redis::pipe().set("probe", 1).ignore().cmd("WAIT").arg(1).arg(200).query::<(u32,)>(&mut connection).unwrap() == (1,)
    })
    .await;
    replica
}

pub async fn publish(rig: &Rig, text: &str) -> Result<Appended, EngineError> {
    rig.append(vec![EncodedMessage::encode(text.as_bytes(), [], "")], Vec::new()).await
}

pub fn url_without_config(server: &Server) -> String {
    run(server, &format!("ACL SETUSER app on >pw {}", conformance::redis_process::documented_permissions().join(" ")));
    server.url(0).replace("redis://", "redis://app:pw@")
}

async fn guarantee(url: &str, durability: Durability) -> Result<Guarantee, String> {
    judged(url, Options { durability, ..Options::default() }).await
}

/// What `check-config` and a starting node find.
pub async fn judged(url: &str, options: Options) -> Result<Guarantee, String> {
    let probed = probe(url.into(), options.clone()).await.and_then(|probed| match probed {
        Probed::Suitable(guarantee) => Ok(guarantee),
        Probed::Unsuitable(error) => Err(error),
    });
    let started = Redis::start_if_durable(url.into(), options).await.map(|node| node.guarantee());
    assert_eq!(probed, started);
    started.map_err(|error| error.to_string())
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn only_durability_none_confirms_what_a_replica_lacks() {
    for durability in [Durability::AsConfigured, Durability::Fsync, Durability::None] {
        let primary = Server::start(&SYNCED);
        let replica = replica_of(&primary).await;
        let mut rig = Rig::with(&primary.url(0), None, durability).await;
        rig.queue(1, |_| {}).await;
        replica.pause(true);
        let opted_out = durability == Durability::None;
        assert_eq!(publish(&rig, "m").await.is_ok(), opted_out, "{durability:?}");
        let guarantee = rig.broker.guarantee();
        assert_eq!(guarantee.to_string(), if opted_out { "fsync" } else { "fsync, replicas:1" });
        assert_eq!(guarantee.risks.len(), usize::from(opted_out));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_unreplicated_message_is_neither_delivered_nor_stored_again_by_retries() {
    let primary = Server::start(&[]);
    let replica = replica_of(&primary).await;
    let mut rig = Rig::on(&primary.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    replica.pause(true);
    for _ in 0..2 {
        assert!(publish(&rig, "m").await.unwrap_err().to_string().contains("0 of 1 replicas"));
    }
    assert!(rig.broker.leased(lease_request(&queue, &rig.session(&queue), 5)).await.is_err());
    replica.pause(false);
    eventually("the release", async || rig.broker.stats(&queue).await.unwrap().outstanding_messages == 0).await;
    assert_eq!(rig.texts(&queue, 5).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn neither_a_duplicate_nor_a_release_is_confirmed_before_the_replica_has_it() {
    let primary = Server::start(&[]);
    let replica = replica_of(&primary).await;
    let mut rig = Rig::with(&primary.url(0), None, Durability::Replicas(1)).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["leased"]).await;
    let leased = [rig.pull(&queue, 1).await[0].token];
    let append = rig.routed(vec![EncodedMessage::encode(b"once", [], "")], Vec::new()).await.unwrap();
    let once = || rig.broker.append_once(append.clone(), Keys { hashes: vec![Some(1)], window_ms: 600_000, limit: 10 });
    replica.pause(true);
    let (first, duplicate, released) = tokio::join!(once(), once(), rig.broker.release(&queue, &leased));
    assert!(first.is_err() && duplicate.is_err() && released.is_err());
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_whose_caller_leaves_while_it_waits_is_not_stored() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let abandoned = rig.routed(vec![EncodedMessage::encode(b"abandoned", [], "")], Vec::new()).await.unwrap();
    assert!(futures::FutureExt::now_or_never(rig.broker.append(abandoned)).is_none());
    publish(&rig, "kept").await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["kept"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replica_added_later_is_awaited_until_it_is_removed() {
    let primary = Server::start(&[]);
    let mut rig = Rig::on(&primary.url(0), None).await;
    rig.queue(1, |_| {}).await;
    let replicas = || rig.broker.guarantee().replicas;
    assert_eq!(replicas(), 0);
    let mut replica = replica_of(&primary).await;
    eventually("the replica counts", async || publish(&rig, "m").await.is_ok() && replicas() == 1).await;
    replica.kill();
    // A new connection must not forget it: a promotion closes connections too.
    run(&primary, "CLIENT KILL TYPE normal");
    eventually("the reconnection", async || rig.broker.ready().await.is_ok()).await;
    assert!(publish(&rig, "m").await.is_err());
    eventually("the primary serves alone", async || publish(&rig, "m").await.is_ok()).await;
    assert_eq!(replicas(), 0);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_primary_that_its_address_no_longer_leads_to_confirms_nothing() {
    let primary = Server::start(&[]);
    let promoted = replica_of(&primary).await;
    let address = super::proxy::Proxy::start(primary.port);
    let mut rig = Rig::on(&address.url(), None).await;
    let queue = rig.queue(1, |_| {}).await;

    run(&promoted, "REPLICAOF NO ONE");
    address.redirect(promoted.port);
    eventually("a publish is confirmed", async || publish(&rig, "m").await.is_ok()).await;

    assert_eq!(quiet_node(&promoted.url(0), &rig.clock).await.stats(&queue).await.unwrap().undelivered_messages, 1);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replica_that_joins_does_not_stand_in_for_one_that_was_promoted() {
    let primary = Server::start(&[]);
    let promoted = replica_of(&primary).await;
    let mut rig = Rig::on(&primary.url(0), None).await;
    rig.queue(1, |_| {}).await;
    run(&promoted, "REPLICAOF NO ONE");
    let _joined = replica_of(&primary).await;
    assert!(publish(&rig, "m").await.unwrap_err().to_string().contains("1 of 2 replicas"));
    eventually("the replica times out", async || publish(&rig, "m").await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_disconnected_replica_is_awaited_while_sentinel_could_promote_it() {
    let primary = Server::start(&[]);
    let mut replica = replica_of(&primary).await;
    let sentinel = Server::sentinel(primary.port);
    run(&sentinel, "SENTINEL SET main down-after-milliseconds 5000");
    eventually("the Sentinel knows the replica", async || {
        sentinel.command::<Vec<Vec<String>>>(0, &["SENTINEL", "REPLICAS", "main"]).concat().contains(&"ok".to_owned())
    })
    .await;
    let mut rig = Rig::on(&primary.url(0), None).await;
    rig.queue(1, |_| {}).await;
    run(&replica, "CONFIG SET masteruser nobody masterauth wrong");
    run(&primary, "CLIENT KILL TYPE replica");
    let options = Options { set_clock: Some(rig.clock.clone()), ..Options::default() };
    rig.broker = Redis::start(&format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port), options).await.unwrap();
    assert!(publish(&rig, "m").await.unwrap_err().to_string().contains("0 of 1 replicas"));
    replica.kill();
    eventually("the primary serves alone", async || publish(&rig, "m").await.is_ok()).await;
}

/// A node behind a Sentinel that knows the state of every replica.
async fn behind_sentinel(primary: &Server, replicas: usize) -> (Server, Rig) {
    let sentinel = Server::sentinel(primary.port);
    // A busy machine must not cause a failover.
    run(&sentinel, "SENTINEL SET main quorum 2");
    eventually("the Sentinel knows the replicas", async || {
        let known = sentinel.command::<Vec<Vec<String>>>(0, &["SENTINEL", "REPLICAS", "main"]).concat();
        known.iter().filter(|value| *value == "ok").count() == replicas
    })
    .await;
    let mut rig = Rig::on(&format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port), None).await;
    rig.queue(1, |_| {}).await;
    (sentinel, rig)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_frozen_replica_is_given_up_and_awaited_again_when_it_returns() {
    let primary = Server::start(&[]);
    let (frozen, _healthy) = (replica_of(&primary).await, replica_of(&primary).await);
    eventually("both are online", async || primary.info("replication").matches("state=online").count() == 2).await;
    let (_sentinel, watched) = behind_sentinel(&primary, 2).await;
    let mut direct = Rig::with(&primary.url(1), None, Durability::Replicas(1)).await;
    direct.queue(1, |_| {}).await;
    let awaits = async |count| {
        let confirmed = async |rig: &Rig| publish(rig, "m").await.is_ok() && rig.broker.guarantee().replicas == count;
        tokio::join!(confirmed(&watched), confirmed(&direct)) == (true, true)
    };
    frozen.pause(true);
    eventually("publishes are confirmed without it", async || awaits(1).await).await;
    frozen.pause(false);
    eventually("it counts again", async || awaits(2).await).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replica_that_was_down_during_a_failover_is_awaited_as_soon_as_sentinel_reaches_it() {
    let primary = Server::start(&[]);
    let (frozen, _healthy) = (replica_of(&primary).await, replica_of(&primary).await);
    eventually("both are online", async || primary.info("replication").matches("state=online").count() == 2).await;
    let mut rig = Rig::on(&primary.url(0), None).await;
    rig.queue(1, |_| {}).await;
    frozen.pause(true);
    // Like one that has just completed a failover, this Sentinel has no run ID for the frozen replica.
    let sentinel = Server::sentinel(primary.port);
    run(&sentinel, "SENTINEL SET main quorum 2");
    let replicas = || sentinel.command::<Vec<Vec<String>>>(0, &["SENTINEL", "REPLICAS", "main"]).concat();
    eventually("it is marked as down", async || replicas().iter().any(|value| value.contains("s_down"))).await;
    let options = Options { set_clock: Some(rig.clock.clone()), ..Options::default() };
    rig.broker = Redis::start(&format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port), options).await.unwrap();
    let awaits = async |count| publish(&rig, "m").await.is_ok() && rig.broker.guarantee().replicas == count;
    eventually("publishes are confirmed without it", async || awaits(1).await).await;
    // The periodic poll would find the replica too, but only after seconds in which it can be promoted.
    let clients = || sentinel.command::<String>(0, &["CLIENT", "LIST"]);
    eventually("the node listens for two failover events, returning servers and new Sentinels", async || {
        clients().contains(" sub=4 ")
    })
    .await;
    frozen.pause(false);
    eventually("it counts again", async || awaits(2).await).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_frozen_replica_with_priority_0_fails_no_publish_and_is_no_substitute() {
    let primary = Server::start(&[]);
    let (backup, promotable) = (replica_of(&primary).await, replica_of(&primary).await);
    run(&backup, "CONFIG SET replica-priority 0");
    let (_sentinel, rig) = behind_sentinel(&primary, 2).await;
    backup.pause(true);
    publish(&rig, "m").await.unwrap();
    backup.pause(false);
    promotable.pause(true);
    assert!(publish(&rig, "m").await.unwrap_err().to_string().contains("replicas have the write"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replica_that_is_promoted_just_after_its_priority_was_raised_has_every_confirmed_message() {
    let primary = Server::start(&[]);
    let standby = replica_of(&primary).await;
    run(&standby, "CONFIG SET replica-priority 0");
    let (sentinel, rig) = behind_sentinel(&primary, 1).await;
    publish(&rig, "before").await.unwrap();
    // A frozen Sentinel stands for the time until the node hears of the failover.
    sentinel.pause(true);
    run(&standby, "CONFIG SET replica-priority 100");
    run(&standby, "REPLICAOF NO ONE");
    assert!(publish(&rig, "after").await.unwrap_err().to_string().contains("0 of 1 replicas"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_backup_tool_that_never_acknowledges_fails_no_publish() {
    for handshake in ["", "REPLCONF listening-port 1\r\n"] {
        let primary = Server::start(&[]);
        let _replica = replica_of(&primary).await;
        let mut rig = Rig::on(&primary.url(0), None).await;
        rig.queue(1, |_| {}).await;
        let mut tool = std::net::TcpStream::connect(("127.0.0.1", primary.port)).unwrap();
        if !handshake.is_empty() {
            tool.write_all(handshake.as_bytes()).unwrap();
            tool.read_exact(&mut [0; 5]).unwrap();
        }
        tool.write_all(b"SYNC\r\n").unwrap();
        eventually("it is online", async || primary.info("replication").matches("state=online").count() == 2).await;
        publish(&rig, "m").await.unwrap();
        assert_eq!(rig.broker.guarantee().replicas, 1);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_user_without_wait_is_rejected_once_there_is_a_replica() {
    let primary = Server::start(&[]);
    run(&primary, "ACL SETUSER app on >pw ~gcp.* &gcp.* +@all -wait");
    let url = primary.url(0).replace("redis://", "redis://app:pw@");
    let mut rig = Rig::on(&url, None).await;
    rig.queue(1, |_| {}).await;
    let _replica = replica_of(&primary).await;
    assert!(guarantee(&url, Durability::AsConfigured).await.unwrap_err().contains("allow WAIT"));
    guarantee(&url, Durability::None).await.unwrap();
    eventually("the running node is not ready", async || {
        publish(&rig, "m").await.is_err() && rig.broker.ready().await.is_err_and(|e| e.to_string().contains("allow WAIT"))
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_primary_replicates_leases_and_acks() {
    let primary = Server::start(&[]);
    let _replica = replica_of(&primary).await;
    let mut rig = Rig::with(&primary.url(0), None, Durability::Replicas(1)).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    run(&primary, "CONFIG SET maxmemory 1");
    assert!(matches!(publish(&rig, "more").await, Err(EngineError::Full(_))));
    let leased = rig.pull(&queue, 1).await;
    assert_eq!(rig.ack(&queue, &leased).await, [Outcome::Done]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn eviction_is_detected_without_config_at_the_start_and_later() {
    let server = Server::start(&["--maxmemory", "64mb"]);
    let url = url_without_config(&server);
    let rig = Rig::on(&url, None).await;
    run(&server, "CONFIG SET maxmemory-policy allkeys-lru");
    assert!(guarantee(&url, Durability::AsConfigured).await.unwrap_err().contains("allkeys-lru"));
    eventually("the recheck", async || rig.broker.ready().await.is_err_and(|e| e.to_string().contains("allkeys-lru"))).await;
    run(&server, "CONFIG SET maxmemory-policy noeviction");
    eventually("the recovery", async || rig.broker.ready().await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn fsync_is_reported_only_if_it_is_verified() {
    let server = Server::start(&SYNCED);
    let (full, restricted) = (server.url(0), url_without_config(&server));
    assert_eq!(guarantee(&full, Durability::AsConfigured).await, Ok(Guarantee { fsync: true, ..Guarantee::default() }));
    run(&server, "ACL SETUSER app -@connection +auth +ping +select");
    assert!(guarantee(&restricted, Durability::Fsync).await.unwrap_err().contains("cannot be verified"));
    for (setting, url) in
        [("no-appendfsync-on-rewrite yes", &full), ("appendfsync everysec", &full), ("appendonly no", &restricted)]
    {
        run(&server, &format!("CONFIG SET {setting}"));
        assert!(guarantee(url, Durability::Fsync).await.unwrap_err().ends_with(setting));
        assert!(guarantee(url, Durability::AsConfigured).await.unwrap_err().contains(setting));
        let weaker = guarantee(url, Durability::None).await.unwrap();
        assert!(!weaker.fsync && weaker.risks[0].contains(setting), "{weaker:?}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn managed_persistence_removes_only_the_risks_that_a_node_cannot_judge() {
    let server = Server::start(&SYNCED);
    let restricted = url_without_config(&server);
    run(&server, "ACL SETUSER app -@connection +auth +ping +select");
    let managed = format!("{restricted}?persistence=managed");
    for setting in ["appendonly yes", "appendonly no"] {
        run(&server, &format!("CONFIG SET {setting}"));
        let advice = guarantee(&restricted, Durability::AsConfigured).await.unwrap_err();
        assert!(advice.contains("add persistence=managed"), "{advice}");
        let found = guarantee(&managed, Durability::AsConfigured).await.unwrap();
        assert!(found.risks.is_empty() && found.declared[0].contains("persistence=managed"), "{found:?}");
    }
    assert!(guarantee(&managed, Durability::Fsync).await.unwrap_err().ends_with("appendonly no"));

    run(&server, "CONFIG SET appendonly yes appendfsync everysec");
    let idle = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0";
    eventually("the end of the rewrite", async || server.info("persistence").contains(idle)).await;
    let error = guarantee(&managed, Durability::Fsync).await.unwrap_err();
    assert!(error.contains("fsync cannot be verified") && !error.contains("persistence=managed"), "{error}");

    let visible = guarantee(&format!("{}?persistence=managed", server.url(0)), Durability::AsConfigured).await.unwrap();
    assert!(visible.risks[0].contains("appendfsync everysec"), "{visible:?}");

    let error = crate::broker::redis::address::Address::parse("redis://host?persistence=yes").unwrap_err();
    assert_eq!(error, "persistence must be managed or left out; found 'yes'");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_stale_sentinel_listed_first_is_outvoted() {
    let (mut former, current) = (Server::start(&[]), Server::start(&SYNCED));
    let sentinels = [former.port, current.port, current.port].map(Server::sentinel);
    let hosts = sentinels.each_ref().map(|sentinel| format!("127.0.0.1:{}", sentinel.port));
    let url = format!("valkey+sentinel://{}/main", hosts.join(","));
    // Only the current primary passes the check for fsync.
    guarantee(&url, Durability::Fsync).await.unwrap();
    former.kill();
    guarantee(&url, Durability::Fsync).await.unwrap();
    sentinels[0].pause(true);
    guarantee(&url, Durability::Fsync).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn calls_to_a_cluster_that_is_down_open_no_connections() {
    let server = Server::start(&["--cluster-enabled", "yes", "--cluster-port", &server::free_port().to_string()]);
    run(&server, "CLUSTER ADDSLOTSRANGE 0 16383");
    let is_up = || server.command::<String>(0, &["CLUSTER", "INFO"]).contains("cluster_state:ok");
    eventually("the Cluster is up", async || is_up()).await;
    let mut rig = Rig::on(&format!("valkey+cluster://127.0.0.1:{}", server.port), None).await;
    let queue = rig.queue(1, |_| {}).await;
    run(&server, "CLUSTER DELSLOTS 0");
    eventually("the Cluster is down", async || !is_up()).await;
    run(&server, "CONFIG RESETSTAT");
    let calls = futures::future::join_all((0..50).map(|_| rig.broker.stats(&queue))).await;
    assert!(calls.iter().all(Result::is_err));
    let opened: u32 = server.command::<redis::InfoDict>(0, &["INFO", "stats"]).get("total_connections_received").unwrap();
    // This INFO, and the notification channel if it was late.
    assert!(opened <= 2, "{opened} connections");
}
