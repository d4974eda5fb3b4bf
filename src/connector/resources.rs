//! Topics, subscriptions, snapshots, schemas and their policies: validation, storage, caching and expiration.

pub mod catalog;
pub(crate) mod export_status;
pub(super) mod janitor;
pub(super) mod listing;
mod mask;
pub(super) mod policies;
#[cfg_attr(not(feature = "schemas"), path = "resources/schemas/off.rs")]
pub mod schemas;
pub(super) mod snapshots;
pub(super) mod subscriptions;
pub(super) mod topics;
pub mod validate;
