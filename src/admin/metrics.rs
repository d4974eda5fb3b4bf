//! The metrics of a node, for Prometheus and OTLP.

pub(crate) mod backups;
pub(crate) mod collect;
pub(crate) mod families;
pub(crate) mod otlp;
pub(crate) mod pools;
pub(crate) mod process;
pub(crate) mod rows;
