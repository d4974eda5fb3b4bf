//! `landline access`.

use clap::Args;
use http::Method;

use super::{AdminClient, AdminOptions, Conclusion, Operation, OperationError, Verbatim, escape, print};
use crate::{
    auth::{Grant, Review},
    cli::keys::describe_times,
};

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
        let review: Verbatim<Review> =
            client.json(client.request(Method::GET, &format!("/api/v1/access?{}", query.join("&")))).await?;

        print(&review.lines(self.json, render))?;
        Ok(Conclusion::Success)
    }
}

fn render(review: &Review) -> Vec<String> {
    let mut lines = Vec::new();
    for Grant { resource, role, member, source, permissions } in &review.grants {
        lines.push(format!("{resource}: {role}, granted to {member} by {source}"));

        let permissions: Vec<_> = permissions.iter().filter_map(|name| name.rsplit_once('.')).collect();
        for group in permissions.chunk_by(|a, b| a.0 == b.0) {
            lines.push(format!("  {}: {}", group[0].0, group.iter().map(|(_, verb)| *verb).collect::<Vec<_>>().join(", ")));
        }
    }
    if lines.is_empty() {
        lines.push("No roles are granted.".into());
    }

    for key in &review.keys {
        let times = describe_times(key.created, key.expires);
        lines.push(format!("Key {} of {}: {times}", key.id, key.email));
    }
    lines
}
