//! Redis memory and traffic are proportional to the work.

use super::{server::Server, *};

#[tokio::test]
async fn creating_a_subscription_does_not_read_the_others() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    for number in 1..=300 {
        rig.queue(number, |_| {}).await;
    }
    let _: String = server.command(0, &["CONFIG", "RESETSTAT"]);
    for number in 301..=320 {
        rig.queue(number, |_| {}).await;
    }
    let info = server.info("stats");
    let sent: u64 = info.lines().find_map(|line| line.strip_prefix("total_net_output_bytes:")).unwrap().parse().unwrap();
    assert!(sent < 40_000, "Redis sent {sent} bytes for 20 subscriptions");
}
