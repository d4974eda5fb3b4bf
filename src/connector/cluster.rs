//! What the nodes of a shared broker know of each other, and the names of all system records.

pub(crate) mod liveness;
pub(crate) mod membership;
pub(crate) mod pulse;
pub(crate) mod records;
pub(crate) mod stranding;
