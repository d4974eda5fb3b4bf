//! `landline access`.

use clap::Args;
use http::Method;
use serde_json::Value;

use super::{AdminClient, AdminOptions, Conclusion, Operation, OperationError, escape, items, print, text};
use crate::cli::keys::describe_times;

#[derive(Debug, Clone, Args)]
pub(crate) struct Access {
    /// Such as user:ann@shop.example. Only the identity provider knows a user's groups, so add each as group:NAME
    #[arg(value_name = "PRINCIPAL", required = true)]
    principals: Vec<String>,

    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Access {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (None, &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let query: Vec<_> = self.principals.iter().map(|principal| format!("principal={}", escape(principal))).collect();
        let review: Value = client.json(client.request(Method::GET, &format!("/api/v1/access?{}", query.join("&")))).await?;

        print(&if self.json { vec![review.to_string()] } else { render(&review) })?;
        Ok(Conclusion::Success)
    }
}

fn render(review: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for grant in items(&review["grants"]) {
        let [resource, role, member, source] = ["resource", "role", "member", "source"].map(|field| text(&grant[field]));
        lines.push(format!("{resource}: {role}, granted to {member} by {source}"));

        let permissions: Vec<_> = items(&grant["permissions"]).iter().filter_map(|name| text(name).rsplit_once('.')).collect();
        for group in permissions.chunk_by(|a, b| a.0 == b.0) {
            lines.push(format!("  {}: {}", group[0].0, group.iter().map(|(_, verb)| *verb).collect::<Vec<_>>().join(", ")));
        }
    }
    if lines.is_empty() {
        lines.push("No roles are granted.".into());
    }

    for key in items(&review["keys"]) {
        let times = describe_times(key["created"].as_u64().unwrap_or_default(), key["expires"].as_u64());
        lines.push(format!("Key {} of {}: {times}", text(&key["id"]), text(&key["email"])));
    }
    lines
}
