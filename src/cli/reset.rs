//! `landline reset`: deletes everything that a project has, between two tests.

use std::io::Write;

use clap::Args;
use http::Method;

use super::{
    CommandError, Conclusion,
    destination::{AmbiguousEndpoint, Destination},
    finality,
    terminal::OutputError,
};
use crate::{
    tools::{
        client::TargetError,
        resource_file::{Caller, Document, Failure, Plan},
    },
    util::task,
};

/// Arguments of `landline reset`.
#[derive(Debug, Clone, Args)]
pub struct Reset {
    /// The project ID
    #[arg(value_name = "PROJECT")]
    project: String,

    #[command(flatten)]
    destination: Destination,

    /// Delete the resources; without this flag the command lists them and exits with 2
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ResetError {
    #[error("{0:?} is not a valid project ID")]
    InvalidProject(String),
    #[error("nothing was deleted: {0}")]
    AmbiguousEndpoint(#[source] AmbiguousEndpoint),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("{}", failure.about(&format!("projects/{project}")))]
    Request { project: String, failure: Failure },
    #[error("nothing was deleted, because {}; first delete or detach those subscriptions, which discards their backlogs", .0.join(", and "))]
    OrphanedSubscriptions(Vec<String>),
}

/// Deletes subscriptions, snapshots, topics and schemas.
///
/// # Errors
/// What the API says against it.
pub(crate) fn run(reset: &Reset) -> Result<Conclusion, CommandError> {
    let wrong = |failure: Failure| {
        CommandError::Reset(ResetError::Request { project: reset.project.clone(), failure: failure.with_issuer_hint() })
    };
    if reset.project.is_empty() || reset.project.contains(['/', '?', '#', ' ']) {
        return Err(ResetError::InvalidProject(reset.project.clone()).into());
    }
    reset.destination.check().map_err(ResetError::AmbiguousEndpoint)?;
    eprintln!("landline: reset: project {} at {}", reset.project, reset.destination.target.endpoint);
    let runtime = crate::cli::runtime()?;
    task::block_on(&runtime, async {
        let connection = reset.destination.target.dialer(false).await.map_err(ResetError::Target)?.open();
        let caller = Caller::remote(connection.clone())?;
        let snapshots = caller.list(&format!("projects/{}/snapshots", reset.project), "snapshots").await.map_err(wrong)?;
        let snapshots: Vec<_> = snapshots.iter().filter_map(|item| item["name"].as_str()).collect();
        let plan = Plan::make(&Document::default(), &caller, std::slice::from_ref(&reset.project)).await;
        let plan = plan.map_err(|(_, failure)| wrong(failure))?;

        let orphaned = plan.orphaned_subscriptions(&caller).await.map_err(wrong)?;
        if !orphaned.is_empty() {
            return Err(ResetError::OrphanedSubscriptions(orphaned).into());
        }

        let names = snapshots.iter().copied().chain(plan.steps.iter().map(|step| step.name.as_str()));
        let text: String = names.map(|name| format!("- {name}\n")).collect();
        let mut out = std::io::stdout().lock();
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(OutputError)?;
        finality::warn(&connection, &plan.deleted_subscriptions(), u64::MAX).await;
        if text.is_empty() {
            eprintln!("landline: reset: the project has nothing to delete");
        }
        if !reset.yes && !text.is_empty() {
            eprintln!("landline: reset: nothing was deleted; --yes deletes all of this");
            return Ok(Conclusion::Unconfirmed);
        }
        for name in snapshots {
            match caller.call(&Method::DELETE, name, None).await {
                Err(failure) if !failure.is_not_found() => return Err(wrong(failure)),
                _ => {}
            }
        }
        plan.carry_out(&caller).await.map_err(|mut failures| wrong(failures.remove(0).1))?;
        Ok(Conclusion::Success)
    })
}
