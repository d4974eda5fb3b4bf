//! `landline inspect`: prints the state of a subscription.

mod report;

use std::io::Write;

use clap::Args;

use self::report::ReportError;
use super::{
    CommandError,
    admin_client::{MissingProject, require_project},
    terminal::OutputError,
};
use crate::{
    model::{NameError, SubscriptionName},
    settings::Config,
    util::task,
};

/// Arguments of `landline inspect`.
#[derive(Debug, Clone, Args)]
pub struct Inspect {
    /// The subscription, PROJECT/ID or its full name
    #[arg(value_name = "SUBSCRIPTION")]
    pub subscription: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InspectError {
    #[error(transparent)]
    MissingProject(MissingProject),
    #[error("{0}: {1}")]
    InvalidName(String, #[source] NameError),
    #[error("{0}: {1}")]
    Report(String, #[source] ReportError),
}

/// Prints the backlog of a subscription.
///
/// # Errors
/// When the subscription does not exist or the broker cannot be read.
pub(crate) fn inspect(asked: &Inspect, config: &Config) -> Result<(), CommandError> {
    require_project(&asked.subscription).map_err(InspectError::MissingProject)?;
    let parsed = match asked.subscription.split_once('/') {
        Some((project, id)) if !asked.subscription.starts_with("projects/") => SubscriptionName::new(project, id),
        _ => SubscriptionName::parse(&asked.subscription),
    };
    let name = parsed.map_err(|error| InspectError::InvalidName(asked.subscription.clone(), error))?.to_string();

    let runtime = crate::cli::runtime()?;
    let text = task::block_on(&runtime, report::describe(config, &name));
    let text = text.map_err(|error| InspectError::Report(asked.subscription.clone(), error))?;

    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(OutputError)?;
    Ok(())
}
