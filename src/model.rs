//! The vocabulary every other layer speaks. Values are checked where they are made, so the rest can trust them.

pub mod access;
pub(crate) mod addresses;
pub(crate) mod budget;
pub(crate) mod export;
pub(crate) mod finality;
pub(crate) mod incomplete;
pub(crate) mod labels;
pub mod limits;
pub mod message;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod meter;
pub(crate) mod migration;
pub mod names;
pub mod policy;
pub(crate) mod quota;
pub(crate) mod recipients;
pub mod resource;
pub mod schema;
pub(crate) mod status;
pub(crate) mod survivors;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod text;
pub(crate) mod trigger;

pub use message::{EncodedMessage, MessageError, Seal};
pub use names::{Name, NameError, SchemaName, SnapshotName, SubscriptionName, TopicName};
pub use policy::{DeadLetterPolicy, ExpirationPolicy, RetryPolicy};
pub use resource::{
    Encoding, MessageTransform, OidcToken, PushConfig, PushWrapper, SchemaSettings, Snapshot, StoragePolicy, Subscription, Topic,
};
pub use schema::{Definition, Schema, SchemaRevision, SchemaType};
