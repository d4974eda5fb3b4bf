//! One pass of a preload: plans, records what it is about to do, does it, and records what is done.
//!
//! Nodes take no lock. One that finds the record or a policy changed plans again, and whatever it repeats is harmless.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    Input, caller, failed,
    progress::{Merged, Progress, Stored},
    validate_in,
};
use crate::{
    app::{Error, sandbox},
    broker::EngineError,
    connector::{Connector, ConnectorError},
    model::{TopicName, incomplete::BY_APPLY},
    settings::PreloadMode,
    tools::resource_file::{Action, Document, IncompleteTopics, Kind, Plan, Step, describe_replaced},
    util::retry::Backoff,
};

/// A topic can have thousands of subscriptions.
const MAX_LOGGED_SURVIVORS: usize = 10;
/// After a conflict. Each conflict means that another node has made progress.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
const MAX_ATTEMPTS: usize = 50;

/// What a full broker had no space for.
#[derive(Clone, Default)]
pub(super) struct LeftOut {
    pub cause: String,
    steps: BTreeMap<(Kind, String), Action>,
    /// Whether the record lists the creations, and so shows when another node has made them.
    is_recorded: bool,
}

impl LeftOut {
    fn add(&mut self, step: &Step) {
        self.steps.insert((step.kind, step.name.clone()), step.action);
    }

    fn add_completion(&mut self, topic: String) {
        self.steps.entry((Kind::Topic, topic)).or_insert(Action::Update);
    }

    /// A resource that has existed since the start is never created, because someone has deleted it.
    fn includes(&self, step: &Step, progress: &Progress) -> bool {
        let Some(action) = self.steps.get(&(step.kind, step.name.clone())) else { return false };
        !creates(step) || *action == Action::Create && (!self.is_recorded || progress.creating.contains(&step.name))
    }
}

/// Whether a step creates a schema, a topic or a subscription.
fn creates(step: &Step) -> bool {
    step.action == Action::Create && step.kind != Kind::Policy
}

fn full_cause(error: &Error) -> Option<String> {
    if let Some(EngineError::Full(cause)) = error.of_broker() { Some(cause) } else { None }
}

/// What a pass has to do.
struct Work {
    plan: Plan,
    incomplete: IncompleteTopics,
    /// The steps that are due, whether or not they can be made now.
    due: Vec<Step>,
}

pub(super) struct Pass<'a> {
    pub input: &'a Input,
    pub connector: &'a Arc<Connector>,
    /// Limits it to what an earlier pass has left out.
    pub only: Option<&'a LeftOut>,
}

impl Pass<'_> {
    pub async fn run(&self) -> Result<Option<LeftOut>, Error> {
        if self.input.document.resources.is_empty() && self.input.mode != PreloadMode::Merge {
            return Ok(None);
        }

        let (mut backoff, mut has_begun) = (BACKOFF, false);
        for _ in 0..MAX_ATTEMPTS {
            match self.attempt(&mut has_begun).await {
                Err(error) if matches!(error.of_broker(), Some(EngineError::Conflict(_))) => backoff.wait().await,
                result => return result,
            }
        }
        Err(EngineError::Unavailable("the preloaded resources keep changing".into()).into())
    }

    async fn attempt(&self, has_begun: &mut bool) -> Result<Option<LeftOut>, Error> {
        let Input { document, mode, start } = self.input;
        let broker = self.connector.engine();
        let mut stored = Stored::read(broker.as_ref()).await?;
        let mut progress = stored.progress.clone();

        let mut merged = progress.merged.take_if(|_| *mode == PreloadMode::Merge);
        if let Some(mut merged) = merged.take_if(|merged| merged.is_outdated(start)) {
            // What this node has changed may have come after the other node's changes.
            if *has_begun {
                merged.history.add(document);
                stored.replace(broker.as_ref(), &Progress { merged: Some(merged), ..progress }).await?;
            }
            tracing::warn!(
                "PRELOAD_FILE is ignored, because it is unchanged and another node has since started with another file; to \
                 apply it, touch the file and restart this node"
            );
            return Ok(None);
        }
        merged.iter_mut().for_each(|merged| merged.begin(start, document));

        let Work { plan, incomplete, mut due } = self.plan(&mut progress, merged.as_ref()).await?;
        let is_merging = merged.is_some();
        let revoked = merged.as_ref().map(|merged| merged.history.revoked(document)).unwrap_or_default();
        if *mode == PreloadMode::Merge {
            progress.merged = Some(merged.unwrap_or_else(|| Merged::first(start, document)));
        }

        let mut left_out = LeftOut::default();
        let begun = async {
            stored.replace(broker.as_ref(), &progress).await?;
            self.revoke_kept_grants(&revoked).await
        };
        if let Err(error) = begun.await {
            left_out.cause = full_cause(&error).ok_or(error)?;
            left_out.is_recorded = self.only.is_some_and(|only| only.is_recorded);
            plan.steps.iter().for_each(|step| left_out.add(step));
            incomplete.0.into_iter().for_each(|topic| left_out.add_completion(topic));
            return Ok(Some(left_out));
        }
        left_out.is_recorded = true;
        *has_begun = true;

        let done = self.carry_out(plan, &mut left_out).await?;
        self.complete(incomplete, &mut left_out).await?;

        due.retain(|step| step.action == Action::Impossible || !done.contains(&(step.kind, step.name.clone())));
        let unfinished: BTreeSet<_> = due.iter().map(|step| &step.name).collect();
        for resource in document.resources.iter().filter(|resource| !unfinished.contains(&resource.name)) {
            progress.creating.remove(&resource.name);
        }
        if let Some(merged) = progress.merged.as_mut().filter(|_| is_merging) {
            for name in merged.history.removed_resources(document) {
                tracing::warn!(name, "no longer in PRELOAD_FILE, but a preload deletes no resource");
            }
            merged.history.settle(document, &due);
        }

        if let Err(error) = stored.replace(broker.as_ref(), &progress).await {
            left_out.cause = full_cause(&error).ok_or(error)?;
        }
        Ok((!left_out.cause.is_empty()).then_some(left_out))
    }

    /// Compares the file with the broker. A later pass reads only what is unfinished.
    async fn compare(&self, progress: &Progress, merged: Option<&Merged>) -> Result<Plan, Error> {
        let (mut document, caller) = (self.input.document.clone(), caller(self.connector)?);
        document.resources.extend(merged.into_iter().flat_map(|merged| merged.history.removed_policies(&self.input.document)));

        if let Some(only) = self.only {
            document.resources.retain(|resource| {
                only.steps.contains_key(&(resource.kind, resource.name.clone()))
                    || progress.creating.contains(&resource.name)
                    || merged.is_some_and(|merged| merged.history.is_changed(resource.kind, &resource.name))
            });
        }

        let plan = match merged {
            Some(merged) => Plan::merge(&document, &merged.history, &progress.creating, &caller).await,
            None => Plan::make(&document, &caller, &[]).await,
        };
        plan.map_err(|(at, failure)| failed(at, failure))
    }

    /// Adds the resources that it will create to `progress`.
    async fn plan(&self, progress: &mut Progress, merged: Option<&Merged>) -> Result<Work, Error> {
        let mut plan = self.compare(progress, merged).await?;

        // A merge creates only what its file has added or changed.
        let is_asked_for = |step: &Step| {
            let is_changed = merged.is_none_or(|merged| merged.history.is_changed(step.kind, &step.name));
            is_changed || progress.creating.contains(&step.name) || !creates(step) && !step.lacks_resource()
        };
        // A topic without its subscriptions would discard what it confirms.
        let new_topics = plan.steps.iter().filter(|step| step.kind == Kind::Topic && creates(step) && is_asked_for(step));
        let of_new_topics = with_subscriptions(new_topics.map(|step| &step.name), &self.input.document);
        let is_due = |step: &Step| is_asked_for(step) || creates(step) && of_new_topics.contains(&step.name);
        let mut due: Vec<_> = plan.steps.iter().filter(|step| is_due(step)).cloned().collect();

        let is_skipped = |step: &Step| self.only.is_some_and(|only| !only.includes(step, progress));
        let mut deleted = BTreeSet::new();
        for step in plan.steps.iter().filter(|step| creates(step) && (!is_due(step) || is_skipped(step))) {
            self.warn(step, "it was deleted or has expired since an earlier preload; to create it again, run `landline apply`");
            deleted.insert(step.name.clone());
        }
        plan.steps.retain(|step| !is_skipped(step) && !deleted.contains(&step.name));

        plan.withhold_topics(&deleted);
        self.withhold_deleted_topics(&mut plan).await?;
        plan.mark_new_topics();
        let incomplete = plan.incomplete_topics();

        progress.creating.extend(plan.steps.iter().filter(|step| creates(step)).map(|step| step.name.clone()));
        if merged.is_none() && self.input.mode != PreloadMode::Update {
            // The label of an incomplete topic also shows a creation that `apply` has not finished.
            let new = &progress.creating | &with_subscriptions(&incomplete.0, &self.input.document);
            let is_creation = |step: &Step| match step.kind {
                Kind::Policy => step.is_first_policy() && new.contains(&step.name),
                Kind::Schema => new.contains(&step.name),
                Kind::Topic | Kind::Subscription => creates(step),
            };

            for step in plan.steps.iter().filter(|step| !is_creation(step) && !incomplete.0.contains(&step.name)) {
                let fields: Vec<_> = step.changes.iter().map(|change| change.field.as_str()).collect();
                self.warn(step, &format!("it differs in {}; to change it, run `landline apply`", fields.join(", ")));
            }
            plan.steps.retain(is_creation);
            due.retain(is_creation);
        }

        if merged.is_some() {
            let created: BTreeSet<_> = plan.steps.iter().filter(|step| creates(step)).map(|step| step.name.clone()).collect();
            plan.steps.retain(|step| {
                let lacks_resource = step.needs_any(&deleted) || step.lacks_resource() && !created.contains(&step.name);
                if lacks_resource {
                    self.warn(step, "it needs a resource that does not exist");
                }
                !lacks_resource
            });
        }

        due.extend(plan.steps.iter().filter(|step| step.lacks_resource()).cloned());
        plan.steps.iter_mut().for_each(Step::expect_no_policy);
        if self.only.is_none() {
            plan.warnings().for_each(|warning| tracing::warn!("{warning}"));
        }
        Ok(Work { plan, incomplete, due })
    }

    /// A resource that was deleted before the file changed must not return with the grants that the file has lost.
    async fn revoke_kept_grants(&self, revoked: &BTreeSet<[String; 3]>) -> Result<(), Error> {
        if !revoked.is_empty() {
            let is_revoked = |name: &str, role: &str, member: &str| revoked.contains(&[name, role, member].map(str::to_owned));
            self.connector.resources.undo.revoke_kept_grants(is_revoked).await?;
        }
        Ok(())
    }

    /// Says why a step is not made. A later pass does not repeat it.
    fn warn(&self, step: &Step, why: &str) {
        if self.only.is_none() {
            tracing::warn!(name = step.name, kind = step.kind.list(), asked_for_by = step.place, "left as it is: {why}");
        }
    }

    /// Publishes to a topic that was deleted by mistake must keep failing, even if a node starts meanwhile.
    async fn withhold_deleted_topics(&self, plan: &mut Plan) -> Result<(), Error> {
        let new_topics = plan.new_topics();
        if new_topics.is_empty() {
            return Ok(());
        }

        let deleted =
            self.connector.resources.records.deleted_topics_with_survivors(|topic| new_topics.contains(topic.as_str())).await;
        let deleted = deleted.map_err(|error| EngineError::Unavailable(error.to_string()))?;
        for (topic, survivors) in &deleted {
            let names: Vec<_> = survivors.iter().take(MAX_LOGGED_SURVIVORS).map(|name| name.as_str()).collect();
            tracing::error!(
                subscriptions = survivors.len(),
                "a preloaded topic is not created: {}. For a new topic, delete its subscriptions, such as {}, and restart the \
                 node, or run `landline apply` with --replace-deleted-topics",
                describe_replaced(topic.as_str()),
                names.join(", ")
            );
        }

        plan.withhold_topics(&deleted.keys().map(ToString::to_string).collect());
        Ok(())
    }

    /// Returns the steps that were made. One that lacks space holds back only the steps that need it, and so no revocation.
    async fn carry_out(&self, plan: Plan, left_out: &mut LeftOut) -> Result<BTreeSet<(Kind, String)>, Error> {
        let caller = caller(self.connector)?;
        let (mut done, mut missing) = (BTreeSet::new(), BTreeSet::new());

        for group in plan.steps.chunk_by(|one, other| one.kind == other.kind) {
            let mut ready = Plan::default();
            let mut postponed = Vec::new();
            for step in group {
                if step.action == Action::Impossible {
                    self.warn(step, &step.changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "));
                } else if step.needs_any(&missing) {
                    postponed.push(step.clone());
                } else {
                    ready.steps.push(step.clone());
                }
            }

            let mut is_rejected = false;
            for (step, failure) in ready.carry_out(&caller).await.err().unwrap_or_default() {
                ready.steps.retain(|other| other.name != step.name);
                let error = failed(format!("{} ({})", step.name, step.place), failure);

                if let Some(cause) = full_cause(&error) {
                    left_out.cause = cause;
                    postponed.push(step);
                } else if matches!(error, Error::Preload(..)) && self.may_fail(&step) {
                    tracing::warn!(%error, "the resource was not {}", verb(&step));
                    is_rejected = true;
                } else {
                    return Err(error);
                }
            }
            // An update that conflicts with an operator's change must not stop the start, but a mistake in the file does.
            if is_rejected && self.only.is_none() {
                validate_in(&self.input.document, &sandbox::open().await?).await?;
            }

            for step in postponed {
                left_out.add(&step);
                missing.extend(creates(&step).then_some(step.name));
            }
            for step in ready.steps {
                tracing::info!(name = step.name, kind = step.kind.list(), "{}", verb(&step));
                done.insert((step.kind, step.name));
            }
        }
        Ok(done)
    }

    /// Whether the pass goes on if the API rejects a step. A merge that cannot change a policy would leave access in place.
    fn may_fail(&self, step: &Step) -> bool {
        let is_merged_policy = step.kind == Kind::Policy && self.input.mode == PreloadMode::Merge;
        self.only.is_some() || step.action == Action::Update && !is_merged_policy
    }

    /// Lets the topics accept messages whose subscriptions all exist. Not through the API, because this ends a creation that is
    /// already in the audit log.
    async fn complete(&self, IncompleteTopics(topics): IncompleteTopics, left_out: &mut LeftOut) -> Result<(), Error> {
        let resources = self.input.document.resources.iter();
        let missing =
            resources.filter(|resource| left_out.steps.get(&(resource.kind, resource.name.clone())) == Some(&Action::Create));
        let waiting: BTreeSet<_> = missing.filter_map(|resource| resource.fields.get("topic")?.as_str()).collect();

        for name in topics {
            if !waiting.contains(name.as_str()) {
                let completed = async { self.connector.resources.topics.complete(&TopicName::parse(&name)?, BY_APPLY).await };
                match completed.await {
                    Ok(()) | Err(ConnectorError::NotFound(_)) => continue,
                    Err(ConnectorError::Full(cause)) => left_out.cause = cause,
                    Err(error) => {
                        let cause = error.internal().unwrap_or("it is being changed");
                        return Err(EngineError::Unavailable(format!("{name}: {cause}")).into());
                    }
                }
            }
            left_out.add_completion(name);
        }
        Ok(())
    }
}

fn verb(step: &Step) -> &'static str {
    if step.action == Action::Create { "created" } else { "updated" }
}

/// The topics, and their subscriptions in the file.
fn with_subscriptions<'t>(topics: impl IntoIterator<Item = &'t String>, document: &Document) -> BTreeSet<String> {
    let topics: BTreeSet<_> = topics.into_iter().cloned().collect();
    let subscriptions = document.resources.iter().filter(|resource| {
        resource.fields.get("topic").and_then(|topic| topic.as_str()).is_some_and(|topic| topics.contains(topic))
    });
    &topics | &subscriptions.map(|resource| resource.name.clone()).collect()
}
