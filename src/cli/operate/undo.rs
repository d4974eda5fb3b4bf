//! `landline undo`.

use clap::{Args, builder::NonEmptyStringValueParser};
use http::{Method, header};
use serde_json::json;

use super::{AdminClient, AdminOptions, Conclusion, DefaultProject, Operation, OperationError, Verbatim, print, printable};
use crate::{
    cli::display::Table,
    recovery::undo::protocol::{List, Listed, Options, Outcome, State},
};

const PATH: &str = "/api/v1/undo";

#[derive(Debug, Clone, Args)]
pub(crate) struct Undo {
    /// The subscription or topic: its ID, PROJECT/ID or full name. Without it, lists what can be undone
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,

    /// The change with this ID in the list, instead of the newest
    #[arg(long, value_name = "ID", requires = "name")]
    id: Option<String>,

    /// Restore a subscription under another ID in its project
    #[arg(long = "as", value_name = "NAME", requires = "name")]
    rename: Option<String>,

    /// Add the messages behind an existing backlog
    #[arg(long, requires = "name")]
    append: bool,

    /// Create push, export and Redis stream subscriptions paused
    #[arg(long, requires = "name")]
    paused: bool,

    /// Print the plan and change nothing
    #[arg(long, requires = "name")]
    dry_run: bool,

    /// Free what is kept now, so that the change can no longer be undone
    #[arg(long, requires = "name", conflicts_with_all = ["rename", "append", "paused", "dry_run"])]
    discard: bool,

    #[command(flatten)]
    project: DefaultProject,

    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Undo {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (None, &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let Some(name) = &self.name else { return self.list(client).await };
        let mut options = Options {
            name: self.project.qualify(name),
            id: self.id.clone(),
            rename: self.rename.clone(),
            append: self.append,
            paused: self.paused,
            dry_run: self.dry_run,
            discard: self.discard,
            ..Options::default()
        };

        let mut outcome = submit(client, &options).await?;
        for line in &outcome.parsed.plan {
            eprintln!("  {}", printable(line));
        }

        // A later change of the same resource must not take this one's place.
        options.id = Some(outcome.parsed.change.id.clone());
        while outcome.parsed.state == State::Running {
            eprintln!("{}", printable(&outcome.parsed.describe()));
            outcome = submit(client, &options).await?;
        }

        print(&outcome.lines(self.json, |outcome| vec![outcome.describe()]))?;
        Ok(if outcome.parsed.is_complete() { Conclusion::Success } else { Conclusion::Incomplete })
    }
}

impl Undo {
    async fn list(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let List::<Verbatim<Listed>> { window_seconds, changes } = client.json(client.request(Method::GET, PATH)).await?;
        if window_seconds == 0 {
            eprintln!("landline: UNDO_WINDOW is not set on this node, so it keeps nothing");
        } else if changes.is_empty() {
            eprintln!("Nothing can be undone.");
        }

        let lines: Vec<_> =
            if self.json { changes.iter().map(|change| change.json.to_string()).collect() } else { table(changes) };
        print(&lines)?;
        Ok(Conclusion::Success)
    }
}

async fn submit(client: &AdminClient, options: &Options) -> Result<Verbatim<Outcome>, OperationError> {
    let request = client.request(Method::POST, PATH).header(header::CONTENT_TYPE, "application/json");
    Ok(client.json(request.body(json!(options).to_string())).await?)
}

fn table(changes: Vec<Verbatim<Listed>>) -> Vec<String> {
    let columns = ["NAME", "ACTION", "BY", "TIME", "MESSAGES", "BYTES", "DEADLINE", "ID"].map(|label| (label, false));
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());

    let mut rows = Vec::new();
    for Listed { id, action, name, actor, time, messages, bytes, deadline, is_restoring, .. } in
        changes.into_iter().map(|change| change.parsed)
    {
        let action = if is_restoring { format!("{action} (undo unfinished)") } else { action };
        rows.push(vec![name, action, printable(&actor), time, number(messages), number(bytes), deadline, id]);
    }
    Table::PLAIN.render(&columns, &rows).lines().map(str::to_owned).collect()
}
