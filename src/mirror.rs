//! `landline mirror`: copies messages from subscriptions of one Pub/Sub endpoint to topics of another, Google's and ours,
//! in either direction, until it is told to stop.
//!
//! A message is acknowledged at the source only after the destination has confirmed it: each arrives at least once, with
//! its data, attributes and ordering key. Messages of a key are published one request after the other, in order.
//!
//! Copies have the attribute `landline-mirror`, whose value is the topic they were copied into. The opposite route skips those
//! that it recognizes as copies, and mirrors the messages that applications republish with that attribute.

mod audit;
mod copy;
pub(crate) mod cutover;
mod echoes;
mod endpoints;
mod finish;
mod lanes;
mod metrics;
mod names;
mod park;
mod preflight;
mod progress;
mod project;
mod publish;
mod route;
mod side;
mod source;
mod subscription;

use std::{
    collections::{HashMap, HashSet},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use clap::Args;
use serde::Deserialize;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::{
    echoes::Echoes,
    endpoints::{Endpoints, Links},
    park::ParkFile,
    progress::Progress,
    project::Projects,
    route::{Config, Opposite},
    side::Side,
    subscription::mirror_subscription,
};
use crate::{resources::import::parse_project, text_file};

/// The options that cannot be combined with those for whole projects.
const EXPLICIT_ROUTES: [&str; 3] = ["subscription", "topic", "routes"];
/// IDs of copied messages that all routes together remember, to recognize redeliveries.
const TOTAL_REMEMBERED: usize = 2_000_000;
const INTERRUPTED: &str = "interrupted before the mirror had caught up";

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

/// One subscription and where its messages go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Route {
    subscription: String,
    topic: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Routes {
    routes: Vec<Route>,
}

impl Options {
    /// Every pair.
    fn pairs(&self) -> Result<Vec<Route>, String> {
        let (subscriptions, topics) = (self.subscription.len(), self.topic.len());
        if subscriptions != topics {
            return Err(format!("each --subscription requires one --topic; there are {subscriptions} and {topics}"));
        }
        let pairs = self.subscription.iter().zip(&self.topic);
        let mut routes: Vec<_> = pairs.map(|(s, t)| Route { subscription: s.clone(), topic: t.clone() }).collect();
        if let Some(path) = &self.routes {
            routes.extend(read(path).map_err(|why| format!("{}: {why}", path.display()))?);
        }
        if routes.is_empty() {
            return Err("there is nothing to copy: --project, --subscription and --topic, or --routes, must be given".into());
        }
        for (at, Route { subscription, topic }) in routes.iter().enumerate() {
            if !is_name(subscription, "subscriptions") {
                return Err(format!("{subscription:?} is not a valid name; expected projects/PROJECT/subscriptions/ID"));
            }
            if !is_name(topic, "topics") {
                return Err(format!("{topic:?} is not a valid name; expected projects/PROJECT/topics/ID"));
            }
            if routes[..at].iter().any(|route| route.subscription == *subscription) {
                return Err(format!("{subscription} is listed twice: a subscription can be mirrored to only one topic"));
            }
        }
        Ok(routes)
    }

    /// The messages that a crashed mirror held are redelivered only after their ack deadline.
    fn catch_up_timeout(&self) -> Duration {
        Duration::from_secs(self.stall_seconds + self.ack_deadline_seconds)
    }

    /// The settings of each of `routes` routes.
    fn config(&self, routes: usize) -> Result<Config, String> {
        let routes = routes.max(1);
        Ok(Config {
            streams: self.streams,
            publishers: self.publishers,
            outstanding: self.outstanding,
            outstanding_bytes: self.outstanding_bytes.min(self.total_outstanding_bytes.div_ceil(routes as u64)),
            ack_deadline_seconds: self.ack_deadline_seconds,
            drain_seconds: self.drain_seconds,
            remembered: TOTAL_REMEMBERED / routes,
            run_transforms: self.run_transforms,
            is_project: !self.project.is_empty(),
            renames: self.project.clone(),
            park: self.park_file.as_deref().map(ParkFile::open).transpose()?,
            backlog: None,
        })
    }
}

fn is_name(text: &str, collection: &str) -> bool {
    let parts: Vec<_> = text.split('/').collect();
    parts.len() == 4 && parts[0] == "projects" && parts[2] == collection && parts.iter().all(|part| !part.is_empty())
}

fn read(path: &Path) -> Result<Vec<Route>, String> {
    let text = text_file::read(path).map_err(|e| e.to_string())?;
    Ok(text_file::yaml::deserialize::<Routes>(&text)?.routes)
}

/// Copies until `stop`, then settles what the destination has confirmed and gives the rest back.
///
/// # Errors
/// What waiting does not mend: an option, a file, a subscription or a topic that does not exist.
pub async fn run(options: &Options, stop: CancellationToken) -> Result<(), String> {
    let (from, to) = options.endpoints.connect().await?;
    if options.project.is_empty() {
        return copy_routes(options, &from, &to, options.pairs()?, Vec::new(), &stop).await;
    }
    let projects = Projects::read(&from, &to, &options.project, &options.endpoints.prefix).await?;
    if options.wait {
        let waiting = async {
            if options.both_ways {
                projects.reversed().catch_up(options.catch_up_timeout()).await?;
            }
            projects.catch_up(options.catch_up_timeout()).await
        };
        return stop.run_until_cancelled(waiting).await.unwrap_or_else(|| Err(INTERRUPTED.into()));
    }
    if options.finish {
        return finish::run(options, &projects, &stop).await;
    }
    let forward = projects.subscribe().await?;
    let mut reverse = Vec::new();
    if options.both_ways {
        let reversed = projects.reversed();
        reverse = reversed.subscribe().await?;
        reversed.stamp().await?;
    }
    if let Err(gap) = finish::Survey::read(&projects, &options.project).await?.check_gaps() {
        eprintln!("mirror: warning: {gap}");
    }
    eprintln!("mirror: subscribed to {} topics at the source and {} at the destination", forward.len(), reverse.len());
    copy_routes(options, &from, &to, forward, reverse, &stop).await
}

/// Pairs the routes that read from each other's topic. The key is whether a route is a reverse one, and its subscription.
fn opposites(prefix: &str, forward: &[Route], reverse: &[Route], remembered: usize) -> HashMap<(bool, String), Opposite> {
    let reverse: HashSet<_> = reverse.iter().map(|route| &route.subscription).collect();
    let mut pairs = HashMap::new();
    for route in forward {
        let back = mirror_subscription(prefix, &route.topic);
        if reverse.contains(&back) {
            let (incoming, outgoing) = (Echoes::new(remembered), Echoes::new(remembered));
            pairs.insert((true, back), Opposite { incoming: outgoing.clone(), outgoing: incoming.clone() });
            pairs.insert((false, route.subscription.clone()), Opposite { incoming, outgoing });
        }
    }
    pairs
}

/// Runs the routes until `stop`, or until one of them cannot start. Fails if a route is stalled at that time.
async fn copy_routes(
    options: &Options,
    from: &Side,
    to: &Side,
    forward: Vec<Route>,
    reverse: Vec<Route>,
    stop: &CancellationToken,
) -> Result<(), String> {
    let config = Arc::new(options.config(forward.len() + reverse.len())?);
    let listener = match &options.metrics_address {
        Some(address) => Some(TcpListener::bind(address).await.map_err(|e| format!("--metrics-address {address}: {e}"))?),
        None => None,
    };
    // The routes stop only after they are checked for stalls, which stopping would clear.
    let (mut tasks, mut all, drain) = (JoinSet::new(), Vec::new(), CancellationToken::new());
    let _drain_on_drop = drain.clone().drop_guard();
    let opposites = opposites(&options.endpoints.prefix, &forward, &reverse, config.remembered);
    for (routes, from, to, is_reverse) in [(forward, from, to, false), (reverse, to, from, true)] {
        let links = Links::new(from, to, routes.len() * options.streams as usize);
        for route in routes {
            let opposite = opposites.get(&(is_reverse, route.subscription.clone())).cloned();
            let progress = Progress::new(route, is_reverse, Duration::from_secs(options.stall_seconds));
            all.push(progress.clone());
            tasks.spawn(route::run(config.clone(), links.clone(), opposite, drain.child_token(), progress));
        }
    }
    let _metrics = listener.map(|listener| AbortOnDropHandle::new(crate::task::spawn(metrics::serve(listener, all.clone()))));
    let mut reported = Instant::now();
    let mut report = || {
        let elapsed = std::mem::replace(&mut reported, Instant::now()).elapsed();
        if options.project.is_empty() {
            all.chunks(1).for_each(|route| progress::report(&route[0].name(), route, elapsed));
        } else {
            progress::report(&format!("{} routes", all.len()), &all, elapsed);
        }
    };
    let result = loop {
        tokio::select! {
            () = stop.cancelled() => break all.iter().find_map(|route| route.stall()).map_or(Ok(()), Err),
            Some(ended) = tasks.join_next() => break ended.unwrap_or_else(|error| Err(error.to_string())),
            () = tokio::time::sleep(Duration::from_secs(options.report_seconds)) => report(),
        }
    };
    drain.cancel();
    while tasks.join_next().await.is_some() {}
    report();
    if options.finish {
        // A publisher that is quiet for longer than --quiet-seconds shows only in what it left behind.
        for route in all.iter().filter(|route| !route.is_reverse) {
            if let count @ 1.. = route.copied.load(Relaxed) {
                let name = from.locate(&route.route.subscription);
                eprintln!(
                    "mirror: warning: {name} still had {count} messages; check that all publishers of its topic have moved"
                );
            }
        }
    }
    result
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn pairs(arguments: &[&str]) -> Result<Vec<Route>, String> {
        Line::parse_from(["mirror", "--from", "a:1", "--to", "b:1"].iter().chain(arguments)).options.pairs()
    }

    #[test]
    fn pairs_come_from_the_command_line_and_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("routes.yaml");
        std::fs::write(&file, "routes:\n  - {subscription: projects/a/subscriptions/t, topic: projects/b/topics/t}\n").unwrap();
        let line = ["--subscription", "projects/a/subscriptions/s", "--topic", "projects/b/topics/s"];
        let both = pairs(&[&line[..], &["--routes", file.to_str().unwrap()]].concat()).unwrap();
        let names: Vec<_> = both.iter().map(|route| (route.subscription.as_str(), route.topic.as_str())).collect();
        let expected =
            [("projects/a/subscriptions/s", "projects/b/topics/s"), ("projects/a/subscriptions/t", "projects/b/topics/t")];
        assert_eq!(names, expected);
    }

    #[test]
    fn what_makes_no_pairs_is_refused() {
        let (subscription, topic) = ("projects/a/subscriptions/s", "projects/b/topics/s");
        for (line, why) in [
            (&[][..], "nothing to copy"),
            (&["--subscription", subscription][..], "there are 1 and 0"),
            (
                &["--subscription", "s", "--topic", topic][..],
                "\"s\" is not a valid name; expected projects/PROJECT/subscriptions/ID",
            ),
            (
                &["--subscription", subscription, "--topic", subscription][..],
                "is not a valid name; expected projects/PROJECT/topics/ID",
            ),
            (&["--subscription", subscription, "--topic", topic, "--subscription", subscription, "--topic", topic][..], "twice"),
            (&["--routes", "/nowhere"][..], "/nowhere: "),
        ] {
            let error = pairs(line).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
