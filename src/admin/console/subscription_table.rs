//! The table of subscriptions, which the overview and topic pages also show.

use std::{collections::HashMap, sync::Arc};

use askama::Template;
use http::StatusCode;

use super::{
    context::Context,
    exchange::{Failure, Frame, Response, render},
    format,
    names::{self, Search},
    states::StateFilter,
    table::{Column, Key, Table},
};
use crate::{
    admin::diagnosis::survey::Survey,
    connector::{
        diagnosis::status::{State, Status},
        monitor::inventory::Item,
        observer::traffic::Flow,
    },
};

/// Older backlogs are highlighted. The supplied alert rules use the same threshold.
const OLD_MS: u64 = 600_000;

const COLUMNS: &[Column<Row>] = &[
    Column { id: "project", label: "Project", is_numeric: false, key: |row| Key::Text(row.item.summary.name.project()) },
    Column { id: "name", label: "Subscription", is_numeric: false, key: |row| Key::Text(row.item.summary.name.id()) },
    Column { id: "state", label: "State", is_numeric: false, key: |row| Key::Number(f64::from(row.state() as u8)) },
    Column { id: "delivery", label: "Delivery", is_numeric: false, key: |row| Key::Text(row.item.summary.delivery) },
    Column { id: "consumers", label: "Consumers", is_numeric: true, key: |row| Key::Number(row.consumer_count() as f64) },
    Column { id: "backlog", label: "Backlog", is_numeric: true, key: |row| Key::Number(row.item.backlog().messages as f64) },
    Column { id: "age", label: "Oldest", is_numeric: true, key: |row| Key::Number(row.age_ms() as f64) },
    Column { id: "in_flight", label: "In flight", is_numeric: true, key: |row| Key::Number(row.item.backlog().in_flight as f64) },
    Column { id: "size", label: "Size", is_numeric: true, key: |row| Key::Number(row.bytes() as f64) },
    Column { id: "acknowledged", label: "Ack rate", is_numeric: true, key: |row| Key::Number(row.acknowledged) },
    Column { id: "topic", label: "Topic", is_numeric: false, key: |row| Key::Text(row.item.summary.topic.id()) },
];

pub struct Row {
    pub item: Item,
    pub status: Option<Arc<Status>>,
    acknowledged: f64,
    now_ms: u64,
}

impl Row {
    pub fn new(context: &Context, item: Item, status: Option<Arc<Status>>) -> Self {
        let acknowledged = context.rate(item.summary.queue.incarnation, Flow::Acknowledged);
        Self { item, status, acknowledged, now_ms: context.connector.engine().now_ms() }
    }

    pub fn state(&self) -> State {
        self.status.as_ref().map_or(State::Unknown, |status| status.state)
    }

    /// The summary of the most important finding.
    pub fn problem(&self) -> &str {
        self.status.as_ref().and_then(|status| status.findings.first()).map_or("", |finding| &finding.summary)
    }

    pub fn consumer_count(&self) -> usize {
        self.status.as_ref().map_or(0, |status| status.consumer_count)
    }

    pub fn path(&self) -> String {
        names::path_of("subscriptions", self.item.summary.name.as_str())
    }

    pub fn topic_path(&self) -> String {
        names::path_of("topics", self.item.summary.topic.as_str())
    }

    pub fn oldest(&self) -> String {
        format::age(self.item.backlog().oldest_ms, self.now_ms)
    }

    pub fn is_old(&self) -> bool {
        self.age_ms() > OLD_MS
    }

    pub fn size(&self) -> String {
        format::size(self.bytes())
    }

    pub fn ack_rate(&self) -> String {
        format::rate(self.acknowledged)
    }

    fn age_ms(&self) -> u64 {
        self.item.backlog().oldest_ms.map_or(0, |oldest_ms| self.now_ms.saturating_sub(oldest_ms))
    }

    fn bytes(&self) -> u64 {
        self.item.stats.as_ref().map_or(0, |stats| stats.backlog_bytes)
    }
}

/// Chooses a page of `items` by their last known backlogs, then reads the current backlogs of that page.
pub async fn table(
    context: &Context,
    path: &str,
    query: &HashMap<String, String>,
    survey: &Survey,
    items: Vec<Item>,
) -> Table<Row> {
    let now_ms = context.connector.engine().now_ms();
    let row = |item: Item| {
        let status = survey.status(&item).cloned();
        Row { now_ms, ..Row::new(context, item, status) }
    };
    let rows = items.into_iter().map(row).collect();
    let mut table = Table::new(path, query, COLUMNS, rows);
    let shown = table.rows.iter().map(|row| row.item.clone()).collect();
    let shown = context.refreshed(shown).await;
    table.rows.iter_mut().zip(shown).for_each(|(row, item)| row.item = item);
    table.sort_rows();
    table
}

#[derive(Template)]
#[template(path = "subscriptions.html")]
struct List {
    frame: Frame,
    search: Search,
    states: StateFilter,
    table: Table<Row>,
}

pub async fn list(context: Context) -> Result<Response, Failure> {
    let search = context.search().await?;
    let matches = |item: &Item| search.matches(item.summary.name.as_str(), &item.summary.keywords);
    let survey = context.survey().await?;
    let mut items = context.subscriptions(matches);
    let states = StateFilter::apply(&context, "/subscriptions", &survey, &mut items)?;
    let table = table(&context, "/subscriptions", &context.request.query, &survey, items).await;
    Ok(render(StatusCode::OK, &List { frame: context.frame("subscriptions", "Subscriptions"), search, states, table }))
}
