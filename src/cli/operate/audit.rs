//! `landline audit`.

use clap::{Args, builder::NonEmptyStringValueParser};
use http::Method;
use serde_json::Value;

use super::{AdminClient, AdminOptions, Conclusion, Operation, OperationError, escape, print};
use crate::{admin::responses::Activity, audit::summary::Summary, connector::peek::MAX_FOUND};

#[derive(Debug, Clone, Args)]
pub(crate) struct Audit {
    /// Only the records of this resource, which may have been deleted: its ID, PROJECT/ID or full name
    #[arg(value_name = "RESOURCE", value_parser = NonEmptyStringValueParser::new())]
    resource: Option<String>,

    /// Only the records of this project
    #[arg(long, value_name = "PROJECT")]
    project: Option<String>,

    /// List who has read subscriptions, instead of the other records
    #[arg(long)]
    reads: bool,

    /// Maximum number of records
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,

    /// Print each record as a LogEntry in JSON, one per line
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Operation for Audit {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (None, &self.admin)
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let resource = escape(self.resource.as_deref().unwrap_or_default());
        let project = escape(self.project.as_deref().unwrap_or_default());
        let reads = if self.reads { "&reads=true" } else { "" };
        let mut remaining = self.limit as usize;
        let mut before = String::new();

        while remaining > 0 {
            let path = format!(
                "/api/v1/activity?resource={resource}&project={project}{reads}&limit={}{before}",
                remaining.min(MAX_FOUND)
            );
            let page: Activity = client.json(client.request(Method::GET, &path)).await?;
            let lines: Vec<_> = page.entries.iter().map(|entry| self.line(entry)).collect();
            let (true, Some(next)) = (print(&lines)?, page.next) else { break };

            remaining = remaining.saturating_sub(lines.len());
            before = format!("&before={next}");
        }
        Ok(Conclusion::Success)
    }
}

impl Audit {
    fn line(&self, entry: &Value) -> String {
        if self.json {
            return entry.to_string();
        }

        let Summary { time, caller, display_name, address, method, resource, status, details } = Summary::of(entry);
        let caller = display_name.map_or_else(|| caller.clone(), |name| format!("{caller} ({name})"));
        let columns = [time, caller, address, method, resource, status, details];
        columns.map(|text| if text.is_empty() { "-".into() } else { text }).join("  ")
    }
}
