//! Pods with a replica and a Sentinel return with new addresses, and the other Sentinels remember the old ones.

use crate::fixture::{
    Backend, Fixture, OWN_ADDRESS,
    api::publish_request,
    eventually, message,
    ports::Host,
    redis::{Redis, Sentinel},
    wait::SOON,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn stale_sentinels_are_reported_and_a_node_serves_while_all_others_agree() {
    let directory = tempfile::tempdir().unwrap();
    let mut redis = Sentinel::start_on(&[Host::LOCAL; 3], 3, directory.path());
    let url = redis.url();
    let name = url.rsplit('/').next().unwrap();
    let fixture = Fixture::start_with(Backend::Embedded, &[("BROKER_URL", &url), ("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let api = fixture.api().await;
    let (topic, _) = api.pair().await;

    let publishes = async || api.call(publish_request(&topic, [message("m")])).await.is_ok();
    let reports = async |stale: usize| {
        let page = reqwest::get(format!("http://{}/metrics", fixture.admins[0])).await.unwrap().text().await.unwrap();
        page.contains(&format!("\nlandline_broker_stale_sentinels {stale}\n"))
    };
    assert!(reports(0).await);

    let (primary, replica) = redis.wait_for_pair();
    let primary = redis.servers[primary].address();
    redis.servers[replica] = Redis::start_with(directory.path(), &["--replicaof", "127.0.0.1", &primary.port().to_string()]);
    for known in 4..=6 {
        redis.watchers[2].kill();
        if known == 5 {
            eventually("the replacement to be missed", SOON, async || reports(2).await).await;
            eventually("two of four Sentinels to suffice", SOON, async || publishes().await).await;
        }

        redis.watchers[2] = Redis::launch_sentinel_on(Host::LOCAL, directory.path(), primary, 2);
        let has_met = |sentinel: &Redis| sentinel.responds(&["INFO", "sentinel"], &format!("sentinels={known}"));
        eventually("the new Sentinel to be known", SOON, async || redis.watchers[..2].iter().all(has_met)).await;
        eventually("another stale entry", SOON, async || reports(known - 3).await).await;
    }

    assert!(fixture.nodes[0].log_tail().contains(&format!("SENTINEL RESET {name}")));
    eventually("three of three Sentinels to confirm the primary", SOON, async || publishes().await).await;

    redis.watchers[2].kill();
    eventually("two of six Sentinels not to suffice", SOON, async || !publishes().await).await;

    for sentinel in &redis.watchers[..2] {
        sentinel.command(&["SENTINEL", "RESET", name]).unwrap();
    }
    eventually("the remedy to work", SOON, async || reports(0).await && publishes().await).await;
}
