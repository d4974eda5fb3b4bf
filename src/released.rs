//! Public items that exist only for programs written against a release, as adapters over the crate's private interfaces.
//!
//! Their shape cannot change. The server itself does not use them, so a change to the server seldom needs to come here.

pub(crate) mod app;
pub(crate) mod broker;
pub(crate) mod connector;
