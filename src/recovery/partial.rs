//! Restores a subscription, a topic or a project into a running deployment.
//!
//! The command reads the archive, so a node needs neither its key nor access to its location. The first pass verifies it and counts
//! the messages. The second sends them in batches, and the node writes a checkpoint after each.

mod batches;
mod conflict;
mod contents;
pub(crate) mod node;
pub(crate) mod protocol;
mod selection;
mod totals;

pub(crate) use self::{
    batches::{Batches, MAX_RECIPIENTS, SharedMessages, Wanted},
    conflict::Remedies,
    contents::{Contents, Entry},
    selection::Selection,
    totals::{AddedBytes, Totals},
};
