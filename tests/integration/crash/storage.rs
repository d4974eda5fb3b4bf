//! The storage rule, which `landline verify` checks.

use std::time::{Duration, Instant};

use super::{
    installation::store::Store,
    rule::{Breach, Rule},
};
use crate::{fixture::redis::Redis, recovery::redis_repair::run};

/// A finding is final. Only a check that cannot finish is repeated, because a Cluster may still be recovering.
pub async fn check(store: &Store, recovery: Duration) -> Option<Breach> {
    if !matches!(store, Store::Redis(_) | Store::Sentinel(_) | Store::Cluster(_)) {
        return None;
    }

    let deadline = Instant::now() + recovery;
    loop {
        match run(&store.url(), &["verify"]).await {
            (0, _) => return None,
            (1, output) if Instant::now() < deadline => eprintln!("landline verify did not finish: {output}"),
            (_, output) => return Some(Rule::Storage.breach(output)),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_planted_leak_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::Redis(Redis::start(directory.path()));
    assert!(check(&store, Duration::ZERO).await.is_none());

    store.redis_servers()[0].command(&["SET", "gcp.sub.{p/deleted}:1:p:0000000000000001", "m"]).unwrap();

    assert!(check(&store, Duration::ZERO).await.is_some_and(|breach| breach.what.contains("leaked")));
}
