//! The headers, labels and attributes that `mirror` and `cutover` share with a node.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{EncodedMessage, SchemaName};

/// The attribute of a mirrored message. Its value is the topic that the message was copied into.
pub const MARKER: &str = "landline-mirror";
/// Marks a Publish request as mirrored. A node that understands the header repeats it in its response.
pub const MIRROR_HEADER: &str = "x-landline-mirror";
/// In a Publish request, says that a message's ID and publish time are those of its original.
pub const ORIGINALS_HEADER: &str = "x-landline-originals";
/// Names the only subscription that receives a mirrored Publish request, percent-encoded.
pub const SUBSCRIPTION_HEADER: &str = "x-landline-subscription";
/// Holds an [`Audit`] in a mirrored Publish request without messages, and an [`AuditPage`] in the response, both as JSON.
pub const AUDIT_HEADER: &str = "x-landline-audit";
/// Makes a seek go by publish time on a subscription with delayed delivery.
pub const BY_PUBLISH_TIME_HEADER: &str = "x-landline-by-publish-time";
/// In the response to a seek, how many scheduled messages it removed, if any.
pub const PURGED_SCHEDULED_HEADER: &str = "x-landline-purged-scheduled";
/// The prefix of the attributes that a topic with a schema adds.
pub const SCHEMA_PREFIX: &str = "googclient_schema";
pub const SCHEMA_NAME: &str = "googclient_schemaname";
pub const SCHEMA_REVISION: &str = "googclient_schemarevisionid";
/// The prefix of the attributes that dead-letter forwarding adds.
pub const DEAD_LETTER_PREFIX: &str = "CloudPubSubDeadLetterSource";

const MAX_REVISION_ID_BYTES: usize = 32;

/// An empty `ordering_key` field. Decoders ignore it or replace it with the real key, and encoders never write it.
const COPY_TAG: [u8; 2] = [5 << 3 | 2, 0];

/// Encodes a message as a copy of one that the other side has.
///
/// Landline stores and delivers the encoding unchanged. Unlike the marker attribute, the tag is not inherited when an
/// application republishes the message, or when it is forwarded as a dead letter or redriven.
pub fn tagged(message: &EncodedMessage) -> Bytes {
    [&COPY_TAG[..], message.wire()].concat().into()
}

pub fn is_tagged(message: &EncodedMessage) -> bool {
    message.wire().starts_with(&COPY_TAG)
}

pub fn is_dead_letter(message: &EncodedMessage) -> bool {
    message.attributes().any(|(key, _)| key.starts_with(DEAD_LETTER_PREFIX))
}

/// The schema revision that a message was written with, as its attributes name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Revision {
    pub schema: String,
    pub id: String,
    /// The schema is that of the topic where the message failed.
    pub is_of_dead_letter: bool,
}

impl Revision {
    /// A publisher can set these attributes to anything, so values that no service would write count as absent.
    pub fn of(message: &EncodedMessage) -> Option<Self> {
        let id = EncodedMessage::attribute_of(message.wire(), SCHEMA_REVISION)?;
        let schema = EncodedMessage::attribute_of(message.wire(), SCHEMA_NAME)?;
        let is_id = (1..=MAX_REVISION_ID_BYTES).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let is_valid = is_id && SchemaName::parse(schema).is_ok();
        is_valid.then(|| Self { schema: schema.to_owned(), id: id.to_owned(), is_of_dead_letter: is_dead_letter(message) })
    }
}

impl std::fmt::Display for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.schema, self.id)
    }
}

/// A search of a subscription's backlog for messages that the other side of a migration may never have received.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Audit {
    /// Only messages published in `from_ms..until_ms` are examined.
    pub from_ms: u64,
    pub until_ms: u64,
    /// Everything published to the topic after this time is mirrored.
    pub mirrored_after_ms: u64,
    /// Appends each message found to the subscription again, so that it survives a seek to `until_ms`.
    pub keep: bool,
    /// Finds the other messages instead. They are kept without their tag, so that every later audit finds them.
    pub invert: bool,
    /// Where to continue.
    pub position: u64,
    /// Finds every message up to `until_ms`, and those that no mirror sees, and appends them to the subscription's
    /// [`staging_name`]. Only a node that reports an [`AuditPage::schedule`] accepts this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stage: bool,
}

impl Audit {
    /// Counts the [`tagged`] messages of the whole backlog.
    pub fn of_copies() -> Self {
        Self { until_ms: u64::MAX, mirrored_after_ms: u64::MAX, invert: true, ..Self::default() }
    }

    /// `is_addressed` means that the message was published to this subscription alone, so no mirror has seen it.
    pub fn finds(&self, message: &EncodedMessage, published_ms: u64, is_addressed: bool) -> bool {
        if self.stage {
            return published_ms < self.until_ms || is_addressed;
        }
        let is_only_here = !is_tagged(message) && (is_addressed || published_ms <= self.mirrored_after_ms);
        (self.from_ms..self.until_ms).contains(&published_ms) && is_only_here != self.invert
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AuditPage {
    pub found: u64,
    /// The position of the next page, if there is one.
    pub next: Option<u64>,
    /// Those of all messages on the page. `None` if the server does not report them.
    #[serde(default)]
    pub revisions: Option<BTreeSet<Revision>>,
    /// Reported for an audit with an empty range, by a node that knows the labels for delay and pause.
    #[serde(default)]
    pub schedule: Option<ScheduleSummary>,
}

/// How much of a backlog waits for its delivery time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ScheduleSummary {
    pub scheduled: u64,
    /// When the oldest of the other messages was published or became due.
    pub oldest_due_ms: Option<u64>,
}

/// The temporary subscription, or its topic, through which a cutover reads messages that `subscription` would not deliver now.
pub fn staging_name(subscription: &str, collection: &str) -> String {
    let project = subscription.split('/').nth(1).unwrap_or_default();
    format!("projects/{project}/{collection}/landline-staging-{}", digest(subscription))
}

/// A stable short form of a name that is valid in labels and resource IDs.
pub fn digest(name: &str) -> String {
    format!("{:016x}", SipHasher13::new().hash(name.as_bytes()))
}
