//! A server that hides when it syncs is tested or declared. Only Redis 7.2 and newer can be tested.

use super::{
    replication::{SYNCED, judged, replica_of, run, url_without_config},
    server::Server,
    *,
};
use crate::broker::Guarantee;

async fn declaring(url: &str, list: &str) -> Result<Guarantee, String> {
    judged(url, Options { declarations: Declarations::parse(list).unwrap(), ..Options::default() }).await
}

fn can_be_tested(server: &Server) -> bool {
    server.try_command::<()>(0, &["WAITAOF", "0", "0", "1"]).is_ok()
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_hidden_server_that_syncs_is_verified_or_declared_also_when_it_is_full() {
    let server = Server::start(&SYNCED);
    let url = url_without_config(&server);

    for max_memory in [0, 1] {
        run(&server, &format!("CONFIG SET maxmemory {max_memory}"));
        let (undeclared, declared) = (declaring(&url, "").await, declaring(&url, "appendfsync-always").await.unwrap());

        if can_be_tested(&server) {
            assert_eq!(undeclared, Ok(Guarantee { fsync: true, ..Guarantee::default() }));
            assert_eq!(undeclared, Ok(declared));
            assert!(server.command::<i64>(0, &["TTL", &keys::sync_test(0)]) > 0);
        } else {
            assert!(undeclared.unwrap_err().contains("add appendfsync-always to DURABILITY_DECLARATIONS"));
            assert!(declared.risks.is_empty() && declared.declared[0].contains("appendfsync-always"), "{declared:?}");
            assert_eq!(server.keys("gcp.sync-test*"), [""; 0]);
        }
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_hidden_server_that_does_not_sync_is_rejected_although_it_is_busy() {
    let server = Server::start(&["--appendonly", "yes"]);
    let url = url_without_config(&server);
    let mut reader = redis::Client::open(server.url(0)).unwrap().get_multiplexed_async_connection().await.unwrap();
    // Cycles without a write make some releases report unsynced writes as synced.
    let reads = async { while redis::cmd("PING").exec_async(&mut reader).await.is_ok() {} };

    let checks = async {
        for policy in ["everysec", "no"] {
            run(&server, &format!("CONFIG SET appendfsync {policy}"));
            assert!(matches!(probe(url.as_str().into(), Options::default()).await, Ok(Probed::Unsuitable(_))), "{policy}");
            assert!(Redis::start_if_durable(url.as_str().into(), Options::default()).await.is_err(), "{policy}");
        }
    };
    tokio::select! {
        () = reads => panic!("the reads have failed"),
        () = checks => {}
    }

    assert_eq!(declaring(&url, "appendfsync-always").await.is_err(), can_be_tested(&server));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_accepted_loss_keeps_the_wait_for_replicas_and_needs_the_file() {
    let primary = Server::start(&["--appendonly", "yes", "--appendfsync", "no"]);
    let _replica = replica_of(&primary).await;
    assert!(declaring(&primary.url(0), "appendfsync-always").await.unwrap_err().contains("add accept-unsynced"));

    for url in [primary.url(0), url_without_config(&primary)] {
        let found = declaring(&url, "accept-unsynced").await.unwrap();
        assert_eq!((found.fsync, found.replicas, found.risks.len(), found.declared.len()), (false, 1, 0, 1), "{found:?}");
    }

    run(&primary, "CONFIG SET appendonly no");
    assert!(declaring(&primary.url(0), "accept-unsynced").await.unwrap_err().contains("appendonly no"));
}
