//! `landline bench`: generates load and prints a report.

use std::io::Write;

use tokio::runtime::Builder;

use super::{CommandError, terminal::OutputError};
use crate::{tools::bench, util::task};

pub(crate) fn run(options: &bench::Options) -> Result<(), CommandError> {
    // Handing requests between threads costs more than a second thread gains for so few connections.
    let mut runtime = if options.connections <= 2 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = runtime.enable_all().build().map_err(CommandError::System)?;
    let report = task::block_on(&runtime, bench::run(options)).map_err(CommandError::Bench)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::json!(report)).and_then(|()| out.flush()).map_err(OutputError)?;
    Ok(())
}
