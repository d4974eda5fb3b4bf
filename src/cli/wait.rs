//! `landline wait`: waits until nothing of a subscription waits or is leased.

use std::time::{Duration, Instant};

use clap::Args;
use http::Method;
use serde_json::json;

use super::{
    CommandError,
    admin_client::{
        AdminClient, AdminError, AdminOptions, AdminSetupError, DefaultProject, MissingProject, escape, full_name,
        require_project,
    },
    terminal::printable,
};
use crate::{
    admin::responses::{Drained, ErrorBody, Remaining},
    settings::Config,
    util::{stderr::note, task},
};

/// Time one request waits at most; proxies and clients give up on longer ones.
const SLICE: Duration = Duration::from_secs(20);
/// Pause after a request that failed.
const PAUSE: Duration = Duration::from_millis(250);

/// Arguments of `landline wait`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("password_file", |file| file.help("File with the admin password, or - for standard input")))]
pub struct Wait {
    /// The subscriptions, each an ID, PROJECT/ID or its full name
    #[arg(value_name = "SUBSCRIPTION", required = true)]
    subscriptions: Vec<String>,

    #[command(flatten)]
    project: DefaultProject,

    #[command(flatten)]
    admin: AdminOptions,

    /// Maximum time to wait
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(0..=86_400))]
    timeout_seconds: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum WaitError {
    #[error(transparent)]
    Name(MissingProject),
    #[error(transparent)]
    AdminSetup(AdminSetupError),
    #[error(transparent)]
    Unreachable(AdminError),
    /// The node's response, which a retry would not change.
    #[error("{0}")]
    Rejected(String),
    /// The node's response, which a retry may change.
    #[error("{0}")]
    Unavailable(String),
    /// The counts of each subscription.
    #[error("not drained in time: {}", json!(.0))]
    NotDrained(Vec<Remaining>),
}

/// Comes back when everything is drained.
///
/// # Errors
/// When that does not happen in time, there is no such subscription, or there is no admin address to ask.
pub(crate) fn run(wait: &Wait, config: &Config) -> Result<(), CommandError> {
    let names: Vec<_> = wait.subscriptions.iter().map(|name| wait.project.qualify(name)).collect();
    names.iter().try_for_each(|name| require_project(name)).map_err(WaitError::Name)?;
    let names: Vec<_> = names.iter().map(|name| escape(&full_name(name, "subscriptions"))).collect();
    let path = format!("/drained?subscription={}", names.join("&subscription="));
    let runtime = crate::cli::runtime()?;
    let mut config = task::block_on(&runtime, wait.admin.endpoint.follow_environment(config)).map_err(WaitError::AdminSetup)?;

    // The admin address needs no password for this, and the user may be unable to read its file.
    config.admin.password_file.clear();
    let client = task::block_on(&runtime, AdminClient::new(&wait.admin, &config)).map_err(WaitError::AdminSetup)?;
    task::block_on(&runtime, ask(&client, &path, Instant::now() + Duration::from_secs(wait.timeout_seconds)))
        .map_err(CommandError::Wait)
}

async fn ask(client: &AdminClient, path: &str, limit: Instant) -> Result<(), WaitError> {
    loop {
        let left = limit.saturating_duration_since(Instant::now());
        let slice = left.min(SLICE);
        let request = client.request(Method::GET, &format!("{path}&timeout={:.3}s", slice.as_secs_f64())).timeout(slice + SLICE);
        let error = match request.send().await {
            Err(error) => WaitError::Unreachable(client.failure(&error.without_url())),
            Ok(answer) => {
                let status = answer.status().as_u16();
                let text = answer.text().await.unwrap_or_default();
                let counts = serde_json::from_str::<Drained>(&text).ok().map(|response| response.subscriptions);
                let told = serde_json::from_str::<ErrorBody>(&text).map_or(text, |body| body.error).trim().to_owned();
                match (status, counts) {
                    (200, counts) => {
                        warn_of_scheduled(&counts.unwrap_or_default());
                        return Ok(());
                    }
                    (400 | 401 | 403 | 404, _) => return Err(WaitError::Rejected(told)),
                    (504, Some(counts)) => WaitError::NotDrained(counts),
                    _ => WaitError::Unavailable(told),
                }
            }
        };
        if Instant::now() >= limit {
            return Err(error);
        }
        if !matches!(error, WaitError::NotDrained(_)) {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// A subscription with scheduled messages counts as drained, but deleting it would lose them.
fn warn_of_scheduled(counts: &[Remaining]) {
    for Remaining { subscription, scheduled, .. } in counts.iter().filter(|counts| counts.scheduled > 0) {
        note(&format!("warning: {} is not empty; scheduled messages remain: {scheduled}", printable(subscription)));
    }
}
