//! The headers, labels and attributes that `mirror` and `cutover` share with a node.

use siphasher::sip::SipHasher13;

/// The attribute of a mirrored message. Its value is the topic that the message was copied into.
pub const MARKER: &str = "landline-mirror";
/// Marks a Publish request as mirrored. A node that understands the header repeats it in its response.
pub const MIRROR_HEADER: &str = "x-landline-mirror";
/// Names the only subscription that receives a mirrored Publish request, percent-encoded.
pub const SUBSCRIPTION_HEADER: &str = "x-landline-subscription";
/// The label of the resources that `mirror` and `cutover` create for themselves. Its value is their purpose.
pub const HELPER_LABEL: &str = "landline-migration";
/// A topic with this label defers mirrored publishes. Its value is the [`digest`] of the subscription being cut over.
pub const PAUSE_LABEL: &str = "landline-mirror-paused";
/// The label of a subscription that reads the backlog of another. Its value is the [`digest`] of that one's name.
pub const BACKLOG_LABEL: &str = "landline-backlog-of";
/// The prefix of the attributes that a topic with a schema adds.
pub const SCHEMA_PREFIX: &str = "googclient_schema";
/// The prefix of the attributes that dead-letter forwarding adds.
pub const DEAD_LETTER_PREFIX: &str = "CloudPubSubDeadLetterSource";

/// A stable short form of a name that is valid in labels and resource IDs.
pub fn digest(name: &str) -> String {
    format!("{:016x}", SipHasher13::new().hash(name.as_bytes()))
}
