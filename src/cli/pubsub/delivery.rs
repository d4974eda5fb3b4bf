//! The verbs that consume messages: pull, ack, modify-message-ack-deadline and seek.

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::{Arg, value_parser};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    PubsubError, Verb, fields,
    session::{Session, option, resource, selection_options, switch},
    values,
};
use crate::{
    api::proto::pubsub::{SeekRequest, seek_request::Target},
    cli::{
        display::{Column, Format, Table},
        terminal::{self, printable},
        time,
    },
};

pub(super) const PULL_TABLE: &str = "table(message.data.decode(base64),message.messageId,message.orderingKey,\
                                     message.attributes.list(separator='\n'),deliveryAttempt,ackId)";
const MESSAGE_FIELDS: [&str; 5] = ["attributes", "data", "messageId", "orderingKey", "publishTime"];

/// Longer cells do not widen their column.
const MAX_COLUMN_WIDTH: usize = 60;

pub(super) const VERBS: [Verb; 4] = [
    Verb {
        name: "pull",
        about: "Pull messages; they are redelivered unless they are acknowledged",
        arguments: |collection| {
            let own = vec![
                resource(collection),
                option("limit", "COUNT", "Maximum number of messages")
                    .value_parser(value_parser!(i32).range(1..))
                    .default_value("1"),
                switch("auto-ack", "Acknowledge the messages after printing them"),
                switch("return-immediately", "Do not wait if there are no messages"),
                option("page-size", "COUNT", "").hide(true),
            ];
            [own, selection_options()].concat()
        },
        run: pull,
    },
    Verb {
        name: "ack",
        about: "Acknowledge messages",
        arguments: |collection| vec![resource(collection), ack_ids()],
        run: |session| {
            let ids = session.items::<String>("ack-ids");
            let response = session.post(&session.name()?, "acknowledge", &json!({ "ackIds": ids }))?;
            session.status(&format!("Acked the messages with the following ackIds: [{}]", ids.join(",")));
            session.print(response, &Format::None)
        },
    },
    Verb {
        name: "modify-message-ack-deadline",
        about: "Extend the ack deadline of messages, or nack them",
        arguments: |collection| {
            let deadline = option("ack-deadline", "SECONDS", "The new deadline, from now; 0 nacks the messages");
            vec![resource(collection), ack_ids(), deadline.value_parser(values::seconds).required(true)]
        },
        run: |session| {
            let (ids, seconds) = (session.items::<String>("ack-ids"), json!(session.get::<Value>("ack-deadline")));
            let body = json!({"ackIds": ids, "ackDeadlineSeconds": seconds});
            let response = session.post(&session.name()?, "modifyAckDeadline", &body)?;
            session.status(&format!("Set ackDeadlineSeconds to [{seconds}] for messages with ackId [{}]", ids.join(",")));
            session.print(response, &Format::None)
        },
    },
    Verb {
        name: "seek",
        about: "Replay or purge messages by seeking to a time or a snapshot",
        arguments: |collection| {
            vec![
                resource(collection),
                option(
                    "time",
                    "TIME",
                    "A time such as 2026-01-31T12:00:00Z, local without an offset, or a relative time such as -PT10M. \
                     A time within the last minute or later also removes all scheduled messages",
                )
                .value_parser(|text: &str| time::parse(text, Timestamp::now()))
                .allow_hyphen_values(true)
                .required_unless_present("snapshot")
                .conflicts_with("snapshot"),
                option("snapshot", "NAME", "A snapshot of the same topic. Messages that it lacks are removed for good"),
                option("snapshot-project", "PROJECT", "Project of --snapshot").requires("snapshot"),
            ]
        },
        run: seek,
    },
];

fn ack_ids() -> Arg {
    fields::list("ack-ids", "ACK_ID,...", "The ack IDs that pull printed").required(true).allow_hyphen_values(true)
}

fn pull(session: &Session) -> Result<(), PubsubError> {
    let name = session.name()?;
    let auto_ack = session.is_set("auto-ack");
    let columns = session.format().map_or(&[][..], Format::columns);
    if let Some(unknown) = columns.iter().find(|column| auto_ack && !is_known(column)) {
        return Err(PubsubError::UnknownField(unknown.path()));
    }
    let request = json!({"maxMessages": session.get::<i32>("limit"), "returnImmediately": session.is_set("return-immediately")});
    let mut response = session.post(&name, "pull", &request)?;
    let mut received = response["receivedMessages"].as_array_mut().map(std::mem::take).unwrap_or_default();
    let pulled = received.len();
    received.retain(|item| session.display.select(json!([item])) != json!([]));
    if auto_ack && received.len() < pulled {
        session.status(&format!(
            "landline: {} of {pulled} messages were not selected, and are not acknowledged",
            pulled - received.len()
        ));
    }
    let ids: Vec<_> = received.iter().map(|item| item["ackId"].clone()).collect();
    if !auto_ack || received.is_empty() {
        return print_messages(session, received).map(drop);
    }
    if columns.iter().any(|column| column.starts_with(&["ackStatus"])) {
        // Printed before the ack is sent. If that fails, so does the command.
        received.iter_mut().for_each(|item| item["ackStatus"] = "SUCCESS".into());
    }
    // A message without data has no such field, but nothing is lost with it.
    let is_missing =
        |column: &Column| !column.starts_with(&["message", "data"]) && received.iter().all(|item| column.is_empty_in(item));
    if !columns.is_empty() && columns.iter().all(is_missing) {
        return Err(PubsubError::NothingSelected);
    }
    // Printing comes first, so that a full disk or a closed pipe does not lose the messages.
    if !print_messages(session, received)? {
        return Err(PubsubError::OutputClosed);
    }
    let acknowledged = session.post(&name, "acknowledge", &json!({ "ackIds": ids }));
    acknowledged.map(drop).map_err(|error| PubsubError::NotAcknowledged(Box::new(error)))
}

fn is_known(column: &Column) -> bool {
    let is_whole = column.depth() == 0 || column.depth() == 1 && column.starts_with(&["message"]);
    is_whole
        || ["ackId", "ackStatus", "deliveryAttempt"].iter().any(|field| column.starts_with(&[field]))
        || MESSAGE_FIELDS.iter().any(|field| column.starts_with(&["message", field]))
}

/// Returns false if the reader has closed standard output.
fn print_messages(session: &Session, received: Vec<Value>) -> Result<bool, PubsubError> {
    let shows_data =
        session.format().is_some_and(|format| format.columns().iter().any(|column| column.starts_with(&["message", "data"])));
    for item in received.iter().filter(|item| shows_data && data_as_text(item).is_none()) {
        let id = item["message"]["messageId"].as_str().unwrap_or_default();
        session.status(&format!("landline: warning: the data of message {id} is not UTF-8, and is printed in base64"));
    }
    let selected = session.display.select(received.into());
    let output = match (session.format(), selected.as_array()) {
        (None, Some(items)) if items.is_empty() => {
            session.status("Listed 0 items.");
            String::new()
        }
        (None, Some(items)) => table(items, !session.is_set("auto-ack")),
        _ => session.render(&selected, &Format::None),
    };
    Ok(terminal::write(&output)?)
}

/// gcloud's columns, without those that are empty, and one line for each message.
fn table(received: &[Value], with_ack_ids: bool) -> String {
    let columns = ["DATA", "MESSAGE_ID", "ORDERING_KEY", "ATTRIBUTES", "DELIVERY_ATTEMPT", "ACK_ID"].map(|label| (label, true));
    let rows: Vec<_> = received.iter().map(|item| cells(item, with_ack_ids).map(|cell| printable(&cell)).into()).collect();
    Table { max_width: MAX_COLUMN_WIDTH, ..Table::PLAIN }.render(&columns, &rows)
}

/// `None` if the data is not UTF-8.
fn data_as_text(item: &Value) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(item["message"]["data"].as_str().unwrap_or_default()).ok()?).ok()
}

fn cells(item: &Value, with_ack_id: bool) -> [String; 6] {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let message = &item["message"];
    let attributes = message["attributes"].as_object().into_iter().flatten();
    [
        data_as_text(item).unwrap_or_else(|| format!("(base64) {}", text(&message["data"]))),
        text(&message["messageId"]),
        text(&message["orderingKey"]),
        attributes.map(|(key, value)| format!("{key}={}", text(value))).collect::<Vec<_>>().join(","),
        item.get("deliveryAttempt").map(Value::to_string).unwrap_or_default(),
        if with_ack_id { text(&item["ackId"]) } else { String::new() },
    ]
}

fn seek(session: &Session) -> Result<(), PubsubError> {
    let name = session.name()?;
    let (field, shown, target) = match session.get::<String>("snapshot") {
        Some(snapshot) => {
            let snapshot = session.reference(snapshot, "snapshots", "snapshot-project", &name)?;
            ("snapshotId", snapshot.clone(), Target::Snapshot(snapshot))
        }
        None => {
            let time = session.get::<Timestamp>("time").ok_or(PubsubError::NoSeekTarget)?;
            session.confirm_if_final(std::slice::from_ref(&name), u64::try_from(time.as_millisecond()).unwrap_or(0))?;

            let time = format!("{time:.6}");
            let target = Target::Time(time.parse().map_err(PubsubError::SeekTime)?);
            ("time", time, target)
        }
    };

    let purged = session.seek(&SeekRequest { subscription: name.clone(), target: Some(target) })?;
    if purged > 0 {
        session.status(&format!("Removed scheduled messages: {purged}. A seek to the last minute or later is a purge."));
    }
    session.print(json!({"subscriptionId": name, field: shown}), &Format::YAML)
}
