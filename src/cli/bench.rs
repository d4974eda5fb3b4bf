//! `landline bench`: generates load and prints a report.

use std::io::Write;

use clap::Args;
use tokio::runtime::Builder;

use super::{CommandError, terminal::OutputError};
use crate::tools::bench;

/// Arguments of `landline bench`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Bench {
    #[command(flatten)]
    pub options: bench::Options,

    #[command(flatten)]
    pub consumers: bench::Consumers,
}

pub(crate) fn run(Bench { options, consumers }: &Bench) -> Result<(), CommandError> {
    // Handing requests between threads costs more than a second thread gains for so few connections.
    let mut runtime = if options.connections <= 2 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = runtime.enable_all().build().map_err(CommandError::System)?;
    let report = runtime.block_on(bench::run_with(options, *consumers)).map_err(CommandError::Bench)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::json!(report)).and_then(|()| out.flush()).map_err(OutputError)?;
    Ok(())
}
