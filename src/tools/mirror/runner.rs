//! Runs the routes of both directions in one process, and reports their progress.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    Options,
    echoes::Echoes,
    endpoints::Links,
    error::{Error, Result},
    metrics,
    park::ParkFile,
    progress::{self, Progress},
    route::{self, Config, Opposite},
    routes::Route,
    side::Side,
    subscription::mirror_subscription,
};
use crate::util::task;

/// IDs of copied messages that all routes together remember, to recognize redeliveries.
const TOTAL_REMEMBERED: usize = 2_000_000;

pub(super) struct Directions {
    /// From the source to the destination.
    pub forward: Vec<Route>,
    pub reverse: Vec<Route>,
}

/// Runs the routes until `stop`, or until one of them cannot start. Fails if a route is stalled at that time.
pub(super) async fn copy_routes(
    options: &Options,
    source: &Side,
    destination: &Side,
    routes: Directions,
    stop: &CancellationToken,
) -> Result<()> {
    let config = Arc::new(route_config(options, routes.forward.len() + routes.reverse.len())?);
    let listener = metrics_listener(options).await?;
    let opposites = opposites(&options.endpoints.prefix, &routes, config.remembered);

    // The routes stop only after they are checked for stalls, which stopping would clear.
    let drain = CancellationToken::new();
    let _drain_on_drop = drain.clone().drop_guard();
    let mut tasks = JoinSet::new();
    let mut all = Vec::new();
    for (routes, from, to, is_reverse) in
        [(routes.forward, source, destination, false), (routes.reverse, destination, source, true)]
    {
        let links = Links::new(from, to, routes.len() * options.streams as usize);
        for route in routes {
            let opposite = opposites.get(&(is_reverse, route.subscription.clone())).cloned();
            let progress = Progress::new(route, is_reverse, Duration::from_secs(options.stall_seconds));
            all.push(progress.clone());
            tasks.spawn(task::boxed(route::run(config.clone(), links.clone(), opposite, drain.child_token(), progress)));
        }
    }
    let _metrics =
        listener.map(|listener| AbortOnDropHandle::new(crate::util::task::spawn(metrics::serve(listener, all.clone()))));

    let mut reported_at = Instant::now();
    let result = loop {
        tokio::select! {
            () = stop.cancelled() => break all.iter().find_map(|route| route.stall()).map_or(Ok(()), Err),
            Some(ended) = tasks.join_next() => break ended.unwrap_or_else(|error| Err(error.into())),
            () = tokio::time::sleep(Duration::from_secs(options.report_seconds)) => {
                report(options, &all, reported_at.elapsed());
                reported_at = Instant::now();
            }
        }
    };

    drain.cancel();
    while tasks.join_next().await.is_some() {}

    report(options, &all, reported_at.elapsed());
    if options.finish {
        warn_of_late_messages(source, &all);
    }
    result
}

/// The settings of each of `routes` routes.
fn route_config(options: &Options, routes: usize) -> Result<Config> {
    let routes = routes.max(1);
    Ok(Config {
        streams: options.streams,
        publishers: options.publishers,
        outstanding: options.outstanding,
        outstanding_bytes: options.outstanding_bytes.min(options.total_outstanding_bytes.div_ceil(routes as u64)),
        ack_deadline_seconds: options.ack_deadline_seconds,
        drain_seconds: options.drain_seconds,
        remembered: TOTAL_REMEMBERED / routes,
        run_transforms: options.run_transforms,
        is_project: !options.project.is_empty(),
        renames: options.project.clone(),
        park: options.park_file.as_deref().map(ParkFile::open).transpose()?,
        backlog: None,
    })
}

async fn metrics_listener(options: &Options) -> Result<Option<TcpListener>> {
    let Some(address) = &options.metrics_address else { return Ok(None) };
    let bound = TcpListener::bind(address).await;
    bound.map(Some).map_err(|source| Error::MetricsAddress { address: address.clone(), source })
}

/// Pairs the routes that read from each other's topic. The key is whether a route is a reverse one, and its subscription.
fn opposites(prefix: &str, routes: &Directions, remembered: usize) -> HashMap<(bool, String), Opposite> {
    let reverse: HashSet<_> = routes.reverse.iter().map(|route| &route.subscription).collect();

    let mut pairs = HashMap::new();
    for route in &routes.forward {
        let back = mirror_subscription(prefix, &route.topic);
        if reverse.contains(&back) {
            let incoming = Echoes::new(remembered);
            let outgoing = Echoes::new(remembered);
            pairs.insert((true, back), Opposite { incoming: outgoing.clone(), outgoing: incoming.clone() });
            pairs.insert((false, route.subscription.clone()), Opposite { incoming, outgoing });
        }
    }
    pairs
}

fn report(options: &Options, routes: &[Arc<Progress>], elapsed: Duration) {
    if options.project.is_empty() {
        routes.chunks(1).for_each(|route| progress::report(&route[0].name(), route, elapsed));
    } else {
        progress::report(&format!("{} routes", routes.len()), routes, elapsed);
    }
}

/// A publisher that is quiet for longer than `--quiet-seconds` shows only in what it left behind.
fn warn_of_late_messages(source: &Side, routes: &[Arc<Progress>]) {
    for route in routes.iter().filter(|route| !route.is_reverse) {
        if let count @ 1.. = route.copied.load(Relaxed) {
            let name = source.locate(&route.route.subscription);
            eprintln!("mirror: warning: {name} still had {count} messages; check that all publishers of its topic have moved");
        }
    }
}
