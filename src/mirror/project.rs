//! Mirrors whole projects: a route for each topic, from a subscription that the mirror creates and finally deletes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{
    Route,
    cutover::record::{Record, Stage},
    side::{Side, field, sibling},
};
use crate::{
    model::migration::{HELPER_LABEL, digest},
    resources::{import::rename, is_helper},
};

/// Identifies where a mirror subscription is copied to. Two mirrors that shared one would each get a part of the messages.
const DESTINATION_LABEL: &str = "landline-destination";
/// The role of the side that a mirror subscription is on. The two sides of a two-way mirror otherwise look alike.
const SIDE_LABEL: &str = "landline-side";
const MAX_ID_BYTES: usize = 255;
const CONCURRENCY: usize = 16;

/// The name of a topic's mirror subscription.
pub(super) fn mirror_subscription(prefix: &str, topic: &str) -> String {
    let id = topic.rsplit('/').next().unwrap_or_default();
    let id = if prefix.len() + id.len() > MAX_ID_BYTES { digest(id) } else { id.to_owned() };
    sibling(topic, "subscriptions", &format!("{prefix}{id}"))
}

/// Fails if a mirror subscription was created with `side` in the other role.
pub(super) fn check_direction(side: &Side, subscription: &Value) -> Result<(), String> {
    match subscription["labels"][SIDE_LABEL].as_str() {
        Some(role) if role != side.role => Err(format!(
            "the mirror runs the other way; swap --from and --to, or use `cutover --reverse` to move a subscription back \
             ({} records {} as the {role})",
            field(subscription, "name"),
            side.target.endpoint
        )),
        _ => Ok(()),
    }
}

async fn concurrently(calls: Vec<impl Future<Output = Result<(), String>>>) -> Result<(), String> {
    stream::iter(calls).buffer_unordered(CONCURRENCY).try_collect().await
}

/// The resources of several projects, by name.
async fn list(side: &Side, projects: &BTreeSet<String>, collection: &str) -> Result<BTreeMap<String, Value>, String> {
    let mut all = BTreeMap::new();
    for project in projects {
        let items = side.list(project, collection).await?;
        all.extend(items.into_iter().map(|item| (field(&item, "name").to_owned(), item)));
    }
    Ok(all)
}

/// The mirrored projects, seen in one direction.
pub(super) struct Projects<'a> {
    from: &'a Side,
    to: &'a Side,
    prefix: &'a str,
    from_projects: BTreeSet<String>,
    to_projects: BTreeSet<String>,
    /// Each topic's name on the two sides.
    topics: Vec<(String, String)>,
}

impl<'a> Projects<'a> {
    /// Lists the source's topics. Fails if the destination lacks any of them, or if the sides are swapped.
    pub async fn read(from: &'a Side, to: &'a Side, projects: &[(String, String)], prefix: &'a str) -> Result<Self, String> {
        let (from_projects, to_projects): (BTreeSet<_>, BTreeSet<_>) = projects.iter().cloned().unzip();
        for (side, projects) in [(from, &from_projects), (to, &to_projects)] {
            for (name, subscription) in list(side, projects, "subscriptions").await? {
                if name == mirror_subscription(prefix, field(&subscription, "topic")) {
                    check_direction(side, &subscription)?;
                }
            }
        }
        let (sources, existing) = (list(from, &from_projects, "topics").await?, list(to, &to_projects, "topics").await?);
        let mut topics = Vec::new();
        for (name, _) in sources.into_iter().filter(|(_, topic)| !is_helper(topic)) {
            let mut copy = name.clone();
            rename(&mut copy, projects);
            if from.target.url() == to.target.url() && name == copy {
                return Err(format!("{name} would be mirrored into itself: --from and --to are the same endpoint"));
            }
            if !existing.contains_key(&copy) {
                return Err(format!("{} does not exist; run `landline import` and `landline apply` first", to.locate(&copy)));
            }
            topics.push((name, copy));
        }
        for project in &from_projects {
            if !topics.iter().any(|(name, _)| name.split('/').nth(1) == Some(project.as_str())) {
                return Err(format!("project {project:?} has no topics at the source"));
            }
        }
        Ok(Self { from, to, prefix, from_projects, to_projects, topics })
    }

    pub fn reversed(&self) -> Self {
        Self {
            from: self.to,
            to: self.from,
            prefix: self.prefix,
            from_projects: self.to_projects.clone(),
            to_projects: self.from_projects.clone(),
            topics: self.topics.iter().map(|(from, to)| (to.clone(), from.clone())).collect(),
        }
    }

    fn routes(&self) -> Vec<Route> {
        let route =
            |(from, to): &(String, String)| Route { subscription: mirror_subscription(self.prefix, from), topic: to.clone() };
        self.topics.iter().map(route).collect()
    }

    /// Creates the mirror subscriptions that are missing, and returns the routes.
    pub async fn subscribe(&self) -> Result<Vec<Route>, String> {
        let existing = list(self.from, &self.from_projects, "subscriptions").await?;
        let (routes, mut calls) = (self.routes(), Vec::new());
        for (route, (topic, _)) in routes.iter().zip(&self.topics) {
            let destination = digest(&format!("{} {}", self.to.target.url(), route.topic));
            let Some(found) = existing.get(&route.subscription) else {
                let subscription = json!({
                    "topic": topic, "enableMessageOrdering": true, "ackDeadlineSeconds": 60,
                    "labels": {DESTINATION_LABEL: destination, SIDE_LABEL: self.from.role},
                });
                calls.push(self.from.create(&route.subscription, "mirror", subscription));
                continue;
            };
            let name = self.from.locate(&route.subscription);
            if !is_helper(found) || field(found, "topic") != topic.as_str() {
                return Err(format!("{name} is not a mirror subscription of {topic}; delete it or use another --prefix"));
            }
            if found["labels"].get(DESTINATION_LABEL).is_some_and(|label| *label != destination) {
                return Err(format!(
                    "{name} is mirrored to another destination; use another --prefix, or remove its label \
                     {DESTINATION_LABEL} if only the address has changed"
                ));
            }
        }
        concurrently(calls).await?;
        Ok(routes)
    }

    /// Waits until everything that was published before the call is copied.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), String> {
        let Some((topic, _)) = self.topics.first() else { return Ok(()) };
        let (now, routes) = (self.from.barrier(topic).await?, self.routes());
        let waits: Vec<_> = routes.iter().map(|route| self.from.wait_past(&route.subscription, now, timeout)).collect();
        concurrently(waits).await
    }

    /// Fails if a subscription that exists on both sides has not been cut over. Warns of those only at the source.
    pub async fn check_cut_over(&self, renames: &[(String, String)]) -> Result<(), String> {
        let existing = list(self.to, &self.to_projects, "subscriptions").await?;
        let mut pending = Vec::new();
        for (name, subscription) in list(self.from, &self.from_projects, "subscriptions").await? {
            let mut copy = name.clone();
            rename(&mut copy, renames);
            let record = existing.get(&Record::name(&copy)).map(Record::parse).transpose()?;
            if is_helper(&subscription) {
                continue;
            }
            if !existing.contains_key(&copy) {
                eprintln!(
                    "mirror: warning: {name} exists only at the source; without the mirror, it receives only what is published there"
                );
            } else if record.is_none_or(|record| record.stage != Stage::Done) {
                pending.push(name);
            }
        }
        if pending.is_empty() {
            return Ok(());
        }
        Err(format!("cut these subscriptions over first, or delete them on one side: {}", pending.join(", ")))
    }

    /// Deletes this mirror's subscriptions on the side that it reads from, and what `cutover` has left there.
    pub async fn clean_up(&self) -> Result<usize, String> {
        let own: BTreeSet<_> = self.routes().into_iter().map(|route| route.subscription).collect();
        let mut deleted = 0;
        for collection in ["snapshots", "subscriptions", "topics"] {
            let mut helpers = list(self.from, &self.from_projects, collection).await?;
            helpers.retain(|name, item| is_helper(item) && (own.contains(name) || item["labels"][HELPER_LABEL] != "mirror"));
            let calls: Vec<_> = helpers.keys().map(|name| self.from.delete(name)).collect();
            concurrently(calls).await?;
            deleted += helpers.len();
        }
        Ok(deleted)
    }
}
