//! `landline bench`: generates load and prints a report.

use std::io::Write;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use tokio::runtime::Builder;

use super::Error;
use crate::bench;

/// Reads the flags of the `bench` subcommand that are not in its public options type. It declares none itself.
#[derive(Debug)]
pub(super) struct Flags(pub bench::Consumers);

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = matches.subcommand_matches("bench").map(bench::Consumers::from_arg_matches);
        Ok(Self(flags.transpose()?.unwrap_or_default()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

/// Runs a load and prints its report.
///
/// # Errors
/// When the load could not be carried out.
#[deprecated(since = "0.3.0", note = "use `bench::run`, which returns the report")]
pub fn run_bench(options: &bench::Options) -> Result<(), Error> {
    run(options, bench::Consumers::default())
}

pub(super) fn run(options: &bench::Options, consumers: bench::Consumers) -> Result<(), Error> {
    // Handing requests between threads costs more than a second thread gains for so few connections.
    let mut runtime = if options.connections <= 2 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = runtime.enable_all().build().map_err(Error::System)?;
    let report = runtime.block_on(bench::run_with(options, consumers)).map_err(Error::Bench)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::json!(report)).and_then(|()| out.flush()).map_err(Error::Output)
}
