//! `landline inspect`, for an operator at night.

use std::process::Command;

use crate::{
    fixture::{Backend, Fixture, OWN_ADDRESS, message, node::binary},
    for_durable_backends, for_redis,
};

for_durable_backends!(the_backlog_is_shown_whether_or_not_the_node_runs);
for_redis!(a_subscription_shows_its_counts_keys_and_leases);

fn inspect(fixture: &Fixture, subscription: &str) -> Result<String, String> {
    let mut command = Command::new(binary());
    let output = command.args(["inspect", subscription]).envs(fixture.nodes[0].spec.env.clone()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

async fn a_subscription_shows_its_counts_keys_and_leases(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish(&topic, (0..5).map(|n| message(n.to_string()))).await;
    let received = api.pull(&subscription, 3).await;
    api.ack(&subscription, &received[..1]).await;
    let text = inspect(&fixture, &subscription).unwrap();
    let value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name} in\n{text}"));
        line[name.len()..].trim().to_owned()
    };
    assert!(value("unacknowledged").starts_with("4 messages, "), "{text}");
    assert_eq!(value("leased"), "2");
    assert!(value("oldest unacknowledged message").starts_with("published "), "{text}");
    let id = subscription.rsplit('/').next().unwrap();
    assert!(value("key").starts_with(&format!("gcp.sub.{{{}/{id}}}:", api.project)), "{text}");
    assert!(value("chunks in delivery").starts_with("1 "), "{text}");
    let lease = text.lines().find(|line| line.starts_with("lease ")).unwrap();
    assert!(lease.contains("2 messages of chunk") && lease.contains("s left"), "{lease}");
    // The short form of the name does as well.
    assert!(inspect(&fixture, &format!("{}/{id}", api.project)).is_ok());
    let missing = inspect(&fixture, "p/none").unwrap_err();
    assert!(missing.contains("there is no such subscription"), "{missing}");
}

async fn the_backlog_is_shown_whether_or_not_the_node_runs(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["a", "b", "c"]).await;
    api.pull(&subscription, 2).await;
    let check = |fixture: &Fixture| {
        let text = inspect(fixture, &subscription).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("unacknowledged 3 messages") && text.contains("leased 2"), "{text}");
        assert!(inspect(fixture, "p/none").unwrap_err().contains("there is no such subscription"));
    };
    check(&fixture);
    fixture.nodes[0].kill();
    check(&fixture);
}
