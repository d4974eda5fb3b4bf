//! `landline peek` and `landline tail`.

use std::time::Duration;

use clap::{Args, value_parser};
use http::Method;
use serde_json::json;

use super::{
    AdminClient, AdminOptions, Common, Conclusion, Operation, OperationError, Selection, Verbatim, escape, print, printable,
};
use crate::{
    admin::responses::{BacklogMessage, Decoded, Message, Messages, TailEvent},
    connector::peek::{MAX_FOUND, describe_unsearched},
};

/// The node sends a heartbeat much more often than this.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Args)]
pub(crate) struct Peek {
    #[command(flatten)]
    common: Common,

    #[command(flatten)]
    selection: Selection,

    /// Only the message with this ID; may be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    message_id: Vec<String>,

    /// Maximum number of messages
    #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    limit: u64,
}

impl Operation for Peek {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        self.common.target()
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let ids = escape(&self.message_id.join(","));
        let path = format!("{}/messages?{}&message_id={ids}", self.common.path("subscriptions")?, self.selection.query());
        let (mut next, mut printed, mut unsearched) = (Some(0), 0, 0);
        while let Some(from) = next.filter(|_| printed < self.limit) {
            let limit = (self.limit - printed).min(MAX_FOUND as u64);
            let page: Messages<Verbatim<BacklogMessage>> =
                client.json(client.request(Method::GET, &format!("{path}&from={from}&limit={limit}"))).await?;
            for message in &page.messages {
                if !print(&message.lines(self.common.json, render_with_state))? {
                    return Ok(Conclusion::Success);
                }
                printed += 1;
            }
            next = page.next;
            unsearched += page.unsearched as u64;
        }

        if printed == 0 && unsearched == 0 {
            eprintln!("No messages found.");
        } else if next.is_some() {
            eprintln!("Stopped at --limit {printed}; there may be more messages.");
        }
        if unsearched > 0 {
            eprintln!("{}", describe_unsearched(unsearched));
            return Ok(Conclusion::Incomplete);
        }
        Ok(Conclusion::Success)
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Tail {
    #[command(flatten)]
    common: Common,

    #[command(flatten)]
    selection: Selection,

    /// The name is that of a topic instead of a subscription
    #[arg(long)]
    topic: bool,

    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl Operation for Tail {
    fn target(&self) -> (Option<&str>, &AdminOptions) {
        self.common.target()
    }

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError> {
        let is_topic = self.topic || self.common.name.contains("/topics/");
        let path =
            format!("{}/tail?{}", self.common.path(if is_topic { "topics" } else { "subscriptions" })?, self.selection.query());
        let mut response = client.send(client.request(Method::GET, &path)).await?;
        let (mut line, mut printed) = (Vec::new(), 0);
        loop {
            let chunk = tokio::time::timeout(SILENCE_TIMEOUT, response.chunk()).await.map_err(|error| client.failure(&error))?;
            let chunk = chunk.map_err(|error| client.failure(&error))?.ok_or(OperationError::StreamClosed)?;
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    let event = serde_json::from_slice(&std::mem::take(&mut line)).map_err(|error| client.failure(&error))?;
                    if !self.handle(event, &mut printed)? {
                        return Ok(Conclusion::Success);
                    }
                }
            }
        }
    }
}

impl Tail {
    /// Returns whether to continue.
    fn handle(&self, event: TailEvent<Verbatim<Message>>, printed: &mut u64) -> Result<bool, OperationError> {
        match event {
            TailEvent::Message { message } => {
                *printed += 1;
                let lines = message.lines(self.common.json, |message| render(message, ""));
                return Ok(print(&lines)? && self.limit != Some(*printed));
            }
            TailEvent::Error { error } => return Err(OperationError::Stream(error)),
            TailEvent::Ready => eprintln!("Waiting for new messages. Press Ctrl-C to stop."),
            TailEvent::Skipped { count } => {
                eprintln!("Skipped {count} messages to keep up. Use --filter or --contains to select fewer.");
            }
            TailEvent::Unsearched { count } => eprintln!("{}", describe_unsearched(count)),
            TailEvent::Unreachable { node } => eprintln!("Node {} did not reply; its messages may be missing.", printable(&node)),
            TailEvent::Heartbeat => {}
        }
        Ok(true)
    }
}

fn render_with_state(BacklogMessage { message, state, state_until, failed_attempts, .. }: &BacklogMessage) -> Vec<String> {
    let until = state_until.as_ref().filter(|_| state == "scheduled").map(|time| format!(" until={time}")).unwrap_or_default();
    render(message, &format!(" state={state} failed_attempts={failed_attempts}{until}"))
}

fn render(message: &Message, state: &str) -> Vec<String> {
    let mut heading = format!("{} id={}{state}", message.publish_time, message.message_id);
    if !message.ordering_key.is_empty() {
        heading += &format!(" ordering_key={}", json!(message.ordering_key));
    }
    let mut lines = vec![heading];
    if !message.attributes.is_empty() {
        lines.push(format!("  attributes: {}", json!(message.attributes)));
    }
    lines.push(match (&message.decoded, &message.text) {
        _ if message.missing_key.is_some() => {
            format!("  data: cannot be decrypted without {}", message.missing_key.as_deref().unwrap_or_default())
        }
        (Some(Decoded { format, json: Some(decoded), .. }), _) => format!("  data ({format}): {decoded}"),
        (_, Some(data)) => format!("  data: {data}"),
        (_, None) => format!("  data (base64): {}", message.data),
    });
    lines
}
