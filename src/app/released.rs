//! Released `landline::app` paths of items that are defined elsewhere. This is the only file that may import a higher layer.

pub use crate::cli::{apply, healthcheck, import, keys, mirror, reset, wait};

/// The command line.
pub mod cli {
    pub use crate::cli::{
        arguments::{Arguments, Command},
        bench::run_bench,
        check_config::print,
        healthcheck::Healthcheck,
        inspect::{Inspect, inspect},
        keys::{CreateKey, KeysCommand},
    };
}
