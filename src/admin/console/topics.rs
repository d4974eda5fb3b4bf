//! Topics: the list, and one with its settings and subscriptions.

use std::{collections::HashMap, sync::Arc};

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    actions::Actions,
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    flow::Diagram,
    format, keys,
    names::{self, Resource, Search},
    states::StateFilter,
    subscription_table,
    table::{Column, Key, Table},
};
use crate::{
    admin::diagnosis::survey::Survey,
    connector::{
        diagnosis::{installation::NodeFinding, status::State, topic::is_unencrypted},
        encryption::KeyState,
        monitor::inventory::TopicSummary,
        observer::traffic::Flow,
        operations::counters::Totals,
        resources::{deduplication::Deduplication, topics::StoredTopic},
    },
    model::{SubscriptionName, Topic, TopicName, resource::MessageTransform},
};

const COLUMNS: &[Column<Row>] = &[
    Column { id: "project", label: "Project", is_numeric: false, key: |row| Key::Text(row.topic.name.project()) },
    Column { id: "name", label: "Topic", is_numeric: false, key: |row| Key::Text(row.topic.name.id()) },
    Column { id: "problems", label: "Need attention", is_numeric: false, key: |row| Key::Number(-row.urgency()) },
    Column { id: "backlog", label: "Backlog", is_numeric: true, key: |row| Key::Number(row.sums.backlog as f64) },
    Column {
        id: "subscriptions",
        label: "Subscriptions",
        is_numeric: true,
        key: |row| Key::Number(row.sums.subscriptions as f64),
    },
    Column { id: "published", label: "Publish rate", is_numeric: true, key: |row| Key::Number(row.published) },
];

/// Totals over a topic's subscriptions.
#[derive(Clone, Copy, Default)]
struct Sums {
    subscriptions: usize,
    backlog: u64,
    errors: usize,
    warnings: usize,
    lacks_key: bool,
}

struct Row {
    topic: Arc<TopicSummary>,
    sums: Sums,
    published: f64,
    /// For its publishes, or for the messages of a subscription.
    lacks_key: bool,
    is_unencrypted: bool,
}

impl Row {
    fn path(&self) -> String {
        names::path_of("topics", self.topic.name.as_str())
    }

    fn problems(&self) -> usize {
        self.sums.errors + self.sums.warnings
    }

    fn urgency(&self) -> f64 {
        if self.lacks_key { f64::MAX } else { self.problems() as f64 }
    }

    fn publish_rate(&self) -> String {
        format::rate(self.published)
    }
}

fn rows(context: &Context, survey: &Survey, search: &Search) -> Vec<Row> {
    let mut sums: HashMap<u64, Sums> = HashMap::new();
    for item in context.connector.monitor.inventory.resources().subscriptions.values().filter(|item| !item.summary.is_detached) {
        sums.entry(item.summary.topic_incarnation).or_default().subscriptions += 1;
    }
    for item in &context.subscriptions(|item| !item.summary.is_detached) {
        let (sums, state) = (sums.entry(item.summary.topic_incarnation).or_default(), survey.state(item));
        sums.backlog += item.backlog().messages;
        sums.errors += usize::from(state == State::Error);
        sums.warnings += usize::from(state == State::Warning);
        sums.lacks_key |= keys::lacks_key(survey, item);
    }
    let row = |topic: &Arc<TopicSummary>| {
        let sums = sums.get(&topic.incarnation).copied().unwrap_or_default();
        Row {
            topic: topic.clone(),
            sums,
            published: context.rate(topic.incarnation, Flow::Published),
            lacks_key: sums.lacks_key || keys::finding_of(context, &topic.settings).is_some(),
            is_unencrypted: is_unencrypted(&topic.settings, context.connector.encryption()),
        }
    };
    context.topics().iter().filter(|topic| search.matches(topic.name.as_str(), &topic.keywords)).map(row).collect()
}

#[derive(Template)]
#[template(path = "topics.html")]
struct List {
    frame: Frame,
    search: Search,
    table: Table<Row>,
}

/// The list.
pub async fn list(context: Context) -> Result<Response, Failure> {
    let search = context.search().await?;
    let survey = context.survey().await?;
    let rows = rows(&context, &survey, &search);
    let table = Table::new("/topics", &context.request.query, COLUMNS, rows);
    Ok(render(StatusCode::OK, &List { frame: context.frame("topics", "Topics"), search, table }))
}

#[derive(Template)]
#[template(path = "topic.html")]
struct Page {
    frame: Frame,
    resource: Resource,
    findings: Vec<NodeFinding>,
    is_unencrypted: bool,
    publish_rate: String,
    counters: Vec<(&'static str, String)>,
    uncounted_nodes: Vec<String>,
    /// The number of subscriptions in the table.
    subscriptions: usize,
    /// The subscriptions of which the caller sees only the names.
    others: Vec<SubscriptionName>,
    states: StateFilter,
    diagram: Diagram,
    table: Table<subscription_table::Row>,
    subscribe_path: String,
    actions: Actions,
    settings: Vec<(&'static str, String)>,
    labels: Vec<(String, String)>,
    transforms: Vec<MessageTransform>,
    schema: Option<(String, String)>,
}

/// One topic.
pub async fn page(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = TopicName::new(&project, &id)?;
    let view = context.connector.resources.topics.get(&name).await?;
    let topic = &view.topic;
    let resource = Resource::new("topics", &project, &id, "");
    let (survey, totals) = tokio::join!(context.survey(), context.connector.operations.topic_totals(&name));
    let survey = survey?;
    let totals = totals?;
    let mut attached =
        context.subscriptions(|item| item.summary.topic_incarnation == topic.incarnation && !item.summary.is_detached);
    let subscriptions = attached.len();
    let (stored, _) = context.connector.resources.records.read_stored_topic(&name).await?;
    let findings = keys::of_topic(&context, &stored, &survey, &attached);
    let states = StateFilter::apply(&context, &resource.path, &survey, &mut attached)?;
    let table = subscription_table::table(&context, &resource.path, &context.request.query, &survey, attached).await;
    let schema = topic.schema_settings.as_ref().map(|settings| {
        let text = if view.schema_deleted { "deleted".to_owned() } else { settings.schema.to_string() };
        (text, names::path_of("schemas", settings.schema.as_str()))
    });
    let actions = Actions::of(&context, name.as_str(), topic.incarnation.to_string()).await;
    let page = Page {
        frame: context.frame("topics", name.id()),
        resource,
        findings,
        is_unencrypted: is_unencrypted(&stored, context.connector.encryption()),
        publish_rate: format::rate(context.rate(topic.incarnation, Flow::Published)),
        counters: counters(&totals, topic),
        uncounted_nodes: totals.missing_nodes,
        diagram: Diagram::of_topic(&context, &survey, &name, states.chosen),
        subscriptions,
        others: unlisted_subscriptions(&context, topic),
        states,
        table,
        subscribe_path: format!(
            "/subscriptions/new?project={}&topic={}",
            names::segment(&project),
            names::segment(name.as_str())
        ),
        actions,
        settings: settings(&stored, context.connector.encryption().state_of(&stored.key())),
        labels: topic.labels.clone().into_iter().collect(),
        transforms: topic.message_transforms.clone(),
        schema,
    };
    Ok(render(StatusCode::OK, &page))
}

fn unlisted_subscriptions(context: &Context, topic: &Topic) -> Vec<SubscriptionName> {
    let visible = context.access.visible("subscriptions");
    let resources = context.connector.monitor.inventory.resources();
    let names = resources.attached_to(topic.incarnation).map(|item| &item.summary.name);
    names.filter(|name| !visible.contains(name.project())).cloned().collect()
}

/// Empty if the topic has no counters of its own.
fn counters(totals: &Totals, topic: &Topic) -> Vec<(&'static str, String)> {
    let count = |name| totals.get(name).map(|count| count.to_string());
    let counters = [
        ("messages published", count("messages")),
        ("data received", totals.get("bytes").map(format::size)),
        ("requests rejected", count("rejected")),
        ("duplicates detected", count("duplicates").filter(|_| Deduplication::of(topic).is_some())),
    ];
    counters.into_iter().filter_map(|(label, value)| Some((label, value?))).collect()
}

fn settings(stored: &StoredTopic, key: KeyState) -> Vec<(&'static str, String)> {
    let topic = &stored.topic;
    let retention = topic.message_retention_ms.map(format::exact_duration);
    let mut settings = vec![("Message retention", retention.unwrap_or_else(|| "not set".into()))];
    let detection = match Deduplication::parse(&topic.labels) {
        Ok(found) => {
            found.map(|found| format!("by {}, for {}", found.attribute, format::exact_duration(found.window.as_millis() as u64)))
        }
        Err(_) => Some("off, because a label is invalid".into()),
    };
    settings.extend(detection.map(|text| ("Duplicate detection", text)));

    let expiry = match stored.expiry() {
        Some(expiry) => Some(format!("{}…, after {} without use", expiry.prefix, format::exact_duration(expiry.period_ms))),
        None => stored.has_unchecked_expiry().then(|| "off until the labels are set again".into()),
    };
    settings.extend(expiry.map(|text| ("Subscriptions that expire", text)));

    let key = match key {
        KeyState::Plain => None,
        KeyState::Encrypted(name) => Some(name),
        KeyState::Missing(name) => Some(format!("{name}. This node lacks the key, so publishes fail.")),
        KeyState::Unshared(name) => Some(format!("{name}. Another node lacks the key, so it encrypts nothing.")),
        KeyState::Ignored(name) => Some(format!("{name}. The key has not been created, so it encrypts nothing.")),
    };
    settings.extend(key.map(|text| ("Encryption key", text)));

    if let Some(schema) = &topic.schema_settings {
        settings.push(("Encoding", format!("{:?}", schema.encoding)));
        let pinned = [("First allowed revision", &schema.first_revision_id), ("Last allowed revision", &schema.last_revision_id)];
        settings.extend(pinned.into_iter().filter(|(_, id)| !id.is_empty()).map(|(label, id)| (label, id.clone())));
    }
    settings
}
