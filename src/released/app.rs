//! Released `landline::app` paths of items that are defined elsewhere.

pub use crate::cli::{apply, healthcheck, import, keys, mirror, reset, wait};

/// The command line. This path remains for programs written against 0.1.0 and 0.2.0; new ones call [`run`](crate::run).
pub mod cli {
    #[allow(deprecated)]
    pub use crate::cli::bench::run_bench;
    pub use crate::cli::{
        arguments::{Arguments, Command},
        check_config::print,
        healthcheck::Healthcheck,
        inspect::{Inspect, inspect},
        keys::{CreateKey, KeysCommand},
    };
}
