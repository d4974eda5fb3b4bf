//! `landline mirror --finish`: deletes the mirror's subscriptions once no subscriber depends on them.

pub(super) mod subscribers;
mod watch;

use std::{collections::BTreeSet, time::Duration};

use tokio_util::sync::CancellationToken;

use self::subscribers::Subscribers;
use super::{
    Options,
    cutover::record::Record,
    error::{Error, Result},
    project::{Projects, concurrently},
    resource::{Purpose, is_helper},
    runner::{Directions, copy_routes},
};
use crate::model::{labels::FINISHING_LABEL, resource::Labels};

/// How far earlier runs of the command have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing has been deleted.
    Mirroring,
    /// The checks have passed once. Those that need the cutover records cannot be repeated.
    Deleting,
    /// Everything has been deleted. A migration that never started looks the same.
    Finished,
}

pub(super) async fn run(options: &Options, projects: &Projects<'_>, stop: &CancellationToken) -> Result<()> {
    let mut record_topics = projects.to.topics().await?;
    record_topics.retain(|name, _| *name == Record::topic(name));
    let mut subscribers = Subscribers::read(projects, &options.project).await?;
    subscribers.check_prefix()?;

    let stage = if record_topics.values().any(|topic| topic.labels.contains_key(FINISHING_LABEL)) {
        Stage::Deleting
    } else if record_topics.is_empty() && !subscribers.has_mirror_subscriptions() {
        Stage::Finished
    } else {
        Stage::Mirroring
    };
    if stage == Stage::Finished {
        return Err(Error::NothingToFinish { prefix: projects.prefix.to_string() });
    }

    subscribers.add_other_projects().await?;
    if stage == Stage::Mirroring {
        subscribers.check_cut_over()?;
        subscribers.check_gaps()?;
    }
    copy_remaining(options, projects, &subscribers, stage, stop).await?;

    let mut finishing = Purpose::Cutover.labels();
    finishing.insert(FINISHING_LABEL.to_owned(), "true".to_owned());
    for name in record_topics.keys() {
        projects.to.side.set_topic_labels(name, finishing.clone()).await?;
    }

    let at_source = delete_helpers(projects).await?;
    let at_destination = delete_helpers(&projects.reversed()).await?;
    eprintln!("mirror: finished; deleted {} helper resources", at_source + at_destination);
    Ok(())
}

/// Copies what the subscribers on either side still lack. Fails if they would go on missing messages.
async fn copy_remaining(
    options: &Options,
    projects: &Projects<'_>,
    subscribers: &Subscribers<'_>,
    stage: Stage,
    stop: &CancellationToken,
) -> Result<()> {
    let timeout = options.catch_up_timeout();
    let staying = subscribers.topics_with_staying_subscribers()?;
    let moved = subscribers.topics_with_subscribers_at_destination();
    let returns = |topic: &str, copy: &str| staying.contains(topic) && subscribers.is_mirrored_back(copy);

    let forward = projects.select(|topic, copy| moved.contains(copy) || !returns(topic, copy));
    let reverse = projects.select(returns).reversed();
    let routes = Directions { forward: forward.subscribe().await?, reverse: reverse.subscribe().await? };

    // Subscribers that stay at the source need what the destination has not yet mirrored back.
    if !routes.reverse.is_empty() {
        let catching_up = async {
            reverse.catch_up(timeout).await?;
            forward.catch_up(timeout).await
        };
        copy_during(options, projects, routes, stop, catching_up).await?;
    }

    // Only a publisher on the side that a topic's subscribers have left is a problem.
    let left_source = projects.select(|_, copy| moved.contains(copy));
    let left_destination = projects.select(|topic, copy| returns(topic, copy) && !moved.contains(copy)).reversed();
    let quiet = Duration::from_secs(options.quiet_seconds);
    let watching = async {
        // Neither watch is cancelled, because each has to delete its subscriptions.
        let (at_source, at_destination) =
            tokio::join!(watch::until_quiet(&left_source, quiet, timeout), watch::until_quiet(&left_destination, quiet, timeout));
        at_source.and(at_destination)?;

        if stage == Stage::Mirroring {
            subscribers.check_redrives().await?;
        }
        tokio::try_join!(forward.catch_up(timeout), left_destination.catch_up(timeout)).map(drop)
    };
    let routes = Directions { forward: forward.routes(), reverse: left_destination.routes() };
    copy_during(options, projects, routes, stop, watching).await
}

/// Runs the routes until `work` is done.
async fn copy_during(
    options: &Options,
    projects: &Projects<'_>,
    routes: Directions,
    stop: &CancellationToken,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let done = stop.child_token();
    let copying = async {
        let _done = done.clone().drop_guard();
        copy_routes(options, projects.from.side, projects.to.side, routes, &done).await
    };
    let working = async {
        let _done = done.clone().drop_guard();
        done.run_until_cancelled(work).await.unwrap_or(Err(Error::NotCaughtUp))
    };

    let (copied, worked) = tokio::join!(copying, working);
    copied.and(worked)
}

/// Deletes the mirror's subscriptions on the side that `projects` reads from, and what `cutover` has left there. Returns the
/// number of resources. Topics go last, because that of the records shows that the deletion is unfinished.
async fn delete_helpers(projects: &Projects<'_>) -> Result<usize> {
    let side = projects.from.side;
    let own: BTreeSet<_> = projects.routes().into_iter().map(|route| route.subscription).collect();
    let is_own = |name: &str, labels: &Labels| is_helper(labels) && (own.contains(name) || !Purpose::Mirror.is_in(labels));

    let mut snapshots = projects.from.snapshots().await?;
    snapshots.retain(|name, snapshot| is_own(name, &snapshot.labels));
    concurrently(snapshots.keys().map(|name| side.delete_snapshot(name)).collect()).await?;

    let mut subscriptions = projects.from.subscriptions().await?;
    subscriptions.retain(|name, subscription| is_own(name, &subscription.labels));
    concurrently(subscriptions.keys().map(|name| side.delete_subscription(name)).collect()).await?;

    let mut topics = projects.from.topics().await?;
    topics.retain(|name, topic| is_own(name, &topic.labels));
    concurrently(topics.keys().map(|name| side.delete_topic(name)).collect()).await?;

    Ok(snapshots.len() + subscriptions.len() + topics.len())
}
