//! `landline redrive`.

use std::num::NonZeroUsize;

use clap::{ArgGroup, Args};
use http::{Method, header};
use serde_json::json;

use super::{AdminClient, AdminOptions, Common, Conclusion, Operation, OperationError, Selection, Verbatim, full_name, print};
use crate::connector::replay::Redriven;

const CRITERIA: [&str; 4] = ["message_id", "contains", "filter", "ordering_key"];

#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("messages").required(true).multiple(true).arg("all").args(CRITERIA)))]
pub(crate) struct Redrive {
    #[command(flatten)]
    common: Common,

    /// Move every message
    #[arg(long, conflicts_with_all = CRITERIA)]
    all: bool,

    #[command(flatten)]
    selection: Selection,

    /// Only the message with this ID in the dead-letter subscription; may be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    message_id: Vec<String>,

    /// source-subscription, source-topic (all of its subscriptions receive the messages) or PROJECT/TOPIC
    #[arg(long, value_name = "DESTINATION", default_value = "source-subscription", value_parser = destination)]
    to: String,

    /// Move at most this many messages
    #[arg(long, short = 'n', value_name = "COUNT")]
    limit: Option<NonZeroUsize>,
}

fn destination(text: &str) -> Result<String, &'static str> {
    match text {
        "source-subscription" | "source-topic" => Ok(text.replace('-', "_")),
        _ if text.contains('/') => Ok(full_name(text, "topics")),
        _ => Err("expected source-subscription, source-topic or PROJECT/TOPIC"),
    }
}

impl Operation for Redrive {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        self.common.target()
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let path = self.common.path("subscriptions")? + "/redrive";
        let mut body = json!({"to": self.to, "message_ids": Some(&self.message_id).filter(|ids| !ids.is_empty())});
        for (name, value) in self.selection.fields() {
            body[name] = value.into();
        }
        let (limit, mut moved) = (self.limit.map_or(usize::MAX, NonZeroUsize::get), 0);
        let (total, json) = loop {
            body["limit"] = (limit - moved).into();
            let request = client.request(Method::POST, &path).header(header::CONTENT_TYPE, "application/json");
            let Verbatim::<Redriven> { parsed: result, mut json } = client.json(request.body(body.to_string())).await?;
            moved += result.moved;
            // Another call would report the IDs that were already moved as missing.
            if !result.more || result.moved == 0 || moved >= limit || !self.message_id.is_empty() {
                // Every call starts at the oldest message, so the last one has counted all failures.
                json["moved"] = moved.into();
                break (result, json);
            }
            body["cutoff_ms"] = result.cutoff_ms.into();
            eprintln!("Moved {moved} messages so far.");
        };
        let is_incomplete = total.more && moved < limit;
        let mut lines = vec![format!("Moved: {moved}. Failed: {}. Left in the subscription: {}.", total.failed, total.remaining)];
        lines.extend(total.reasons.iter().map(|(reason, count)| format!("  {count} failed: {reason}")));
        lines.extend(is_incomplete.then(|| "The search reached its limit before the end of the backlog.".to_owned()));
        print(&if self.common.json { vec![json.to_string()] } else { lines })?;
        Ok(if total.failed > 0 || is_incomplete { Conclusion::Incomplete } else { Conclusion::Success })
    }
}
