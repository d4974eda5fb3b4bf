//! The stored form of a change that can be undone.
//!
//! It is a snapshot's record, which is what owns a snapshot in every engine. Its name is outside `projects/`, where no client
//! sees it.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::Stage;
use crate::{
    broker::{Change, Effect, Expect, Kind, Record, TopicRef},
    connector::{ConnectorError, catalog::topic_ref, record, resources::archived::Archived},
    model::{Schema, Snapshot, access::AccessPolicy},
};

pub(crate) const PREFIX: &str = "undo/";
/// The actor of a deletion that a topic's labels have caused.
pub(crate) const LEFTOVER_ACTOR: &str = "system:expiration (landline-expire-after)";
/// Terraform deletes a subscription before its topic, and takes minutes for a large configuration.
const ACCIDENT_MS: u64 = 10 * 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    /// A seek that acknowledged the messages from before this time.
    Purge {
        time_ms: u64,
    },
    Detach,
    DeleteSubscription,
    DeleteTopic,
}

impl Action {
    /// The kind of the resource that it changes.
    pub fn kind(self) -> Kind {
        if self == Self::DeleteTopic { Kind::Topic } else { Kind::Subscription }
    }

    pub fn verb(self) -> &'static str {
        match self {
            Self::Purge { .. } => "purge",
            Self::Detach => "detach",
            Self::DeleteSubscription | Self::DeleteTopic => "delete",
        }
    }
}

/// A record without the resource's definition, which can be large.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RecordedChange {
    /// Its name has the resource's project, and its expiry is the deadline.
    #[serde(flatten)]
    pub snapshot: Snapshot,
    pub action: Action,
    pub resource_name: String,
    pub resource_incarnation: u64,
    pub actor: String,
    pub at_ms: u64,
    pub stage: Stage,
    /// The messages and bytes of the backlog just before the change. `None` if the record owns no snapshot.
    pub backlog: Option<(u64, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remainder: Option<Remainder>,
    /// It is a purge that found no message to remove.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed_nothing: bool,
    /// A seek or a restore may have brought its messages back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_back: bool,
    #[serde(skip)]
    pub record_name: String,
    /// The version of the record when it was read.
    #[serde(skip)]
    pub version: u64,
}

/// The messages that earlier undos have left in the snapshot, because the filters of their targets rejected them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Remainder {
    pub messages: u64,
    /// A message that passes one of these has been restored.
    pub restored_filters: Vec<String>,
}

impl RecordedChange {
    pub fn decode(found: &Record) -> Result<Self, ConnectorError> {
        Ok(Self { record_name: found.name.clone(), version: found.version, ..record::decode(found)? })
    }

    pub fn id(&self) -> u64 {
        self.snapshot.incarnation
    }

    pub fn project(&self) -> &str {
        self.snapshot.name.project()
    }

    pub fn topic(&self) -> TopicRef {
        topic_ref(&self.snapshot.topic, self.snapshot.topic_incarnation)
    }

    pub fn bytes(&self) -> u64 {
        self.backlog.map_or(0, |(_, bytes)| bytes)
    }

    pub fn is_pending(&self) -> bool {
        self.stage == Stage::Pending
    }

    pub fn is_restoring(&self) -> bool {
        matches!(self.stage, Stage::Restoring { .. })
    }

    /// Whether a topic's labels have expired the subscription. That is routine, so such a change makes way first.
    pub fn is_leftover(&self) -> bool {
        self.actor == LEFTOVER_ACTOR
    }

    /// Sorts leftovers first, and then the oldest.
    pub fn eviction_order(&self) -> (bool, u64) {
        (!self.is_leftover(), self.at_ms)
    }

    pub fn has_ended(&self) -> bool {
        match self.stage {
            Stage::Undone { .. } => self.remainder.is_none(),
            Stage::Discarded => true,
            Stage::Pending | Stage::Ready | Stage::Restoring { .. } => false,
        }
    }

    /// Whether this is the deletion of a subscription by the same caller as that of its topic, at about the same time.
    pub fn went_with(&self, topic: &Self) -> bool {
        self.action == Action::DeleteSubscription
            && !matches!(self.stage, Stage::Undone { .. })
            && self.topic() == topic.topic()
            && self.actor == topic.actor
            && self.at_ms.abs_diff(topic.at_ms) <= ACCIDENT_MS
    }

    /// About how many messages an undo has to restore. `None` if the record owns no snapshot.
    pub fn messages(&self) -> Option<u64> {
        self.backlog.map(|(all, _)| self.remainder.as_ref().map_or(all, |remainder| remainder.messages))
    }

    pub fn restored_filters(&self) -> &[String] {
        self.remainder.as_ref().map_or(&[], |remainder| &remainder.restored_filters)
    }

    /// Whether its snapshot is worth evicting. An open one grows.
    pub fn takes_space(&self) -> bool {
        self.backlog.is_some_and(|(_, bytes)| bytes > 0 || self.is_pending())
    }

    pub(super) fn drop_effect(&self) -> Effect {
        self.backlog.map_or(Effect::None, |_| Effect::DropSnapshot { snapshot: self.id(), topic: self.topic() })
    }
}

/// A whole record.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct UndoRecord {
    #[serde(flatten)]
    pub change: RecordedChange,
    #[serde(rename = "definition")]
    pub resource: Archived,
    /// `None` if the resource never had one. An older record also omits a policy without bindings.
    pub policy: Option<AccessPolicy>,
    /// The IDs of the messages in the snapshot that a purge did not remove, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unpurged_ids: Vec<RangeInclusive<u64>>,
    /// The schema of a topic, if that was deleted after the topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<DeletedSchema>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DeletedSchema {
    pub definition: Schema,
    pub policy: Option<AccessPolicy>,
}

impl UndoRecord {
    pub(super) fn decode(found: &Record) -> Result<Self, ConnectorError> {
        let mut record: Self = record::decode(found)?;
        record.change.record_name.clone_from(&found.name);
        record.change.version = found.version;
        Ok(record)
    }

    /// Whether the change has removed this message of its snapshot.
    pub fn has_removed(&self, id: u64, published_ms: u64) -> bool {
        let Action::Purge { time_ms } = self.change.action else { return true };
        let at = self.unpurged_ids.partition_point(|range| *range.end() < id);
        published_ms < time_ms && !self.unpurged_ids.get(at).is_some_and(|range| range.contains(&id))
    }

    pub(super) fn to_write(&self, expect: Expect, effect: Effect) -> Result<Change, ConnectorError> {
        Ok(Change::new(Kind::Snapshot, self.change.record_name.clone(), expect, Some(record::encode(self)?), effect))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn records_match_their_fixture() {
        let fixture: Vec<Value> = serde_json::from_slice(&std::fs::read("tests/formats/undo-records.json").unwrap()).unwrap();
        assert_eq!(fixture.len(), 6);

        for stored in fixture {
            let record =
                UndoRecord::decode(&Record { name: PREFIX.into(), version: 1, body: stored.to_string().into() }).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&record::encode(&record).unwrap()).unwrap(), stored);
        }
    }
}
