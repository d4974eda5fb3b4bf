//! `landline check-config`: validates and prints the effective settings.

use std::{
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;

use super::{
    CommandError,
    arguments::Sources,
    error::UnsuitableBroker,
    init,
    terminal::{OutputError, printable},
};
use crate::{
    app::{self, check},
    broker::{EngineError, factory::Probed},
    settings::{Config, Effective, keys::file_paths},
    util::{task, text_file},
};

/// How long an external broker has to report its configuration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Args)]
pub(crate) struct CheckConfig {
    /// Instead, validate a directory from `landline init`; needs no secret, cluster or broker
    #[arg(long, value_name = "DIRECTORY")]
    pub directory: Option<PathBuf>,

    /// The Helm chart for that directory's values; runs `helm template`
    #[arg(long, value_name = "CHART", requires = "directory", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    chart: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Broker(EngineError),
    #[error("the broker did not respond")]
    Timeout,
}

pub(super) fn run(flags: &CheckConfig, sources: &Sources) -> Result<(), CommandError> {
    match &flags.directory {
        Some(directory) => init::review::run(directory, flags.chart.as_deref(), sources),
        None => print(&sources.for_node(&[]).map_err(CommandError::Settings)?),
    }
}

/// Prints the settings in force to standard output.
///
/// # Errors
/// When a file is invalid, a node would reject the broker, or standard output can't be written.
pub(crate) fn print(effective: &Effective) -> Result<(), CommandError> {
    for (_, path) in file_paths(&effective.config) {
        text_file::check_merged(Path::new(&path)).map_err(|error| app::Error::File(format!("{path}: {error}")))?;
    }
    check::files(&effective.config)?;
    let probed = probe(&effective.config)?;

    let mut out = std::io::stdout().lock();
    write!(out, "{effective}{}", effective_durability(&probed)).and_then(|()| out.flush()).map_err(OutputError)?;

    match probed {
        Ok(Probed::Unsuitable(error)) => Err(UnsuitableBroker::Rejected(error).into()),
        _ => Ok(()),
    }
}

/// The inner error says why the broker is unreachable. That does not fail the command, because settings are often checked away
/// from where they run.
fn probe(config: &Config) -> Result<Result<Probed, ProbeError>, CommandError> {
    let runtime = crate::cli::runtime()?;
    let options = config.engine_options();
    let probed =
        task::block_on(&runtime, async { tokio::time::timeout(PROBE_TIMEOUT, config.broker.engine().probe(&options)).await });
    // A DNS lookup may still be blocking a thread.
    runtime.shutdown_background();

    Ok(match probed {
        Ok(result) => result.map_err(ProbeError::Broker),
        Err(_) => Err(ProbeError::Timeout),
    })
}

/// Returns YAML comments.
fn effective_durability(probed: &Result<Probed, ProbeError>) -> String {
    let (summary, warnings) = match probed {
        Ok(Probed::Suitable(guarantee)) => (guarantee.to_string(), guarantee.risks.clone()),
        Ok(Probed::Unsuitable(error)) => ("unknown".to_owned(), vec![error.to_string()]),
        Err(reason) => ("unknown".to_owned(), vec![reason.to_string()]),
    };

    let mut text = format!("# effective durability: {summary}\n");
    if let Ok(Probed::Suitable(guarantee)) = probed {
        text.extend(guarantee.declared.iter().map(|claim| format!("# declared: {}\n", printable(claim))));
    }
    text.extend(warnings.iter().map(|warning| format!("# warning: {}\n", printable(warning))));
    text
}
