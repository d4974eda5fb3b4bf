//! Handles a request to undo or discard a change, and tracks the undos that this node is running. The console and the admin API share it.

mod permissions;

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use http::StatusCode;
use parking_lot::Mutex;

use super::{
    Admin,
    access::Access,
    audit::{Action as AuditAction, finish},
    http::response::Failure,
    limits::exceeded_limits,
};
use crate::{
    audit::{Record, method},
    auth::Cost,
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        resources::undo::{Action, RecordedChange, Restored, Stage, UndoRecord},
    },
    model::{
        access::Permission as P,
        text::{clipped, count},
    },
    recovery::undo::{
        History, Plan, Step, parse_rename,
        protocol::{List, Listed, Options, Outcome, State, format_id},
    },
};

/// A request returns after this long, before a proxy or the console gives up on it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// A dry run shows estimates if it cannot count the messages in this time.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct Job {
    /// The resource that the change is undone into.
    target: String,
    outcome: Shared<BoxFuture<'static, Result<Outcome, Failure>>>,
}

/// By the ID of the change, so that a repeated request waits for the first.
#[derive(Default)]
pub(super) struct RunningUndos(Arc<Mutex<HashMap<u64, Job>>>);

/// A request and its caller.
pub(super) struct Undoer<'a> {
    pub admin: &'a Admin,
    pub connector: &'a Arc<Connector>,
    pub access: &'a Access,
    /// Starts an audit record.
    pub record: &'a (dyn Fn(AuditAction, &str) -> Record + Sync),
}

pub(super) async fn list(connector: &Connector, access: &Access) -> Result<List, Failure> {
    let all = connector.resources.undo.list_records().await?;
    let visible = permissions::visible(connector, access, &all).await?;

    let changes = undoable(&visible).map(Listed::from);
    Ok(List { window_seconds: connector.resources.undo.window_ms() / 1000, changes: changes.collect() })
}

/// The full names that a request can mean.
fn full_names(name: &str) -> Result<Vec<String>, Failure> {
    match name.split('/').collect::<Vec<_>>()[..] {
        [project, id] => Ok(["subscriptions", "topics"].map(|collection| format!("projects/{project}/{collection}/{id}")).into()),
        ["projects", _, "subscriptions" | "topics", _] => Ok(vec![name.to_owned()]),
        _ => Err(Failure::bad("The name must be PROJECT/ID or the full name of a subscription or topic.")),
    }
}

/// The changes that can still be undone.
fn undoable<'a>(records: &[&'a UndoRecord]) -> impl Iterator<Item = &'a RecordedChange> {
    records.iter().map(|record| &record.change).filter(|change| !change.has_ended())
}

/// `others` are the other changes that the caller may see.
fn initial_outcome(change: &RecordedChange, others: &[&UndoRecord]) -> Outcome {
    let of_resource = undoable(others).filter(|other| other.resource_name == change.resource_name);
    Outcome {
        state: State::Running,
        change: Listed::from(change),
        plan: Vec::new(),
        messages: 0,
        others: of_resource.map(|other| format_id(other.id())).collect(),
        still_deleted: Vec::new(),
        lacks_messages: false,
        rejected: 0,
        problems: Vec::new(),
        warnings: Vec::new(),
    }
}

fn with_plan(outcome: Outcome, plan: &Plan) -> Outcome {
    Outcome {
        plan: plan.describe(),
        lacks_messages: plan.steps.iter().any(|step| step.lacks_messages),
        rejected: plan.steps.iter().filter_map(|step| step.count).map(|count| count.rejected).sum(),
        problems: plan.problems(),
        warnings: plan.warnings(),
        ..outcome
    }
}

/// The deleted subscriptions of a change's topic that can be undone, and that `steps` do not create. A name can have been deleted
/// several times, and can be in use again.
async fn still_deleted(
    connector: &Connector,
    change: &RecordedChange,
    others: &[&UndoRecord],
    steps: &[Step],
) -> Result<Vec<String>, ConnectorError> {
    let mut absent = Vec::new();
    for other in Vec::from_iter(undoable(others)) {
        let name = &other.resource_name;
        let is_candidate = other.action == Action::DeleteSubscription
            && other.topic() == change.topic()
            && !absent.contains(name)
            && steps.iter().all(|step| step.record.change.resource_name != *name);

        if is_candidate && connector.engine().get(Kind::Subscription, name).await?.is_none() {
            absent.push(name.clone());
        }
    }
    Ok(absent)
}

/// Completes the outcome of a change that an earlier request has undone.
fn already_undone(change: &RecordedChange, outcome: Outcome) -> Outcome {
    let Stage::Undone { messages, lacks_messages, problems, .. } = change.stage.clone() else { return outcome };
    let rejected = change.remainder.as_ref().map_or(0, |remainder| remainder.messages);
    Outcome { state: State::AlreadyUndone, messages, lacks_messages, rejected, problems, ..outcome }
}

/// Names the change that the caller may have meant instead.
fn describe_empty_purge(purge: &RecordedChange, others: &[&UndoRecord], options: &Options) -> String {
    let Listed { name, time, .. } = Listed::from(purge);
    let text = format!("The purge of {name} at {time} removed no message.");
    let Some(earlier) = undoable(others).find(|other| other.resource_name == name) else { return text };

    let Listed { id, action, time, messages, .. } = Listed::from(earlier);
    let backlog = messages.map(|messages| format!(", with a backlog of {}", count(messages, "message"))).unwrap_or_default();
    format!("{text} To select the earlier {action} at {time}{backlog}, {}.", (options.wording().select)(&id))
}

fn conflict(text: &str) -> Failure {
    Failure::new(StatusCode::CONFLICT, format!("Nothing was changed. {text}"))
}

/// The resource that a request undoes a change into.
fn target_of(options: &Options, change: &RecordedChange) -> Result<String, ConnectorError> {
    let Some(rename) = &options.rename else { return Ok(change.resource_name.clone()) };
    Ok(parse_rename(change.project(), rename, options.wording())?.as_str().to_owned())
}

impl Undoer<'_> {
    pub async fn run(&self, options: &Options) -> Result<Outcome, Failure> {
        let all = self.connector.resources.undo.list_records().await?;
        let mut others = match options.discard {
            true => permissions::discardable(self.connector, self.access, &all, &full_names(&options.name)?).await?,
            false => permissions::visible(self.connector, self.access, &all).await?,
        };
        let chosen = others.remove(self.choose(&others, options).await?);
        let change = &chosen.change;

        if change.removed_nothing {
            return Err(conflict(&describe_empty_purge(change, &others, options)));
        }

        let mut outcome = initial_outcome(change, &others);
        if change.has_ended() {
            return self.report_ended(change, &others, options, outcome).await;
        }
        if options.discard {
            return self.discard(chosen, options).await.map(|()| Outcome { state: State::Discarded, ..outcome });
        }

        let target = target_of(options, change)?;
        let known = self.admin.undos.0.lock().get(&change.id()).cloned().filter(|_| !options.dry_run);
        let job = match known {
            Some(job) => job,
            None => {
                let mut plan = self.plan(chosen, History { all: &all, others: &others }, options).await?;
                if plan.steps.iter().any(Step::repeats) {
                    return Ok(already_undone(change, outcome));
                }
                self.check(&mut plan, options).await?;

                outcome = with_plan(outcome, &plan);
                if plan.restores_topic() {
                    outcome.still_deleted = still_deleted(self.connector, change, &others, &plan.steps).await?;
                }
                if options.dry_run {
                    return Ok(Outcome { state: State::Planned, ..outcome });
                }
                self.start(change.id(), target.clone(), plan, outcome.clone())
            }
        };

        if job.target != target {
            return Err(conflict(&format!("That change is being undone, into {}.", job.target)));
        }
        tokio::time::timeout(RESPONSE_TIMEOUT, job.outcome).await.unwrap_or(Ok(outcome))
    }

    /// Repeating the request that has ended a change succeeds, and any other request fails.
    async fn report_ended(
        &self,
        change: &RecordedChange,
        others: &[&UndoRecord],
        options: &Options,
        mut outcome: Outcome,
    ) -> Result<Outcome, Failure> {
        let Stage::Undone { target, .. } = &change.stage else {
            outcome.state = State::Discarded;
            let text = format!("{} The audit log has the reason. Use a backup.", outcome.describe());
            return if options.discard { Ok(outcome) } else { Err(Failure::new(StatusCode::CONFLICT, text)) };
        };
        if options.discard || *target != target_of(options, change)? {
            let select = (options.wording().select)("ID");
            return Err(conflict(&format!("That change was already undone, into {target}. To select another, {select}.")));
        }

        if change.action == Action::DeleteTopic {
            outcome.still_deleted = still_deleted(self.connector, change, others, &[]).await?;
        }
        Ok(already_undone(change, outcome))
    }

    /// Returns the index of the change that a request names.
    async fn choose(&self, permitted: &[&UndoRecord], options: &Options) -> Result<usize, Failure> {
        let names = full_names(&options.name)?;
        let newest = |name: &String| {
            let has_id = |record: &UndoRecord| options.id.as_ref().is_none_or(|id| *id == format_id(record.change.id()));
            let index = permitted.iter().position(|record| record.change.resource_name == *name && has_id(record))?;
            let is_certain =
                options.id.is_some() || !self.connector.resources.undo.is_undone_past_window(&permitted[index].change);
            is_certain.then_some(index)
        };

        match names.iter().filter_map(newest).collect::<Vec<_>>()[..] {
            [index] => return Ok(index),
            [_, _] => return Err(Failure::bad(format!("The name is ambiguous; use {}.", names.join(" or ")))),
            _ => {}
        }

        // Others must not learn whether there is such a change.
        let permission = if names[0].contains("/topics/") { P::TopicsDelete } else { P::SubscriptionsDelete };
        self.access.require(permission, &names[0]).await?;

        let reason = match self.connector.resources.undo.window_ms() {
            0 => "UNDO_WINDOW is not set on this node".into(),
            _ => format!(
                "check the name; the deadline may have passed, or the broker was full. {} lists the changes",
                options.wording().list
            ),
        };
        Err(Failure::new(StatusCode::NOT_FOUND, format!("No such change of {} can be undone: {reason}.", clipped(&options.name))))
    }

    async fn discard(&self, record: &UndoRecord, options: &Options) -> Result<(), Failure> {
        if options.dry_run || options.append || options.paused || options.rename.is_some() {
            return Err(Failure::bad("discard cannot be combined with the options of an undo."));
        }

        let mut entry = (self.record)((method::DISCARD_UNDO, "discard"), &record.change.resource_name);
        entry.backlog = record.change.backlog;
        let pending = self.connector.audit_log().begin(entry);

        let removed = self.connector.undo_cleanup.discard_change(&record.change).await;
        let removed = removed.and_then(|is_removed| if is_removed { Ok(()) } else { Err(ConnectorError::Contended) });
        finish(pending, removed, |()| format!("the {} can no longer be undone", record.change.action.verb()))
    }

    async fn plan(&self, chosen: &UndoRecord, history: History<'_>, options: &Options) -> Result<Plan, Failure> {
        self.access.charge(chosen.change.project(), Cost::Call).await?;

        let mut plan = Plan::new(self.connector, chosen, history, options).await?;
        permissions::authorize(self.admin, self.access, &mut plan).await?;
        Ok(plan)
    }

    /// Fails if the plan has a conflict or exceeds a limit. Reading the messages takes time, so it is done only for a dry run, and if
    /// their estimated size does not fit.
    async fn check(&self, plan: &mut Plan, options: &Options) -> Result<(), Failure> {
        if !plan.conflicts.is_empty() {
            return Err(conflict(&plan.conflicts.join(" ")));
        }

        let mut exceeded = exceeded_limits(self.admin, self.connector, self.access, plan.estimate()).await?;
        if !exceeded.is_empty() {
            if let Some(needs) = plan.measure(self.connector).await? {
                exceeded = exceeded_limits(self.admin, self.connector, self.access, needs).await?;
            }
        } else if options.dry_run
            && let Ok(measured) = tokio::time::timeout(COUNT_TIMEOUT, plan.measure(self.connector)).await
        {
            measured?;
        }

        if exceeded.is_empty() { Ok(()) } else { Err(conflict(&exceeded.join(" "))) }
    }

    /// A task, so that the undo and its audit records do not depend on the client's connection.
    fn start(&self, id: u64, target: String, plan: Plan, outcome: Outcome) -> Job {
        let mut jobs = self.admin.undos.0.lock();
        if let Some(job) = jobs.get(&id) {
            return job.clone();
        }

        let log = self.connector.audit_log();
        let pending: Vec<_> =
            plan.steps.iter().map(|step| log.begin((self.record)((method::UNDO, "undo"), step.target.name()))).collect();
        let changes: Vec<_> = plan.steps.iter().map(|step| Listed::from(&step.record.change)).collect();
        let connector = self.connector.clone();
        let registry = self.admin.undos.0.clone();

        let task = crate::util::task::spawn(async move {
            let executed = plan.execute(connector).await.map_err(Failure::from);
            registry.lock().remove(&id);

            for (at, (pending, change)) in pending.into_iter().zip(changes).enumerate() {
                let messages = executed.clone().map(|(results, _)| results[at].messages);
                let _ = finish(pending, messages, |messages| {
                    format!("{} of {}: {messages} messages restored", change.action, change.name)
                });
            }

            let incomplete =
                |failure: Failure| Failure::new(failure.status, format!("The undo is incomplete; repeat it. {}", failure.text));
            let (_, Restored { messages, rejected, lacks_messages }) = executed.map_err(incomplete)?;
            Ok(Outcome { state: State::Undone, messages, rejected, lacks_messages, ..outcome })
        });

        let outcome = task
            .map(|joined| joined.unwrap_or_else(|error| Err(ConnectorError::Internal(error.to_string()).into())))
            .boxed()
            .shared();
        let job = Job { target, outcome };
        jobs.insert(id, job.clone());
        job
    }
}
