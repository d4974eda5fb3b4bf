//! `landline access`.

use clap::Args;
use http::Method;

use super::{AdminClient, AdminOptions, Conclusion, Operation, OperationError, Verbatim, escape, print};
use crate::{
    auth::{Grant, Key, Mode, ResourceReview, Review},
    cli::keys::describe_times,
};

#[derive(Debug, Clone, Args)]
pub(crate) struct Access {
    /// A resource such as projects/shop/topics/orders or projects/shop, or a principal such as user:ann@shop.example. Only the
    /// identity provider knows a user's groups, so add each as group:NAME
    #[arg(value_name = "RESOURCE|PRINCIPAL", required = true)]
    names: Vec<String>,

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
        let is_resource = |name: &String| name.starts_with("projects/");
        let parameter = |name: &String| format!("{}={}", if is_resource(name) { "resource" } else { "principal" }, escape(name));
        let query: Vec<_> = self.names.iter().map(parameter).collect();
        let request = client.request(Method::GET, &format!("/api/v1/access?{}", query.join("&")));

        let lines = if self.names.iter().any(is_resource) {
            client.json::<Verbatim<ResourceReview>>(request).await?.lines(self.json, render_resource)
        } else {
            client.json::<Verbatim<Review>>(request).await?.lines(self.json, render)
        };
        print(&lines)?;
        Ok(Conclusion::Success)
    }
}

fn render(review: &Review) -> Vec<String> {
    let mut lines: Vec<_> = review.grants.iter().flat_map(describe_grant).collect();
    if lines.is_empty() {
        lines.push("No roles are granted.".into());
    }

    lines.extend(review.keys.iter().map(describe_key));
    lines
}

fn render_resource(review: &ResourceReview) -> Vec<String> {
    let mut lines = Vec::new();
    if review.auth != Mode::Enforce {
        lines.push("AUTH is not enforce, so anyone who reaches the API may do everything, regardless of these grants.".into());
    }

    for reached in &review.resources {
        lines.push(
            reached.via.as_ref().map_or_else(|| reached.name.clone(), |via| format!("{} gets messages from {via}", reached.name)),
        );
        lines.extend(reached.destination.iter().map(|destination| format!("  Sends them to {destination}")));
        lines.extend(reached.grants.iter().flat_map(describe_grant).map(|line| format!("  {line}")));
        if reached.grants.is_empty() {
            lines.push("  No roles are granted.".into());
        }
    }
    lines.extend(review.keys.iter().map(describe_key));

    let members = || review.resources.iter().flat_map(|reached| &reached.grants).map(|grant| grant.member.as_str());
    let notes = [
        (
            members().any(|member| member.starts_with("all")),
            "allUsers and allAuthenticatedUsers are every caller with valid credentials.",
        ),
        (members().any(|member| member.starts_with("group:")), "Only the identity provider knows the members of a group."),
        (review.has_password, "Whoever has the admin password may do everything."),
        (review.is_admin_port_public, "Anyone who reaches the admin port sees settings and counts."),
    ];
    lines.extend(notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()));
    lines
}

fn describe_grant(Grant { resource, role, member, source, permissions }: &Grant) -> Vec<String> {
    let mut lines = vec![format!("{resource}: {role}, granted to {member} by {source}")];

    let permissions: Vec<_> = permissions.iter().filter_map(|name| name.rsplit_once('.')).collect();
    for group in permissions.chunk_by(|a, b| a.0 == b.0) {
        lines.push(format!("  {}: {}", group[0].0, group.iter().map(|(_, verb)| *verb).collect::<Vec<_>>().join(", ")));
    }
    lines
}

fn describe_key(key: &Key) -> String {
    format!("Key {} of {}: {}", key.id, key.email, describe_times(key.created, key.expires))
}
