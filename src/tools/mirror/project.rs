//! Mirrors whole projects: a route for each topic, from a subscription that the mirror creates and finally deletes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    error::{Error, Result},
    resource::{is_helper, label, project_of, renamed},
    routes::Route,
    side::Side,
    subscription::{self, MirrorSubscription, check_direction, check_not_chained, destination_digest, mirror_subscription},
};
use crate::{
    api::proto::pubsub::{Snapshot, Subscription, Topic},
    model::labels::DESTINATION_LABEL,
};

const CONCURRENCY: usize = 16;

/// Returns the results in the order of the calls.
pub(super) async fn concurrently<T>(calls: Vec<impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    stream::iter(calls).buffered(CONCURRENCY).try_collect().await
}

/// The mirrored projects on one side. Their resources are listed by name.
#[derive(Clone)]
pub(super) struct Scope<'a> {
    pub side: &'a Side,
    projects: BTreeSet<String>,
}

impl Scope<'_> {
    pub async fn topics(&self) -> Result<BTreeMap<String, Topic>> {
        let mut all = BTreeMap::new();
        for project in &self.projects {
            all.extend(self.side.topics(project).await?.into_iter().map(|topic| (topic.name.clone(), topic)));
        }
        Ok(all)
    }

    pub async fn subscriptions(&self) -> Result<BTreeMap<String, Subscription>> {
        let mut all = BTreeMap::new();
        for project in &self.projects {
            let subscriptions = self.side.subscriptions(project).await?;
            all.extend(subscriptions.into_iter().map(|subscription| (subscription.name.clone(), subscription)));
        }
        Ok(all)
    }

    pub async fn snapshots(&self) -> Result<BTreeMap<String, Snapshot>> {
        let mut all = BTreeMap::new();
        for project in &self.projects {
            all.extend(self.side.snapshots(project).await?.into_iter().map(|snapshot| (snapshot.name.clone(), snapshot)));
        }
        Ok(all)
    }

    /// Fails if the mirror subscriptions show that this side has the other role, in this migration or in another.
    async fn check_role(&self, prefix: &str) -> Result<()> {
        for subscription in self.subscriptions().await?.values() {
            if subscription.name == mirror_subscription(prefix, &subscription.topic) {
                check_direction(self.side, subscription)?;
            }
            check_not_chained(self.side, subscription)?;
        }
        Ok(())
    }
}

/// The mirrored projects, seen in one direction.
#[derive(Clone)]
pub(super) struct Projects<'a> {
    pub from: Scope<'a>,
    pub to: Scope<'a>,
    pub prefix: &'a str,
    /// Each topic's name on the two sides.
    pub topics: Vec<(String, String)>,
}

impl<'a> Projects<'a> {
    /// Lists the source's topics. Fails if the destination lacks any of them, or if the sides are swapped.
    pub async fn read(from: &'a Side, to: &'a Side, renames: &[(String, String)], prefix: &'a str) -> Result<Self> {
        let is_same_endpoint = from.target.url() == to.target.url();
        let (from_projects, to_projects) = renames.iter().cloned().unzip();
        let from = Scope { side: from, projects: from_projects };
        let to = Scope { side: to, projects: to_projects };
        from.check_role(prefix).await?;
        to.check_role(prefix).await?;

        let mut at_source = from.topics().await?;
        at_source.retain(|_, topic| !is_helper(&topic.labels));
        let at_destination = to.topics().await?;

        let mut topics = Vec::new();
        for name in at_source.into_keys() {
            let copy = renamed(&name, renames);
            if is_same_endpoint && name == copy {
                return Err(Error::MirrorsIntoItself(name));
            }
            if !at_destination.contains_key(&copy) {
                return Err(Error::NotImported(to.side.locate(&copy)));
            }
            topics.push((name, copy));
        }

        for project in &from.projects {
            if !topics.iter().any(|(name, _)| project_of(name) == project.as_str()) {
                return Err(Error::NoTopics(project.clone()));
            }
        }
        Ok(Self { from, to, prefix, topics })
    }

    pub fn reversed(&self) -> Self {
        let topics = self.topics.iter().map(|(from, to)| (to.clone(), from.clone())).collect();
        Self { from: self.to.clone(), to: self.from.clone(), prefix: self.prefix, topics }
    }

    /// Only the topics for which `keep` is true. It is given a topic's names on the two sides.
    pub fn select(&self, keep: impl Fn(&str, &str) -> bool) -> Self {
        let mut projects = self.clone();
        projects.topics.retain(|(topic, copy)| keep(topic, copy));
        projects
    }

    pub fn routes(&self) -> Vec<Route> {
        let route =
            |(from, to): &(String, String)| Route { subscription: mirror_subscription(self.prefix, from), topic: to.clone() };
        self.topics.iter().map(route).collect()
    }

    /// Creates the mirror subscriptions that are missing, and returns the routes.
    pub async fn subscribe(&self) -> Result<Vec<Route>> {
        let side = self.from.side;
        let existing = self.from.subscriptions().await?;
        let routes = self.routes();

        let mut creations = Vec::new();
        let mut extensions = Vec::new();
        for (route, (topic, _)) in routes.iter().zip(&self.topics) {
            let destination = destination_digest(self.to.side, &route.topic);
            let Some(found) = existing.get(&route.subscription) else {
                creations.push(subscription::create(side, &route.subscription, topic, destination));
                continue;
            };

            if !is_helper(&found.labels) || found.topic != *topic {
                return Err(Error::NotMirrorSubscription { subscription: side.locate(&found.name), topic: topic.clone() });
            }
            if label(&found.labels, DESTINATION_LABEL).is_some_and(|stored| stored != destination) {
                return Err(Error::OtherDestination(side.locate(&found.name)));
            }
            extensions.push(subscription::extend(side, found));
        }

        concurrently(creations).await?;
        concurrently(extensions).await?;
        Ok(routes)
    }

    /// Fails if a topic has no mirror subscription.
    pub async fn check_subscribed(&self) -> Result<()> {
        let existing = self.from.subscriptions().await?;
        for (topic, _) in &self.topics {
            let name = mirror_subscription(self.prefix, topic);
            match existing.get(&name) {
                None => return Err(Error::NotMirrored(self.from.side.locate(&name))),
                // It is left from a deleted topic of the same name, and receives nothing.
                Some(found) if found.topic != *topic => {
                    return Err(Error::NotMirrorSubscription {
                        subscription: self.from.side.locate(&name),
                        topic: topic.clone(),
                    });
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Records in each new mirror subscription from when on it has received everything.
    pub async fn stamp(&self) -> Result<()> {
        let side = self.from.side;
        let existing = self.from.subscriptions().await?;
        let own = self.routes().into_iter().filter_map(|route| existing.get(&route.subscription));
        let new: Vec<_> = own.filter(|stored| MirrorSubscription::of(stored).lacks_time()).collect();
        let Some(first) = new.first() else { return Ok(()) };

        let time = side.clock(&first.topic).await?;
        concurrently(new.iter().map(|stored| subscription::stamp(side, stored, time)).collect()).await.map(drop)
    }

    /// Waits until everything that was published before the call is copied.
    pub async fn catch_up(&self, timeout: Duration) -> Result<()> {
        let side = self.from.side;
        let Some((topic, _)) = self.topics.first() else { return Ok(()) };
        let now = side.barrier(topic).await?;

        let routes = self.routes();
        let waits: Vec<_> = routes.iter().map(|route| side.wait_past(&route.subscription, now, timeout)).collect();
        concurrently(waits).await.map(drop)
    }
}
