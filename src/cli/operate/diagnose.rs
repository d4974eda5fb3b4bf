//! `landline diagnose`.

use http::Method;
use serde_json::Value;

use super::{AdminClient, Common, PROBLEM, items, print, text};

const MAX_LISTED_CONSUMERS: usize = 20;

pub(super) async fn run(client: &AdminClient, options: &Common) -> Result<u8, String> {
    let path = options.path("subscriptions")? + "/diagnosis";
    let diagnosis: Value = client.json(client.request(Method::GET, &path)).await?;
    print(&if options.json { vec![diagnosis.to_string()] } else { render(&diagnosis) })?;
    Ok(if items(&diagnosis["findings"]).is_empty() { 0 } else { PROBLEM })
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
        let severity = text(&finding["severity"]).to_uppercase();
        lines.extend([String::new(), format!("{severity} {}: {}", text(&finding["cause"]), text(&finding["summary"]))]);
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
    format!("{line} from {}, client {}, {outstanding} of {limit} outstanding", text(&consumer["address"]), consumer["client_id"])
}
