//! `landline bench`: generates load and prints a report.

use std::io::Write;

use super::Error;
use crate::bench;

/// Runs a load and prints its report.
///
/// # Errors
/// When the load could not be carried out.
pub fn run_bench(options: &bench::Options) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(Error::System)?;
    let report = runtime.block_on(bench::run(options)).map_err(Error::Bench)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::json!(report)).and_then(|()| out.flush()).map_err(Error::Output)
}
