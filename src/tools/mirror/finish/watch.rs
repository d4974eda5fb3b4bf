//! Looks for publishers that still use one side. The API does not list them, so this listens for their messages.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::select_all;
use tokio::{sync::mpsc, task::JoinSet};
use tokio_util::sync::CancellationToken;

use crate::{
    model::text::count,
    tools::mirror::{
        endpoints::Links,
        error::{Error, Result},
        progress::Progress,
        project::{Projects, concurrently},
        routes::Route,
        side::Side,
        source::Source,
    },
    util::task,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ACK_DEADLINE_SECONDS: i32 = 60;
/// One message of any size.
const MAX_OUTSTANDING: (i64, i64) = (1, 0);

/// Fails if any topic on the side that `projects` reads from receives a message within `quiet`.
///
/// Each topic gets its own subscription for this, because a mirror that is still running would take messages from a shared one.
pub(super) async fn until_quiet(projects: &Projects<'_>, quiet: Duration, timeout: Duration) -> Result<()> {
    let from = projects.from.side;
    let to = projects.to.side;
    let topics = &projects.topics;
    if quiet.is_zero() || topics.is_empty() {
        return Ok(());
    }

    let watched = count(topics.len() as u64, "topic");
    eprintln!("mirror: watching {watched} at the {} for publishers for {} s", from.role, quiet.as_secs());
    let probes = concurrently(topics.iter().map(|(topic, _)| from.create_probe(topic, "watch")).collect()).await?;

    let links = Links::new(from, to, probes.len());
    let mut streams = JoinSet::new();
    let mut receivers = Vec::new();
    let mut watched = Vec::new();
    for (probe, (topic, _)) in probes.iter().zip(topics) {
        let (sender, receiver) = mpsc::channel(1);
        let progress = Progress::new(Route { subscription: probe.clone(), topic: topic.clone() }, false, timeout);
        let source = Source::new(links.streams.take(), probe.clone(), ACK_DEADLINE_SECONDS, MAX_OUTSTANDING);
        streams.spawn(task::boxed(source.receive(sender, CancellationToken::new(), progress.clone())));
        receivers.push(receiver);
        watched.push(progress);
    }

    let result = tokio::select! {
        biased;
        (_, index, _) = select_all(receivers.iter_mut().map(|receiver| Box::pin(receiver.recv()))) => {
            Err(Error::StillPublishing { topic: from.locate(&topics[index].0), subscribers: to.role })
        }
        result = wait_with_open_streams(from, &watched, quiet, timeout) => result,
    };

    streams.shutdown().await;
    concurrently(probes.iter().map(|probe| from.delete_subscription(probe)).collect()).await?;
    result
}

/// Waits for `quiet`, and then until every stream is open. The lack of messages proves nothing on a stream that is not.
async fn wait_with_open_streams(side: &Side, watched: &[Arc<Progress>], quiet: Duration, timeout: Duration) -> Result<()> {
    tokio::time::sleep(quiet).await;

    let started = Instant::now();
    while let Some(closed) = watched.iter().find(|progress| !progress.is_idle()) {
        if started.elapsed() >= timeout {
            return Err(Error::CannotWatch(side.locate(&closed.route.topic)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
