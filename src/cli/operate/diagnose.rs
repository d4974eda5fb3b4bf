//! `landline diagnose`.

use clap::Args;
use http::Method;
use serde_json::Value;

use super::{
    AdminClient, AdminOptions, Conclusion, DefaultProject, Operation, OperationError, items, print, resource_path, text,
};

const MAX_LISTED_CONSUMERS: usize = 20;

#[derive(Debug, Clone, Args)]
pub(crate) struct Diagnose {
    /// ID, PROJECT/ID or the full resource name; without it, all subscriptions are checked
    #[arg(value_name = "SUBSCRIPTION")]
    name: Option<String>,

    #[command(flatten)]
    project: DefaultProject,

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
        let base = self
            .name
            .as_ref()
            .map_or_else(|| Ok("/api/v1".into()), |name| resource_path(&self.project.qualify(name), "subscriptions"))?;
        let result: Value = client.json(client.request(Method::GET, &format!("{base}/diagnosis"))).await?;
        let (lines, problems) = match self.name {
            Some(_) => (render(&result), &result["findings"]),
            None => (render_all(&result), &result["subscriptions"]),
        };
        print(&if self.json { vec![result.to_string()] } else { lines })?;

        let is_healthy = items(problems).is_empty() && !has_exceeded_quota(&result);
        Ok(if is_healthy { Conclusion::Success } else { Conclusion::ProblemFound })
    }
}

fn has_exceeded_quota(result: &Value) -> bool {
    items(&result["quotas"]).iter().any(|quota| quota["state"] == "error")
}

fn render_all(result: &Value) -> Vec<String> {
    let (subscriptions, mut lines) = (items(&result["subscriptions"]), Vec::new());
    for entry in subscriptions {
        let backlog = entry["backlog_messages"].as_u64().map_or_else(|| "unknown".into(), |messages| messages.to_string());
        lines.push(format!("{} (backlog: {backlog}, consumers: {})", text(&entry["subscription"]), entry["consumer_count"]));
        lines.extend(items(&entry["findings"]).iter().map(|finding| format!("  {}", headline(finding))));
        lines.push(String::new());
    }
    for quota in items(&result["quotas"]).iter().filter(|quota| quota["state"] != "ok") {
        lines.push(format!("{} quota: {}", text(&quota["state"]).to_uppercase(), text(&quota["summary"])));
    }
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
    lines.push(if subscriptions.is_empty() && items(&result["quotas"]).iter().any(|quota| quota["state"] != "ok") {
        "Reduce the usage, or raise the limit under `quotas` in AUTH_POLICY_FILE.".into()
    } else if subscriptions.is_empty() {
        "No problems found.".into()
    } else {
        "Run `landline diagnose SUBSCRIPTION` for the evidence and the remedy.".into()
    });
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
    if findings.is_empty() {
        lines.extend([String::new(), "No problems found.".into()]);
    }
    for finding in findings {
        lines.extend([String::new(), headline(finding)]);
        lines.extend(items(&finding["evidence"]).iter().map(|evidence| format!("  - {}", text(evidence))));
        lines.push(format!("  Remedy: {}", text(&finding["remedy"])));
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
