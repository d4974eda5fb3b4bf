//! Push to the node's own host.

use reqwest::Method;
use serde_json::json;

use super::{
    Caller, SUBSCRIBER,
    site::{Site, messages, send},
};
use crate::{
    fixture::{Backend, eventually, sink::Sink, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_push_to_loopback_is_denied_and_uses_no_delivery_attempt
);
for_one_backend!(a_push_to_loopback_can_be_allowed);

const MAX_ATTEMPTS: u32 = 5;

async fn subscribe(site: &Site, id: &str, endpoint: &str) {
    let subscription = json!({
        "topic": "projects/p1/topics/orders",
        "pushConfig": {"pushEndpoint": endpoint},
        "deadLetterPolicy": {"deadLetterTopic": "projects/p1/topics/dead", "maxDeliveryAttempts": MAX_ATTEMPTS},
    });
    site.as_root(&format!("PUT p1/subscriptions/{id}"), subscription).await;
}

/// The pushes of a subscription that the nodes did not send.
async fn unsent(site: &Site, id: &str) -> f64 {
    let parts = ["landline_subscription_push_requests_total{".to_owned(), format!("\"{id}\""), "\"internal\"".to_owned()];
    let mut total = 0.0;
    for admin in &site.fixture.admins {
        let (_, page) = send(site.request("anonymous", Method::GET, &format!("http://{admin}/metrics"))).await;
        let lines = page.lines().filter(|line| parts.iter().all(|part| line.contains(part.as_str())));
        total += lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum::<f64>();
    }
    total
}

async fn a_push_to_loopback_is_denied_and_uses_no_delivery_attempt(backend: Backend) {
    let (site, sink) = (Site::start(backend, &[]).await, Sink::start().await);
    let hosts = [("address", "127.0.0.1"), ("name", "localhost"), ("mapped", "[::ffff:127.0.0.1]"), ("unspecified", "0.0.0.0")];
    for (id, host) in hosts {
        subscribe(&site, id, &sink.url("/").replace("127.0.0.1", host)).await;
    }
    site.as_root("POST p1/topics/orders:publish", messages(1)).await;

    for (id, _) in hosts {
        eventually("more denials than attempts", SOON, async || unsent(&site, id).await > f64::from(MAX_ATTEMPTS)).await;

        let path = format!("/subscriptions/p1/{id}/diagnosis");
        eventually("the diagnosis", SOON, async || site.json("root", &path).await.to_string().contains("push_not_sent")).await;
    }
    assert_eq!(sink.count(), 0);

    let root = Caller::new(&site.fixture, Some(site.security.token("root")));
    for (id, _) in hosts {
        site.as_root(&format!("POST p1/subscriptions/{id}:modifyPushConfig"), json!({"pushConfig": {}})).await;

        let request = json!({"subscription": format!("projects/p1/subscriptions/{id}"), "maxMessages": 1});
        let pulled = root.call(&format!("{SUBSCRIBER}.Pull"), request).await.unwrap();
        assert_eq!(pulled["receivedMessages"][0]["deliveryAttempt"], 1, "{id}: {pulled}");
    }
}

async fn a_push_to_loopback_can_be_allowed(backend: Backend) {
    let (site, sink) = (Site::start(backend, &[("PUSH_INTERNAL_NETWORKS", "allow")]).await, Sink::start().await);
    subscribe(&site, "hook", &sink.url("/")).await;
    site.as_root("POST p1/topics/orders:publish", messages(1)).await;
    assert_eq!(sink.next().await.text(), "payload");
}
