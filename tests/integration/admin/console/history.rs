//! The data behind the charts.

use reqwest::StatusCode;
use serde_json::Value;

use super::{Console, PASSWORD, POLL, path, texts};
use crate::{
    fixture::{Backend, Fixture, eventually, wait::SOON},
    for_every_backend, for_redis, for_two_nodes,
};

for_every_backend!(
    #[before_commit(Embedded)]
    every_node_charts_the_traffic_of_all_nodes
);
for_two_nodes!(
    #[before_commit()]
    a_restarted_node_charts_the_same_past
);
for_redis!(
    #[before_commit()]
    a_node_without_an_admin_port_reports_its_traffic,
    idle_backlogs_are_not_read_for_each_sample,
);

/// The messages published, delivered and acknowledged in the whole history, then the latest backlog and messages in flight.
async fn totals(console: &Console, path: &str) -> [u64; 5] {
    let chart: Value = serde_json::from_str(&console.page(&format!("/api/v1{path}/history")).await).unwrap();
    let column = |name: &str| chart[name].as_array().unwrap().iter().filter_map(Value::as_f64);
    let sum = |name: &str| (column(name).sum::<f64>() * chart["interval_seconds"].as_f64().unwrap()).round() as u64;
    let last = |name: &str| column(name).next_back().unwrap_or_default() as u64;
    [
        sum("published_per_second"),
        sum("delivered_per_second"),
        sum("acknowledged_per_second"),
        last("backlog_messages"),
        last("in_flight_messages"),
    ]
}

async fn expect(console: &Console, path: &str, expected: [u64; 5]) {
    eventually(&format!("{path}/history to show {expected:?}"), SOON, async || {
        tokio::time::sleep(POLL).await;
        let mut all = true;
        for _ in &console.urls {
            all &= totals(console, path).await == expected;
        }
        all
    })
    .await;
}

async fn every_node_charts_the_traffic_of_all_nodes(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| s.ack_deadline_seconds = 600).await;
    let idle = api.create_subscription("idle", &topic).await;
    for index in [0, console.urls.len() - 1] {
        let node = console.fixture.api_of_node(index, &api).await;
        node.publish(&topic, texts("m", 10)).await;
        let received = node.pull(&subscription, 4).await;
        node.ack(&subscription, &received[..3]).await;
    }
    expect(&console, &path(&subscription), [20, 8, 6, 14, 2]).await;
    expect(&console, &path(&idle), [20, 0, 0, 20, 0]).await;
    expect(&console, &path(&topic), [20, 8, 6, 34, 2]).await;
    expect(&console, "", [20, 8, 6, 34, 2]).await;

    for (name, counter) in [(&topic, "<b>20</b><span>messages published"), (&subscription, "<dt>Sent</dt><dd>8<")] {
        for _ in &console.urls {
            eventually(counter, SOON, async || console.page(&path(name)).await.contains(counter)).await;
        }
    }

    // A seek changes a backlog without any traffic, and a new subscription does not inherit the history of its name.
    assert_eq!(console.post(&format!("{}/purge", path(&idle)), &[("sure", "yes")]).await.0, StatusCode::OK);
    api.delete_subscription(&subscription).await;
    api.create_subscription("billing", &topic).await;
    expect(&console, "", [20, 8, 6, 0, 0]).await;
    expect(&console, &path(&subscription), [20, 0, 0, 0, 0]).await;
    assert_eq!(console.get("/api/v1/subscriptions/nobody/nothing/history").await.status(), StatusCode::NOT_FOUND);
}

async fn a_restarted_node_charts_the_same_past(backend: Backend) {
    let mut console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish(&topic, texts("m", 10)).await;
    expect(&console, "", [10, 0, 0, 10, 0]).await;
    assert_eq!(console.post(&format!("{}/purge", path(&subscription)), &[("sure", "yes")]).await.0, StatusCode::OK);

    // As in a rolling upgrade, neither process that saw the backlog remains.
    for index in 0..console.urls.len() {
        console.fixture.nodes[index].terminate();
        console.fixture.nodes[index].wait(SOON).unwrap();
        console.fixture.nodes[index].restart();

        let url = format!("{}/api/v1/history", console.urls[index]);
        eventually("the backlog before the purge", SOON, async || {
            tokio::time::sleep(POLL).await;
            let chart = console.http.get(&url).bearer_auth(PASSWORD).send().await.unwrap().text().await.unwrap();
            let chart: Value = serde_json::from_str(&chart).unwrap();
            chart["backlog_messages"].as_array().is_some_and(|backlogs| backlogs.contains(&10.into()))
        })
        .await;
    }
    expect(&console, "", [10, 0, 0, 0, 0]).await;
}

async fn a_node_without_an_admin_port_reports_its_traffic(backend: Backend) {
    let headless = Fixture::start(backend).await;
    let url = headless.redis.as_ref().unwrap().url();
    let console = Console::start_with(Backend::Embedded, true, &[("BROKER_URL", url.as_str())]).await;
    let api = headless.api().await;
    let (topic, _) = api.pair().await;
    eventually("the publishes to be charted", SOON, async || {
        api.publish(&topic, texts("m", 1)).await;
        tokio::time::sleep(POLL).await;
        totals(&console, "").await[0] > 0
    })
    .await;
}

async fn idle_backlogs_are_not_read_for_each_sample(backend: Backend) {
    let console = Console::start(backend).await;
    let api = console.fixture.api().await;
    let topic = api.create_topic("orders").await;
    let ids: Vec<_> = (0..100).map(|number| format!("idle-{number}")).collect();
    futures::future::join_all(ids.iter().map(|id| api.create_subscription(id, &topic))).await;
    api.publish(&topic, texts("m", 1)).await;
    expect(&console, "", [1, 0, 0, 100, 0]).await;
    let function_calls = || -> u64 {
        let info = console.fixture.redis.as_ref().unwrap().command(&["INFO", "commandstats"]).unwrap();
        info.split("cmdstat_fcall:calls=").nth(1).unwrap().split(',').next().unwrap().parse().unwrap()
    };
    // Other periodic work can read every backlog too, so one cheap interval is enough. It includes a check of all states.
    eventually("a sample with fewer calls than subscriptions", SOON, async || {
        let (before, chart) = (function_calls(), console.page("/api/v1/history").await);
        eventually("the next sample", SOON, async || {
            tokio::time::sleep(POLL).await;
            console.page("/api/v1/history").await != chart
        })
        .await;
        console.page("/topics").await.contains(">100 in error<") && function_calls() - before < 30
    })
    .await;
}
