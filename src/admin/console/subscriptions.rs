//! The page of one subscription: its diagnosis, backlog, consumers and settings.

use std::sync::Arc;

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    actions::Actions,
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    flow::Diagram,
    format,
    names::{PAGE, Resource},
    subscription_table::Row,
};
use crate::{
    admin::diagnosis::diagnose,
    connector::{
        Stored,
        diagnosis::{Diagnosis, Finding, status::Status},
        monitor::inventory::Item,
    },
    model::{ExpirationPolicy, PushWrapper, Subscription, SubscriptionName, export::Export, resource::MessageTransform},
};

/// Names and labels.
const COUNTERS: [(&str, &str); 8] = [
    ("sent", "Sent"),
    ("acknowledged", "Acknowledged"),
    ("nacked", "Nacked"),
    ("extended", "Ack deadlines modified"),
    ("rejected", "Ack IDs rejected"),
    ("pulls", "Pull requests"),
    ("dead_lettered", "Dead-lettered"),
    ("expired", "Expired ack deadlines"),
];

#[derive(Template)]
#[template(path = "subscription.html")]
struct Page {
    frame: Frame,
    resource: Resource,
    actions: Actions,
    row: Row,
    idle: String,
    diagnosis: Option<Diagnosis>,
    diagram: Diagram,
    consumers: Vec<ConsumerRow>,
    counters: Vec<(&'static str, u64)>,
    uncounted_nodes: Vec<String>,
    settings: Vec<(&'static str, String)>,
    labels: Vec<(String, String)>,
    transforms: Vec<MessageTransform>,
}

impl Page {
    /// Whether a finding already links to the dead letters.
    fn offers_redrive(&self) -> bool {
        self.diagnosis.iter().flat_map(|diagnosis| &diagnosis.findings).any(Finding::suggests_redrive)
    }
}

struct ConsumerRow {
    principal: Option<String>,
    address: String,
    client: String,
    library: String,
    kind: String,
    node: String,
    connected: String,
    messages: String,
    bytes: String,
    at_limit: bool,
}

/// One subscription.
pub async fn page(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let connector = &context.connector;
    let name = SubscriptionName::new(&project, &id)?;
    let stored @ Stored { subscription, export, .. } = &connector.resources.records.read_stored_subscription(&name).await?.0;
    let item = Item::new(stored);
    let (survey, diagnosis, totals) = tokio::join!(
        context.survey(),
        diagnose(&context.admin, connector, context.operator.as_ref(), context.request.peer, &name),
        connector.operations.subscription_totals(&item.summary.queue)
    );
    let survey = survey?;
    let totals = totals?;
    let diagnosis = diagnosis.inspect_err(|error| tracing::debug!(%error, "cannot diagnose {name}")).ok();
    let item = context.refreshed(vec![item]).await.pop().ok_or_else(Failure::nothing)?;
    let row = Row::new(&context, item, diagnosis.as_ref().map(|diagnosis| Arc::new(Status::of(diagnosis))));
    let by_labels =
        connector.expiry.expiry_period_ms(&name).await.map(|period_ms| {
            ("Expires by its topic's labels", format!("after {} of inactivity", format::exact_duration(period_ms)))
        });
    let extended = (stored.extended_retention_ms > 0)
        .then(|| ("Message retention by its topic", format::exact_duration(stored.retention_ms())));
    let from_topic = by_labels.into_iter().chain(extended).collect();
    let mut actions = Actions::of(&context, name.as_str(), subscription.incarnation.to_string()).await;
    actions.scheduled = row.item.scheduled;
    let page = Page {
        actions,
        frame: context.frame("subscriptions", name.id()),
        resource: Resource::new("subscriptions", &project, &id, ""),
        idle: format::age(row.item.stats.as_ref().map(|stats| stats.last_active_ms), connector.engine().now_ms()),
        diagram: Diagram::of_subscription(&context, &survey, &row),
        row,
        consumers: diagnosis.as_ref().map(consumers).unwrap_or_default(),
        diagnosis,
        counters: COUNTERS.into_iter().filter_map(|(name, label)| Some((label, totals.get(name)?))).collect(),
        uncounted_nodes: totals.missing_nodes,
        settings: [export_settings(export), from_topic, settings(subscription, context.operator.is_some())].concat(),
        labels: subscription.labels.clone().into_iter().collect(),
        transforms: subscription.message_transforms.clone(),
    };
    Ok(render(StatusCode::OK, &page))
}

fn consumers(diagnosis: &Diagnosis) -> Vec<ConsumerRow> {
    let usage = |used: u64, limit: u64, show: fn(u64) -> String| {
        if limit == 0 { show(used) } else { format!("{} of {}", show(used), show(limit)) }
    };
    let rows = diagnosis.consumers.iter().take(PAGE).map(|consumer| ConsumerRow {
        principal: consumer.principal.clone(),
        address: consumer.address.clone(),
        client: format::visible(&format!("{} {}", consumer.client_id, consumer.user_agent)),
        library: consumer.library.clone(),
        kind: consumer.kind.to_string().replace('_', " "),
        node: consumer.node.clone(),
        connected: format::duration(consumer.connected_seconds as f64),
        messages: usage(consumer.outstanding_messages, consumer.max_outstanding_messages, |count| count.to_string()),
        bytes: usage(consumer.outstanding_bytes, consumer.max_outstanding_bytes, format::size),
        at_limit: consumer.at_limit,
    });
    rows.collect()
}

/// A URL without the parts that may be secret: its credentials and its query.
fn endpoint(endpoint: &str, in_full: bool) -> String {
    if in_full {
        return endpoint.to_owned();
    }
    let (address, query) = endpoint.split_once('?').map_or((endpoint, ""), |(address, _)| (address, "?…"));
    match address.split('/').nth(2).and_then(|authority| authority.rsplit_once('@')) {
        Some((credentials, _)) => address.replacen(&format!("{credentials}@"), "…@", 1) + query,
        None => address.to_owned() + query,
    }
}

fn settings(subscription: &Subscription, in_full: bool) -> Vec<(&'static str, String)> {
    let yes = |flag: bool| if flag { "yes" } else { "no" }.to_owned();
    let ms = format::exact_duration;
    let push = &subscription.push_config;
    let mut settings = vec![
        ("Ack deadline", format!("{} s", subscription.ack_deadline_seconds)),
        ("Message retention", ms(subscription.message_retention_ms)),
        ("Retain acknowledged messages", yes(subscription.retain_acked_messages)),
        ("Message ordering", yes(subscription.enable_message_ordering)),
        ("Exactly-once delivery", yes(subscription.enable_exactly_once_delivery)),
        ("Expires", expiration(&subscription.expiration_policy)),
    ];
    if !subscription.filter.is_empty() {
        settings.push(("Filter", subscription.filter.clone()));
    }
    if let Some(policy) = &subscription.retry_policy {
        settings.push(("Backoff", format!("{} to {}", ms(policy.minimum_backoff_ms), ms(policy.maximum_backoff_ms))));
    }
    if let Some(policy) = &subscription.dead_letter_policy {
        let topic = policy.dead_letter_topic.as_ref().map_or_else(|| "no topic".to_owned(), ToString::to_string);
        settings.push(("Dead-letter topic", topic));
        settings.push(("Maximum delivery attempts", policy.max_delivery_attempts.to_string()));
    }
    if !push.endpoint.is_empty() {
        settings.push(("Push endpoint", endpoint(&push.endpoint, in_full)));
        let wrapper = match push.wrapper {
            Some(PushWrapper::None { write_metadata: true }) => "none, with metadata",
            Some(PushWrapper::None { .. }) => "none",
            _ => "Pub/Sub",
        };
        settings.push(("Push wrapper", wrapper.to_owned()));
        settings.extend(push.oidc_token.iter().map(|token| ("Push service account", token.service_account_email.clone())));
    }
    settings
}

fn export_settings(export: &Export) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    if let Some(config) = &export.bigquery_config {
        let columns = match (config.use_topic_schema, config.use_table_schema) {
            (true, _) => "by the topic's schema",
            (_, true) => "by the table's schema",
            _ => "data",
        };
        settings.extend([("BigQuery table", config.table.clone()), ("Columns", columns.to_owned())]);
    }
    if let Some(config) = &export.cloud_storage_config {
        settings.extend([
            ("Cloud Storage bucket", config.bucket.clone()),
            ("File names", format!("{}…{}", config.filename_prefix, config.filename_suffix)),
            ("File format", if config.avro_config.is_some() { "Avro" } else { "text" }.to_owned()),
            ("Maximum file duration", format::exact_duration(config.max_duration.unsigned_abs())),
        ]);
    }
    settings
}

fn expiration(policy: &ExpirationPolicy) -> String {
    match policy {
        ExpirationPolicy::Never => "never".into(),
        ExpirationPolicy::After { seconds, .. } => {
            format!("after {} of inactivity", format::exact_duration(seconds.unsigned_abs() * 1000))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_of_an_endpoint_is_for_operators() {
        let url = "https://example.com/push?token=secret";
        assert_eq!(endpoint(url, false), "https://example.com/push?…");
        assert_eq!(endpoint(url, true), url);
    }
}
