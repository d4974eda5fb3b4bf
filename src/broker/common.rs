//! Code that several engines share.

pub(crate) mod batcher;
pub(crate) mod bits;
pub(crate) mod clock;
pub(crate) mod cooldown;
pub(crate) mod declarations;
pub(crate) mod durability;
pub(crate) mod fair_share;
pub(crate) mod matches;
pub(crate) mod merging;
pub(crate) mod older_nodes;
pub(crate) mod outages;
pub(crate) mod scan;
pub(crate) mod seq_set;
pub(crate) mod sessions;
pub(crate) mod url_file;
