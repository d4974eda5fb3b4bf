//! `landline apply`: brings an endpoint's resources to the state of a file.

use std::{collections::BTreeSet, io::Write, path::PathBuf};

use clap::Args;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::{
    CommandError, Conclusion,
    destination::{AmbiguousEndpoint, Destination},
    finality::{self, Declined},
    terminal::OutputError,
};
use crate::{
    app::sandbox,
    tools::{
        client::{Connection, TargetError},
        resource_file::{
            Action, Caller, Document, Failure, KEEPS_UNLISTED_POLICIES, Kind, Plan, Remote, Step, UnlistedPolicies,
            describe_replaced,
        },
    },
    util::task,
};

/// Separates the lines of an error.
const NEXT_LINE: &str = "\nlandline: apply: ";

/// Arguments of `landline apply`.
#[derive(Debug, Clone, Args)]
pub struct Apply {
    /// YAML or JSON file of schemas, topics, subscriptions and policies, in the format of PRELOAD_FILE; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,

    #[command(flatten)]
    destination: Destination,

    /// Use Google's Application Default Credentials
    #[arg(long, conflicts_with = "key_file")]
    google_auth: bool,

    /// Validate the file and show the differences without applying them; exits with 2 if there are any
    #[arg(long)]
    dry_run: bool,

    /// Delete the subscriptions, topics and schemas of this project that are not in the file; may be repeated
    #[arg(long, value_name = "PROJECT")]
    prune: Vec<String>,

    /// Create a topic even if a deleted topic with its name still has subscriptions; they receive nothing from the new topic
    #[arg(long)]
    replace_deleted_topics: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    // Before any change.
    #[error("{}", .0.join(NEXT_LINE))]
    InvalidFile(Vec<String>),
    #[error(
        "nothing was changed: {} is empty or has no resources of project {project:?}, so --prune would delete them all; use \
         `landline reset` for that",
        file.display()
    )]
    PrunesEverything { file: PathBuf, project: String },
    #[error("nothing was changed: {0}")]
    AmbiguousEndpoint(#[from] AmbiguousEndpoint),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("{} (endpoint {endpoint})", failure.about(place))]
    Plan { place: String, failure: Failure, endpoint: String },
    #[error("{}", .0.about("cannot look for deleted topics"))]
    DeletedTopicsUnknown(Failure),
    #[error(
        "{}nothing was changed; to create a new topic anyway, add --replace-deleted-topics",
        .0.iter().map(|topic| describe_replaced(topic) + NEXT_LINE).collect::<String>()
    )]
    DeletedTopics(BTreeSet<String>),
    #[error(
        "{}nothing was changed; add what is needed to the file, or remove the references; `deadLetterPolicy: null` and \
         `schemaSettings: null` clear those fields",
        .0.iter().map(|reference| format!("{reference}, which --prune would delete{NEXT_LINE}")).collect::<String>()
    )]
    BrokenReferences(Vec<String>),
    #[error("{}", .0.about("cannot list the subscriptions of a topic that --prune would delete"))]
    SubscriptionsUnknown(Failure),
    #[error(
        "{}nothing was changed; keep such a topic in the file, or first delete or detach those subscriptions, which discards their backlogs",
        .0.iter().map(|reference| format!("{reference}, which --prune would delete{NEXT_LINE}")).collect::<String>()
    )]
    OrphanedSubscriptions(Vec<String>),
    #[error("{}", .0.about("cannot look for policies that the file omits"))]
    PoliciesUnknown(Failure),
    #[error(
        "{}nothing was changed; to revoke such grants, add the resource to `policies` with `bindings: []`; to leave them \
         alone, add the top-level key `{KEEPS_UNLISTED_POLICIES}: true`",
        .0.iter().map(|name| format!("{name} has grants, but no entry in `policies`{NEXT_LINE}")).collect::<String>()
    )]
    UnlistedPolicies(BTreeSet<String>),
    #[error("{}{NEXT_LINE}nothing was changed", describe(.0))]
    Rehearsal(Vec<(Step, Failure)>),
    #[error("nothing was changed: the file changes immutable fields (the lines with !)")]
    ImmutableFields,
    #[error(transparent)]
    Declined(Declined),

    // While the plan is carried out.
    #[error("{}", describe(.0))]
    Steps(Vec<(Step, Failure)>),
    #[error("{}", failure.about(topic))]
    TopicCompletion { topic: String, failure: Failure },
    #[error("{0}{NEXT_LINE}the new topics accept no message until this command succeeds")]
    IncompleteTopics(#[source] Box<Self>),
}

/// Prints what differs and then changes it. When the file wants what can't be changed, nothing is.
///
/// # Errors
/// A mistake in the file, or what the API says against it.
pub(crate) fn run(apply: &Apply) -> Result<Conclusion, CommandError> {
    let document = Document::read(&apply.file).map_err(ApplyError::InvalidFile)?;
    check_scope(apply, &document)?;
    // A failed command leaves an empty file behind its redirection. A template can also produce one, so it is no error.
    if document.resources.is_empty() {
        eprintln!("landline: apply: warning: {} has no resources", apply.file.display());
    }

    let runtime = crate::cli::runtime()?;
    task::block_on(&runtime, async {
        let connection = apply.destination.target.dialer(apply.google_auth).await.map_err(ApplyError::Target)?.open();
        let caller = Caller::remote(connection.clone())?;
        let plan = Plan::make(&document, &caller, &apply.prune).await;
        let mut plan = plan.map_err(|(place, failure)| ApplyError::Plan {
            place,
            failure: failure.with_issuer_hint(),
            endpoint: apply.destination.target.endpoint.clone(),
        })?;
        check_references(&plan, &caller).await?;
        check_policies(&document, &plan, &apply.prune, &caller).await?;
        let mut out = std::io::stdout().lock();
        write!(out, "{plan}").and_then(|()| out.flush()).map_err(OutputError)?;
        plan.warnings().for_each(|warning| eprintln!("landline: apply: warning: {warning}"));
        if !apply.replace_deleted_topics && is_landline(connection.clone()).await {
            check_deleted_topics(&plan, &caller).await?;
        }
        if let Err(failures) = plan.rehearse(&document, &caller, &sandbox::open().await?).await {
            if is_landline(connection.clone()).await {
                return Err(ApplyError::Rehearsal(failures).into());
            }
            // Google accepts settings that Landline does not, such as Bigtable subscriptions.
            eprintln!("landline: apply: warning: a Landline server would reject this:{NEXT_LINE}{}", describe(&failures));
        }
        if plan.count(Action::Impossible) > 0 {
            return Err(ApplyError::ImmutableFields.into());
        }
        let is_final = finality::warn(&connection, &plan.deleted_subscriptions(), u64::MAX).await;
        if apply.dry_run {
            return Ok(if plan.steps.is_empty() { Conclusion::Success } else { Conclusion::Differences });
        }
        if is_final {
            finality::confirm().map_err(ApplyError::Declined)?;
        }
        carry_out(&mut plan, &caller, connection).await?;
        let [created, updated, deleted] = [Action::Create, Action::Update, Action::Delete].map(|action| plan.count(action));
        writeln!(out, "applied: {created} created, {updated} updated, {deleted} deleted").map_err(OutputError)?;
        Ok(Conclusion::Success)
    })
}

async fn check_deleted_topics(plan: &Plan, caller: &Remote) -> Result<(), ApplyError> {
    let replaced = plan.replaced_topics(caller).await.map_err(ApplyError::DeletedTopicsUnknown)?;
    if replaced.is_empty() { Ok(()) } else { Err(ApplyError::DeletedTopics(replaced)) }
}

async fn check_references(plan: &Plan, caller: &Remote) -> Result<(), ApplyError> {
    let broken = plan.broken_references();
    if !broken.is_empty() {
        return Err(ApplyError::BrokenReferences(broken));
    }

    let orphaned = plan.orphaned_subscriptions(caller).await.map_err(ApplyError::SubscriptionsUnknown)?;
    if orphaned.is_empty() { Ok(()) } else { Err(ApplyError::OrphanedSubscriptions(orphaned)) }
}

async fn check_policies(document: &Document, plan: &Plan, projects: &[String], caller: &Remote) -> Result<(), ApplyError> {
    let unlisted = UnlistedPolicies::find(document, plan, projects, caller).await.map_err(ApplyError::PoliciesUnknown)?;
    if let Some(name) = unlisted.unreadable.first() {
        eprintln!(
            "landline: apply: warning: grants that the file omits may remain, because you may not read every policy, such as \
             that of {name}; to accept that, add the top-level key `{KEEPS_UNLISTED_POLICIES}: true`"
        );
    }
    if unlisted.with_grants.is_empty() { Ok(()) } else { Err(ApplyError::UnlistedPolicies(unlisted.with_grants)) }
}

async fn carry_out(plan: &mut Plan, caller: &Remote, connection: Connection) -> Result<(), ApplyError> {
    if is_landline(connection).await {
        if plan.may_mark_topics(caller).await {
            plan.mark_new_topics();
        } else {
            eprintln!(
                "landline: apply: warning: without pubsub.topics.update, a new topic accepts messages before its subscriptions exist"
            );
        }
    }

    let incomplete = plan.incomplete_topics();
    let result = match plan.carry_out(caller).await {
        Ok(()) => incomplete.complete(caller).await.map_err(|(topic, failure)| ApplyError::TopicCompletion { topic, failure }),
        Err(failures) => Err(ApplyError::Steps(failures)),
    };
    match result {
        Err(error) if !incomplete.is_empty() => Err(ApplyError::IncompleteTopics(Box::new(error))),
        result => result,
    }
}

/// Keeps `--prune` from emptying a project by accident, or from deleting on the wrong server.
fn check_scope(apply: &Apply, document: &Document) -> Result<(), ApplyError> {
    let has_resources = |project: &str| document.resources.iter().any(|r| r.kind != Kind::Policy && r.project() == project);
    if let Some(project) = apply.prune.iter().find(|project| !has_resources(project)) {
        return Err(ApplyError::PrunesEverything { file: apply.file.clone(), project: project.clone() });
    }
    match apply.destination.check() {
        Err(why) if apply.prune.is_empty() => eprintln!("landline: apply: warning: {why}"),
        checked => checked?,
    }
    Ok(())
}

/// Landline reports the health of each Pub/Sub service, which is not part of Google's API.
async fn is_landline(connection: Connection) -> bool {
    HealthClient::new(connection).check(HealthCheckRequest { service: "google.pubsub.v1.Publisher".into() }).await.is_ok()
}

fn describe(failures: &[(Step, Failure)]) -> String {
    let lines = failures.iter().map(|(step, failure)| {
        format!("{}: {} {}: {}: {}", step.place, step.kind.noun(), step.name, failure.status, failure.message)
    });
    lines.collect::<Vec<_>>().join(NEXT_LINE)
}
