//! The first page: totals, the largest backlogs, this node and its broker.

use std::{
    collections::HashMap,
    time::{SystemTime, UNIX_EPOCH},
};

use askama::Template;
use http::StatusCode;

use super::{
    BROKER_TIMEOUT, Visit,
    exchange::{Answer, Failure, Frame, render},
    format,
    subscription_table::{self, Row},
    table::Table,
};
use crate::{
    admin::{
        monitor::history::{Backlog, TOTAL},
        process,
    },
    broker::{Guarantee, MeasureValue},
    connector::traffic::Flow,
};

/// Subscriptions with the largest backlogs that are shown.
const LARGEST: usize = 10;

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    frame: Frame,
    ready: bool,
    node: String,
    connections: usize,
    uptime: String,
    memory: String,
    broker: &'static str,
    guarantee: Option<Guarantee>,
    measures: Vec<(&'static str, String)>,
    totals: Option<Totals>,
}

struct Totals {
    topics: usize,
    subscriptions: usize,
    /// Subscriptions whose backlog is not known.
    uncounted: usize,
    backlog: Backlog,
    size: String,
    delayed: u64,
    dead_letters: u64,
    oldest: String,
    published: String,
    acknowledged: String,
    largest: Table<Row>,
}

/// The page.
pub async fn page(visit: Visit) -> Result<Answer, Failure> {
    let (admin, connector) = (&visit.admin, &visit.connector);
    let ready = (admin.ready)().await;
    // The rest of the page is still useful while the broker is unreachable.
    let totals = tokio::time::timeout(BROKER_TIMEOUT, totals(&visit)).await.ok().and_then(Result::ok);
    let process = process::read();
    let since = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |now| now.as_secs_f64());
    let measures = connector.broker().measures().into_iter().filter_map(|measure| match measure.value {
        MeasureValue::Counter(value) => Some((measure.about, value.to_string())),
        MeasureValue::Gauge(value) if measure.name.ends_with("_bytes") => Some((measure.about, format::size(value as u64))),
        MeasureValue::Gauge(value) => Some((measure.about, value.to_string())),
        MeasureValue::Histogram(_) => None,
    });
    let page = Overview {
        frame: visit.frame("overview", "Overview"),
        ready,
        node: connector.options().node_id.clone(),
        connections: admin.open_connections(),
        uptime: process.map_or_else(String::new, |process| format::duration(since - process.started_at)),
        memory: process.map_or_else(String::new, |process| format::size(process.resident_bytes)),
        broker: connector.broker().capabilities().name,
        guarantee: connector.broker().guarantee(),
        measures: measures.collect(),
        totals: totals.filter(|_| ready),
    };
    Ok(render(StatusCode::OK, &page))
}

async fn totals(visit: &Visit) -> Result<Totals, Failure> {
    let inventory = visit.inventory().await?;
    let items = inventory.resources().subscriptions.values().cloned().collect();
    let query = HashMap::from([("sort".to_owned(), "-backlog".to_owned())]);
    let mut largest = subscription_table::table(visit, "/subscriptions", &query, items).await;
    largest.rows.truncate(LARGEST);
    largest.rows.retain(|row| row.item.backlog().messages > 0);
    let resources = inventory.resources();
    let stats = || resources.subscriptions.values().filter_map(|item| item.stats.as_ref());
    let mut backlog = Backlog::default();
    resources.subscriptions.values().for_each(|item| backlog.include(item.backlog()));
    Ok(Totals {
        topics: resources.topics.len(),
        subscriptions: resources.subscriptions.len(),
        uncounted: resources.subscriptions.len() - stats().count(),
        backlog,
        size: format::size(stats().map(|stats| stats.backlog_bytes).sum()),
        delayed: stats().map(|stats| stats.delayed_messages).sum(),
        dead_letters: stats().map(|stats| stats.dead_letters).sum(),
        oldest: format::age(backlog.oldest_ms, visit.connector.broker().now_ms()),
        published: format::rate(visit.rate(TOTAL, Flow::Published)),
        acknowledged: format::rate(visit.rate(TOTAL, Flow::Acknowledged)),
        largest,
    })
}
