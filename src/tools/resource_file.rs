//! Resources as a file describes them, compared with those of an endpoint and brought to the file's state.
//!
//! One file, one planner: `landline apply` runs it against any endpoint, and the server against itself at the start
//! (`PRELOAD_FILE`). Everything goes through the API's own JSON shape, so that every check of the API applies.

mod caller;
mod coerce;
mod compare;
mod created;
mod dead_letters;
mod document;
pub(crate) mod import;
mod incomplete;
mod locales;
mod merge;
mod plan;
mod references;
mod rehearsal;
mod survivors;
mod text;
mod unlisted;

pub(crate) use self::{
    caller::Retries,
    coerce::coerce,
    compare::{KEEPS_UNLISTED_POLICIES, is_hold},
    created::Created,
    incomplete::IncompleteTopics,
    merge::History,
    survivors::describe_replaced,
    unlisted::UnlistedPolicies,
};
pub use self::{
    caller::{Caller, Failure},
    compare::Change,
    document::{Document, Kind, Resource},
    plan::{Action, Plan, Step},
};

/// Calls an endpoint over the network.
pub(crate) type Remote = Caller<crate::api::rest::Rest<crate::tools::client::Connection>>;

/// True for a resource that `mirror` or `cutover` created for its own use.
pub(crate) fn is_helper(resource: &serde_json::Value) -> bool {
    resource["labels"].get(crate::model::labels::HELPER_LABEL).is_some()
}
