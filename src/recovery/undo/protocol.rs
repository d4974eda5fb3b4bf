//! The requests and responses of `/api/v1/undo`.

use serde::{Deserialize, Serialize};

use super::wording::{FrontEnd, Wording};
use crate::{
    connector::resources::undo::RecordedChange,
    model::text::{count, format_time},
};

pub(crate) fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

/// A change that can be undone.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub id: String,
    /// `purge`, `detach` or `delete`.
    pub action: String,
    pub name: String,
    pub actor: String,
    pub time: String,
    /// The size of the backlog just before the change, or the number that an undo has left. `None` if no messages are kept.
    pub messages: Option<u64>,
    pub bytes: Option<u64>,
    pub deadline: String,
    /// An undo is running or was interrupted.
    pub is_restoring: bool,
    /// `time` and `deadline`, for the console.
    #[serde(skip)]
    pub at_ms: u64,
    #[serde(skip)]
    pub deadline_ms: u64,
}

impl From<&RecordedChange> for Listed {
    fn from(change: &RecordedChange) -> Self {
        Self {
            id: format_id(change.id()),
            action: change.action.verb().into(),
            name: change.resource_name.clone(),
            actor: change.actor.clone(),
            time: format_time(change.at_ms),
            messages: change.messages(),
            bytes: change.backlog.map(|(_, bytes)| bytes),
            deadline: format_time(change.snapshot.expire_time_ms),
            is_restoring: change.is_restoring(),
            at_ms: change.at_ms,
            deadline_ms: change.snapshot.expire_time_ms,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct List<C = Listed> {
    /// That of the node that responds; 0 if it keeps nothing.
    pub window_seconds: u64,
    /// Newest first.
    pub changes: Vec<C>,
}

/// A request to undo or discard a change.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    /// `PROJECT/ID` or a full name.
    pub name: String,
    /// Selects a change other than the newest.
    pub id: Option<String>,
    #[serde(rename = "as")]
    pub rename: Option<String>,
    pub append: bool,
    pub paused: bool,
    pub dry_run: bool,
    pub discard: bool,
    #[serde(skip)]
    pub front_end: FrontEnd,
}

impl Options {
    pub fn wording(&self) -> &'static Wording {
        self.front_end.wording()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// The result of a dry run.
    Planned,
    /// The undo continues on the node. The same request, with the ID, waits for it again.
    Running,
    Undone,
    /// An earlier request has undone the change.
    AlreadyUndone,
    Discarded,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub state: State,
    pub change: Listed,
    /// A line for each resource.
    pub plan: Vec<String>,
    /// How many messages were restored.
    pub messages: u64,
    /// The IDs of the other changes of this resource that can be undone.
    pub others: Vec<String>,
    /// The subscriptions of its topic that are still deleted, although that can be undone.
    pub still_deleted: Vec<String>,
    /// A subscription returns without its messages, because they were not kept or the broker has lost them.
    pub lacks_messages: bool,
    /// How many messages stay kept, because the subscription's filter rejects them.
    #[serde(default)]
    pub rejected: u64,
    /// Why a resource does not work as before.
    #[serde(default)]
    pub problems: Vec<String>,
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Outcome {
    /// Whether the resources work, and have all their messages.
    pub fn is_complete(&self) -> bool {
        !self.lacks_messages && self.rejected == 0 && self.problems.is_empty()
    }

    pub fn describe(&self) -> String {
        let Listed { action, name, time, .. } = &self.change;
        let mut sentences = vec![self.summary(&format!("the {action} of {name} at {time}"))];
        sentences.extend(self.remarks(FrontEnd::Command));
        if !self.others.is_empty() {
            sentences.push(format!("Other changes of it can be undone by their IDs: {}.", self.others.join(", ")));
        }
        sentences.join(" ")
    }

    /// `change` names the change, as in "the purge of billing".
    pub fn summary(&self, change: &str) -> String {
        let restored = format!("{} {} restored", self.messages, if self.messages == 1 { "message was" } else { "messages were" });

        match self.state {
            State::Planned => format!("Would undo {change}."),
            State::Running => format!("The undo of {change} continues."),
            State::Undone => format!("Undid {change}; {restored}."),
            State::AlreadyUndone => format!("An earlier request undid {change}; {restored}."),
            State::Discarded => format!("Nothing is kept of {change}."),
        }
    }

    /// What the user has to know or do in addition.
    pub fn remarks(&self, front_end: FrontEnd) -> Vec<String> {
        let mut remarks = Vec::new();
        if self.lacks_messages {
            remarks.push("A subscription's messages were not kept, or were lost; restore them from a backup.".into());
        }
        if self.rejected > 0 {
            remarks.push(format!(
                "The subscription's filter rejects {}. To restore what it rejects, {}.",
                count(self.rejected, "message"),
                front_end.wording().remedies.rename
            ));
        }

        if self.state == State::AlreadyUndone && !self.problems.is_empty() {
            remarks.push("That request reported the following, which may have been fixed since.".into());
        }
        remarks.extend(self.problems.iter().chain(&self.warnings).cloned());
        if !self.still_deleted.is_empty() {
            remarks.push(format!(
                "These subscriptions of the topic stay deleted, and miss new messages until you undo them by name: {}.",
                self.still_deleted.join(", ")
            ));
        }
        remarks
    }
}
