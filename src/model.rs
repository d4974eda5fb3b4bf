//! The vocabulary every other layer speaks. Values are checked where they are made, so the rest can trust them.

pub mod access;
pub(crate) mod addresses;
pub(crate) mod encryption;
#[allow(unnameable_types, reason = "a draft has an export, but only a node has destinations")]
pub(crate) mod export;
pub(crate) mod finality;
pub(crate) mod incomplete;
pub(crate) mod labels;
pub(crate) mod limits;
pub(crate) mod message;
pub(crate) mod meter;
pub(crate) mod migration;
pub(crate) mod names;
pub(crate) mod policy;
pub(crate) mod projects;
pub(crate) mod quota;
pub(crate) mod recipients;
pub(crate) mod resource;
pub(crate) mod schema;
pub(crate) mod status;
pub(crate) mod survivors;
pub(crate) mod text;
pub(crate) mod trigger;

pub use message::{EncodedMessage, MessageError, Seal};
pub use names::{
    Collection, Name, NameError, SchemaKind, SchemaName, SnapshotKind, SnapshotName, SubscriptionKind, SubscriptionName,
    TopicKind, TopicName,
};
pub use policy::{DeadLetterPolicy, ExpirationPolicy, RetryPolicy};
pub use resource::{
    Encoding, MessageTransform, OidcToken, PushConfig, PushWrapper, SchemaSettings, Snapshot, StoragePolicy, Subscription, Topic,
};
pub use schema::{Definition, Schema, SchemaRevision, SchemaType};
