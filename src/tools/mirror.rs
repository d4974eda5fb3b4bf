//! `landline mirror`: copies messages from subscriptions of one Pub/Sub endpoint to topics of another, Google's and ours,
//! in either direction, until it is told to stop.
//!
//! A message is acknowledged at the source only after the destination has confirmed it: each arrives at least once, with
//! its data, attributes and ordering key. Messages of a key are published one request after the other, in order.
//!
//! Copies have the attribute `landline-mirror`, whose value is the topic they were copied into. The opposite route skips those
//! that it recognizes as copies, and mirrors the messages that applications republish with that attribute.

mod api;
mod audit;
mod copy;
pub(crate) mod cutover;
mod echoes;
mod endpoints;
pub(crate) mod error;
mod finish;
mod grpc;
mod lanes;
mod metrics;
mod names;
mod park;
mod preflight;
mod progress;
mod project;
mod publish;
mod relabelling;
mod release;
mod resource;
mod route;
mod routes;
mod runner;
mod schemas;
mod side;
mod source;
mod subscription;
mod watermark;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use tokio_util::sync::CancellationToken;

use self::{
    endpoints::Endpoints,
    error::{Error, Result},
    finish::subscribers::Subscribers,
    project::Projects,
    runner::{Directions, copy_routes},
};
use crate::{model::text::count, tools::resource_file::import::parse_project};

/// The options that cannot be combined with those for whole projects.
const EXPLICIT_ROUTES: [&str; 3] = ["subscription", "topic", "routes"];

/// Arguments of `landline mirror`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(flatten)]
    endpoints: Endpoints,

    /// Mirror every topic of this project, creating a subscription for each; OLD=NEW renames it; may be repeated
    #[arg(long, value_name = "PROJECT[=NEW]", value_parser = parse_project, conflicts_with_all = EXPLICIT_ROUTES)]
    project: Vec<(String, String)>,

    /// Also mirror the project from the destination to the source
    #[arg(long, requires = "project", conflicts_with_all = EXPLICIT_ROUTES)]
    both_ways: bool,

    /// Only wait until the running mirror has copied everything published so far; with --both-ways, in both directions
    #[arg(long, requires = "project", conflicts_with = "finish", conflicts_with_all = EXPLICIT_ROUTES)]
    wait: bool,

    /// Copy what is left at the source, delete the resources that mirror and cutover created, and exit
    #[arg(long, requires = "project", conflicts_with_all = EXPLICIT_ROUTES)]
    finish: bool,

    /// How long --finish watches for remaining publishers; 0 skips the check
    #[arg(long, default_value_t = 15, requires = "finish", value_parser = clap::value_parser!(u64).range(0..=86_400))]
    quiet_seconds: u64,

    /// A subscription to copy from, with --topic; may be repeated
    #[arg(long, value_name = "NAME")]
    subscription: Vec<String>,

    /// The topic to copy the subscription's messages to, in the same order as --subscription
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,

    /// YAML or JSON file with additional routes: `routes: [{subscription: ..., topic: ...}]`
    #[arg(long, value_name = "FILE")]
    routes: Option<PathBuf>,

    /// StreamingPull streams per subscription
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64))]
    streams: u64,

    /// Maximum concurrent Publish requests per route
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1000))]
    publishers: u64,

    /// Maximum messages per route that are received but not yet confirmed by the destination
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    outstanding: u64,

    /// Maximum total size of those messages
    #[arg(long, default_value_t = 100 << 20, value_parser = clap::value_parser!(u64).range(1..=1 << 34))]
    outstanding_bytes: u64,

    /// Ack deadline at the source, extended automatically; after a crash, messages are redelivered when it expires
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=600))]
    ack_deadline_seconds: u64,

    /// Interval between progress lines on standard error
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    report_seconds: u64,

    /// How long shutdown waits for publishes in flight
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(0..=3600))]
    drain_seconds: u64,

    /// Maximum total size of outstanding messages, divided equally among the routes
    #[arg(long, default_value_t = 2 << 30, value_parser = clap::value_parser!(u64).range(1..))]
    total_outstanding_bytes: u64,

    /// Report a route as stalled when it cannot receive, publish or acknowledge for this long
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(2..=86_400))]
    stall_seconds: u64,

    /// Serve /metrics and /healthz on this address
    #[arg(long, value_name = "HOST:PORT")]
    metrics_address: Option<String>,

    /// Append messages that the destination rejects to this file, and acknowledge them
    #[arg(long, value_name = "FILE")]
    park_file: Option<PathBuf>,

    /// Run the destination topic's transforms on mirrored messages
    #[arg(long)]
    run_transforms: bool,
}

impl Options {
    /// The messages that a crashed mirror held are redelivered only after their ack deadline.
    fn catch_up_timeout(&self) -> Duration {
        Duration::from_secs(self.stall_seconds + self.ack_deadline_seconds)
    }
}

/// Copies until `stop`, then acknowledges what the destination has confirmed and nacks the rest.
///
/// # Errors
/// What a retry cannot fix, such as an invalid option, or a file, subscription or topic that does not exist.
pub async fn run(options: &Options, stop: CancellationToken) -> std::result::Result<(), String> {
    run_command(options, &stop).await.map_err(|error| error.to_string())
}

async fn run_command(options: &Options, stop: &CancellationToken) -> Result<()> {
    let (from, to) = options.endpoints.connect().await?;
    if options.project.is_empty() {
        let routes = Directions { forward: routes::explicit(options)?, reverse: Vec::new() };
        return copy_routes(options, &from, &to, routes, stop).await;
    }

    let projects = Projects::read(&from, &to, &options.project, &options.endpoints.prefix).await?;
    if options.wait {
        stop.run_until_cancelled(wait(options, &projects)).await.unwrap_or(Err(Error::NotCaughtUp))
    } else if options.finish {
        finish::run(options, &projects, stop).await
    } else {
        mirror_projects(options, &projects, stop).await
    }
}

async fn mirror_projects(options: &Options, projects: &Projects<'_>, stop: &CancellationToken) -> Result<()> {
    let reversed = projects.reversed();
    let mut routes = Directions { forward: projects.subscribe().await?, reverse: Vec::new() };
    if options.both_ways {
        routes.reverse = reversed.subscribe().await?;
        reversed.stamp().await?;
    }

    if let Err(gap) = Subscribers::read(projects, &options.project).await?.check_gaps() {
        eprintln!("mirror: warning: {gap}");
    }
    eprintln!(
        "mirror: subscribed to {} at the source and {} at the destination",
        count(routes.forward.len() as u64, "topic"),
        routes.reverse.len()
    );

    copy_routes(options, projects.from.side, projects.to.side, routes, stop).await
}

/// Waits until another process has copied what was published before the call.
async fn wait(options: &Options, projects: &Projects<'_>) -> Result<()> {
    let mut directions = vec![projects.clone()];
    if options.both_ways {
        directions.insert(0, projects.reversed());
    }

    for direction in &directions {
        direction.check_subscribed().await?;
    }
    for direction in &directions {
        direction.catch_up(options.catch_up_timeout()).await.map_err(|error| match error {
            Error::NoProgress { .. } => error.with_advice("check that the mirror is running, and that it reports no stall"),
            error => error,
        })?;
    }
    Ok(())
}
