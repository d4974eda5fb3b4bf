//! `landline diagnose`.

mod storage;

use std::{pin::pin, time::Duration};

use clap::Args;
use futures::future::maybe_done;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use super::{
    AdminClient, AdminError, AdminOptions, Conclusion, DefaultProject, Operation, OperationError, escape, items, print,
    resource_path, text,
};
use crate::connector::diagnosis::{causes, installation::NodeFinding, status::State};

const MAX_LISTED_CONSUMERS: usize = 20;
/// How much longer the subscriptions are waited for, once the broker is known to be unavailable.
const WAIT_WITHOUT_BROKER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct Diagnose {
    /// A subscription or a topic: its ID, PROJECT/ID or full name. Without it, the whole installation is checked
    #[arg(value_name = "NAME")]
    name: Option<String>,

    #[command(flatten)]
    project: DefaultProject,

    /// List the largest holders of storage, even if space is not short. Without NAME, examine no subscription
    #[arg(long)]
    storage: bool,

    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Diagnose {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (self.name.as_deref(), &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let path = self.path()?;
        let mut examine = pin!(maybe_done(self.examine(client, &path)));

        let mut check = pin!(self.installation(client));
        let installation = tokio::select! {
            findings = &mut check => findings,
            () = &mut examine => check.await,
        };

        let has_failed = installation.iter().any(|finding| finding["severity"] == "error");
        if installation.iter().any(|finding| finding["cause"] == causes::BROKER_UNAVAILABLE.name) {
            let _ = tokio::time::timeout(WAIT_WITHOUT_BROKER, &mut examine).await;
        } else {
            examine.as_mut().await;
        }

        let mut result = match examine.take_output() {
            Some(Ok(result)) => result,
            Some(Err(error)) if !has_failed || error.status.is_some_and(|status| status.is_client_error()) => {
                return Err(error.into());
            }
            Some(Err(error)) => json!({"unexamined": error.message}),
            None => json!({"unexamined": "The broker did not respond."}),
        };
        result["installation"] = installation.into();

        let has_findings = ["findings", "subscriptions", "topics"].iter().any(|field| !items(&result[field]).is_empty());
        let is_healthy = !has_failed && !has_findings && !has_exceeded_quota(&result);
        print(&if self.json { vec![result.to_string()] } else { self.render(&result, is_healthy) })?;
        Ok(if is_healthy { Conclusion::Success } else { Conclusion::ProblemFound })
    }
}

impl Diagnose {
    /// The API path of what is examined. A short name is first taken for a subscription's.
    fn path(&self) -> Result<String, OperationError> {
        let Some(name) = &self.name else { return Ok("/api/v1".into()) };
        let is_topic = name.starts_with("projects/") && name.split('/').nth(2) == Some("topics");

        resource_path(&self.project.qualify(name), if is_topic { "topics" } else { "subscriptions" })
    }

    /// Examining thousands of subscriptions takes far longer than listing the holders.
    fn is_list_only(&self) -> bool {
        self.storage && self.name.is_none()
    }

    async fn examine(&self, client: &AdminClient, path: &str) -> Result<Value, AdminError> {
        let get = |path: String| client.json::<Value>(client.request(Method::GET, &path));

        let project = path.split('/').nth(4).map(str::to_owned).or_else(|| self.project.given().map(escape));
        let storage_path = format!("/api/v1/storage{}", project.map(|project| format!("?project={project}")).unwrap_or_default());
        if self.is_list_only() {
            return get(storage_path).await;
        }

        let topic_path = self.name.as_ref().and_then(|name| resource_path(&self.project.qualify(name), "topics").ok());
        let may_be_topic = |error: &AdminError| matches!(error.status, Some(StatusCode::NOT_FOUND | StatusCode::FORBIDDEN));
        let mut result = match (get(format!("{path}/diagnosis")).await, topic_path) {
            (Err(error), Some(topic_path)) if may_be_topic(&error) && topic_path != path => {
                get(format!("{topic_path}/diagnosis")).await.map_err(|_| error)?
            }
            (result, _) => result?,
        };

        if self.storage {
            result["storage"] = get(storage_path).await?["storage"].take();
        }
        Ok(result)
    }

    /// The findings about the broker and the nodes. For one subscription, only those that can affect it.
    async fn installation(&self, client: &AdminClient) -> Vec<Value> {
        match client.json::<Value>(client.request(Method::GET, "/api/v1/installation")).await {
            Ok(response) => {
                let applies = |finding: &&Value| self.name.is_none() || finding["affects_clients"] == true;
                items(&response["findings"]).iter().filter(applies).cloned().collect()
            }
            Err(error) => {
                let summary = "The broker and the nodes could not be examined.";
                vec![json!(NodeFinding::new(causes::NODE_NOT_EXAMINED, State::Unknown, summary, vec![error.message]))]
            }
        }
    }

    fn render(&self, result: &Value, is_healthy: bool) -> Vec<String> {
        let mut lines = Vec::new();
        for finding in items(&result["installation"]) {
            lines.extend(explain(finding));
            lines.push(String::new());
        }

        if let Some(reason) = result["unexamined"].as_str() {
            let subject = if self.name.is_some() { "the subscription" } else { "the subscriptions" };
            lines.push(format!("The state of {subject} is unknown: {reason}"));
            return lines;
        }

        if result["may_list"] == false {
            lines.push("You may not list the subscriptions of any project, so their state and storage are unknown.".into());
            lines.push("Ask someone who has roles/pubsub.viewer on the project to run this command.".into());
            return lines;
        }

        if result["topic"].is_string() {
            lines.extend(render_topic(result));
            lines.extend(is_healthy.then(String::new));
        } else if self.name.is_some() {
            lines.extend(render(result));
            lines.extend(is_healthy.then(String::new));
        } else if !self.is_list_only() {
            lines.extend(render_all(result));
        }

        let has_quota_advice = items(&result["quotas"]).iter().any(|quota| quota["state"] != "ok");
        if is_healthy && !has_quota_advice && !self.is_list_only() {
            let unknown = "No problem was found, but the state of what could not be examined is unknown.";
            lines.push(if is_complete(result) { "No problems found." } else { unknown }.into());
        }

        lines.extend(items(&result["storage"]).iter().flat_map(storage::holders));
        if self.storage && items(&result["storage"]).is_empty() {
            let scope =
                self.project.given().map_or("the projects that you may see".into(), |project| format!("project {project}"));
            lines.push(format!("No backlog, retention, snapshot or undo holds a message in {scope}."));
        }
        lines
    }
}

/// Whether every node and every subscription was examined.
fn is_complete(result: &Value) -> bool {
    items(&result["installation"]).iter().all(|finding| finding["severity"] != "unknown")
        && items(&result["nodes"]).iter().all(|node| node.is_string() || !node["consumer_count"].is_null())
        && items(&result["unreachable_nodes"]).is_empty()
        && result["incomplete"].as_u64().unwrap_or_default() == 0
}

fn has_exceeded_quota(result: &Value) -> bool {
    items(&result["quotas"]).iter().any(|quota| quota["state"] == "error")
}

fn render_all(result: &Value) -> Vec<String> {
    let (subscriptions, mut lines) = (items(&result["subscriptions"]), Vec::new());
    for entry in items(&result["topics"]) {
        lines.push(text(&entry["topic"]).into());
        lines.extend(items(&entry["findings"]).iter().flat_map(explain).map(|line| format!("  {line}")));
        lines.push(String::new());
    }
    for entry in subscriptions {
        let backlog = entry["backlog_messages"].as_u64().map_or_else(|| "unknown".into(), |messages| messages.to_string());
        lines.push(format!("{} (backlog: {backlog}, consumers: {})", text(&entry["subscription"]), entry["consumer_count"]));
        lines.extend(items(&entry["findings"]).iter().map(|finding| format!("  {}", headline(finding))));
        lines.push(String::new());
    }
    lines.extend(quota_warnings(result));
    for node in items(&result["nodes"]).iter().filter(|node| node["consumer_count"].is_null()) {
        let reason = node["version"].as_str().map_or_else(|| "did not reply".into(), |version| format!("runs release {version}"));
        lines.push(format!("Node {} {reason}, so its consumers and errors may be missing.", text(&node["id"])));
    }
    if result["incomplete"] != 0 {
        lines.push(format!("Subscriptions whose messages could not be examined: {}.", result["incomplete"]));
    }
    let errors = subscriptions.iter().filter(|entry| entry["state"] == "error").count();
    let warnings = subscriptions.len() - errors;
    lines.push(format!("Subscriptions checked: {}. In error: {errors}. With warnings: {warnings}.", result["checked"]));
    if !subscriptions.is_empty() {
        lines.push("Run `landline diagnose SUBSCRIPTION` for the evidence and the remedy.".into());
    } else if items(&result["quotas"]).iter().any(|quota| quota["state"] != "ok") {
        lines.push("Reduce the usage, or raise the limit under `quotas` in AUTH_POLICY_FILE.".into());
    }
    lines
}

fn quota_warnings(result: &Value) -> impl Iterator<Item = String> {
    let quotas = items(&result["quotas"]).iter().filter(|quota| quota["state"] != "ok");
    quotas.map(|quota| format!("{} quota: {}", text(&quota["state"]).to_uppercase(), text(&quota["summary"])))
}

fn render_topic(diagnosis: &Value) -> Vec<String> {
    let mut lines = vec![format!("Topic:  {}", text(&diagnosis["topic"]))];
    lines.extend(storage::expiry(&diagnosis["expiry"]));

    let findings = items(&diagnosis["findings"]).iter().map(explain);
    for explanation in findings.chain(quota_warnings(diagnosis).map(|line| vec![line])) {
        lines.push(String::new());
        lines.extend(explanation);
    }
    lines
}

/// A finding with its evidence and its remedy.
fn explain(finding: &Value) -> Vec<String> {
    let mut lines = vec![headline(finding)];
    lines.extend(items(&finding["evidence"]).iter().map(|evidence| format!("  - {}", text(evidence))));
    lines.push(format!("  Remedy: {}", text(&finding["remedy"])));
    lines
}

fn headline(finding: &Value) -> String {
    format!("{} {}: {}", text(&finding["severity"]).to_uppercase(), text(&finding["cause"]), text(&finding["summary"]))
}

fn render(diagnosis: &Value) -> Vec<String> {
    let (backlog, consumers, findings) = (&diagnosis["backlog"], items(&diagnosis["consumers"]), items(&diagnosis["findings"]));
    let nodes: Vec<_> = items(&diagnosis["nodes"]).iter().map(text).collect();
    let mut lines = vec![
        format!("Subscription: {}", text(&diagnosis["subscription"])),
        format!(
            "Backlog:      {} unacknowledged, {} in flight, {} in backoff, oldest {} s",
            backlog["messages"], backlog["in_flight"], backlog["in_backoff"], backlog["oldest_age_seconds"]
        ),
        format!("Nodes:        {}", nodes.join(", ")),
    ];
    if let unread @ 1.. = consumers.iter().filter_map(|consumer| consumer["unread_messages"].as_u64()).sum::<u64>() {
        lines.insert(2, format!("Unread:       {unread} in flight, waiting for subscribers that are busy with other messages"));
    }
    if let Some(scheduled @ 1..) = backlog["scheduled"].as_u64() {
        lines.insert(2, format!("Scheduled:    {scheduled} waiting for their delivery time"));
    }
    for node in items(&diagnosis["unreachable_nodes"]) {
        lines.push(format!("  Node {} did not reply, so its consumers and errors are missing.", text(node)));
    }
    lines.push(format!("Consumers:    {}", consumers.len()));
    lines.extend(consumers.iter().take(MAX_LISTED_CONSUMERS).map(consumer));
    if consumers.len() > MAX_LISTED_CONSUMERS {
        lines.push("  Use --json to list them all.".into());
    }
    for finding in findings {
        lines.push(String::new());
        lines.extend(explain(finding));
    }
    lines
}

fn consumer(consumer: &Value) -> String {
    let line = format!("  {} on node {}", text(&consumer["kind"]), text(&consumer["node"]));
    if consumer["kind"] != "streaming_pull" {
        return line;
    }
    let (outstanding, limit) = (&consumer["outstanding_messages"], &consumer["max_outstanding_messages"]);
    let unread = match consumer["unread_messages"].as_u64() {
        Some(unread @ 1..) => format!(", {unread} unread"),
        _ => String::new(),
    };
    let library = match consumer["library"].as_str() {
        None | Some("") => String::new(),
        Some(_) => format!(", library {}", text(&consumer["library"])),
    };
    format!(
        "{line} from {}, client {}{library}, {outstanding} of {limit} outstanding{unread}",
        text(&consumer["address"]),
        consumer["client_id"]
    )
}
