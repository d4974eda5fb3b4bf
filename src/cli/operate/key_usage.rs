//! `landline keys usage`.

use clap::Args;
use http::Method;

use super::{AdminClient, AdminOptions, Conclusion, Operation, OperationError, Verbatim, print};
use crate::{
    auth::{KeyUsage, UsedKey},
    cli::keys::describe_time,
};

#[derive(Debug, Clone, Args)]
pub(crate) struct Usage {
    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Usage {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (None, &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let usage: Verbatim<KeyUsage> = client.json(client.request(Method::GET, "/api/v1/keys")).await?;
        print(&usage.lines(self.json, render))?;
        Ok(Conclusion::Success)
    }
}

fn render(usage: &KeyUsage) -> Vec<String> {
    let mut lines: Vec<_> = usage.keys.iter().map(describe).collect();
    lines.push(match usage.complete_since {
        Some(since) => format!("Uses before {} may be missing.", describe_time(since)),
        None if usage.unreachable_nodes.is_empty() => "A node is starting or stopping, so uses may be missing. Try again.".into(),
        None => format!("Uses may be missing, because these nodes did not reply: {}.", usage.unreachable_nodes.join(", ")),
    });

    if usage.keys.iter().any(|key| !key.only_on_nodes.is_empty()) {
        lines.push("The nodes' key files differ. A revoked key works until every node has the current file.".into());
    }
    if !usage.unchecked_nodes.is_empty() {
        lines.push(format!("These nodes did not list their keys, and may accept others: {}.", usage.unchecked_nodes.join(", ")));
    }
    lines
}

fn describe(UsedKey { key, last_used, unused_since, only_on_nodes }: &UsedKey) -> String {
    let state = match (last_used.map(describe_time), unused_since.map(describe_time)) {
        (Some(last), Some(since)) if last == since => format!("last used {last}"),
        (Some(last), Some(since)) => format!("last recorded use {last}, unused since {since}"),
        (Some(last), None) => format!("last recorded use {last}, later use unknown"),
        (None, Some(since)) => format!("unused since {since}"),
        (None, None) => "use unknown".into(),
    };
    let nodes = if only_on_nodes.is_empty() { String::new() } else { format!("; accepted only by {}", only_on_nodes.join(", ")) };
    format!("{} serviceAccount:{} {state}{nodes}", key.id, key.email)
}
