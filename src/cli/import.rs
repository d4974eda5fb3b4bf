//! `landline import`: converts a live project, or gcloud's resource lists, to a resource file.

use std::{collections::BTreeSet, io::Write, path::PathBuf};

use clap::Args;
use serde_json::Value;

use super::{CommandError, terminal::OutputError};
use crate::{
    app::sandbox,
    tools::{
        client::{Target, TargetError},
        resource_file::{
            Caller, Document, Failure, Kind, Plan,
            import::{
                Lists, convert,
                differences::{custom_roles, differences, encryption_keys, hold_exports, hold_push},
                endpoints::EndpointMap,
                keep_destination_labels, live, parse_policy, parse_project, read_all, read_policy,
            },
        },
    },
    util::task,
};

/// Arguments of `landline import`.
#[derive(Debug, Clone, Args)]
pub struct Import {
    /// Read each --project from this Pub/Sub endpoint, with schema revisions and IAM policies: a URL or HOST:PORT
    #[arg(long, value_name = "ENDPOINT", requires = "project", conflicts_with_all = ["topics", "subscriptions", "schemas", "policy"])]
    from: Option<String>,

    /// CA certificates for the source (PEM)
    #[arg(long, value_name = "FILE", requires = "from")]
    from_ca_file: Option<PathBuf>,

    /// Service account key for the source, from Google or `landline keys create`
    #[arg(long, value_name = "FILE", requires = "from")]
    from_key_file: Option<PathBuf>,

    /// Use Google's Application Default Credentials for the source
    #[arg(long, requires = "from", conflicts_with = "from_key_file")]
    from_google_auth: bool,

    /// Hold push and export delivery back until `landline cutover` moves each subscription
    #[arg(long)]
    standby: bool,

    #[command(flatten)]
    push_endpoints: EndpointMap,

    /// Output of `gcloud pubsub topics list` as YAML or JSON; may be repeated
    #[arg(long, value_name = "FILE", required_unless_present = "from")]
    topics: Vec<PathBuf>,

    /// Output of `gcloud pubsub subscriptions list` as YAML or JSON; may be repeated
    #[arg(long, value_name = "FILE")]
    subscriptions: Vec<PathBuf>,

    /// Output of `gcloud pubsub schemas list --view=full` as YAML or JSON, or `list-revisions` of one schema; may be repeated
    #[arg(long, value_name = "FILE")]
    schemas: Vec<PathBuf>,

    /// A resource's full name, and the output of its `get-iam-policy` as YAML or JSON; may be repeated
    #[arg(long, value_name = "RESOURCE=FILE", value_parser = parse_policy)]
    policy: Vec<(String, PathBuf)>,

    /// A project to read with --from; OLD=NEW renames a project; may be repeated
    #[arg(long, value_name = "PROJECT[=NEW]", value_parser = parse_project)]
    project: Vec<(String, String)>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error(transparent)]
    Target(#[from] TargetError),
    /// A request to the source failed.
    #[error("{0}")]
    Source(String),
    /// A file with gcloud's list is unreadable or invalid. The text names the file.
    #[error("{0}")]
    ListFile(String),
    #[error("{}: {reason}", path.display())]
    PolicyFile { path: PathBuf, reason: String },
    /// The result could not be tried on an empty server.
    #[error("{}", failure.about(place))]
    Plan { place: String, failure: Failure },
    #[error(transparent)]
    Encoding(serde_json::Error),
}

/// Prints the file to standard output, and what it can't carry to standard error.
///
/// # Errors
/// When a list can't be read or the output can't be written.
pub(crate) fn run(import: &Import) -> Result<(), CommandError> {
    let mut document = match &import.from {
        Some(endpoint) => {
            let runtime = crate::cli::runtime()?;
            task::block_on(&runtime, from_endpoint(import, endpoint))?
        }
        None => from_files(import)?,
    };
    report("custom role", custom_roles(&document));
    report("encryption key", encryption_keys(&document));
    import.push_endpoints.apply(&mut document).iter().for_each(|line| eprintln!("{line}"));
    hold_push(&mut document, import.standby).iter().for_each(|line| eprintln!("{line}"));
    hold_exports(&mut document, import.standby).iter().for_each(|line| eprintln!("{line}"));
    keep_destination_labels(&mut document);
    let text = serde_json::to_string_pretty(&document).map_err(ImportError::Encoding)?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(OutputError)?;
    Ok(())
}

fn report(heading: &str, lines: Vec<String>) {
    lines.iter().for_each(|line| eprintln!("{heading}: {line}"));
}

async fn from_endpoint(import: &Import, endpoint: &str) -> Result<Value, CommandError> {
    let target =
        Target { ca_file: import.from_ca_file.clone(), key_file: import.from_key_file.clone(), ..Target::plain(endpoint) };
    let dialer = target.dialer(import.from_google_auth).await.map_err(ImportError::Target)?;
    let source = Caller::remote(dialer.open())?;
    let projects: BTreeSet<_> = import.project.iter().map(|(project, _)| project.as_str()).collect();
    let (lists, unread) = live::read(&source, &Vec::from_iter(projects)).await.map_err(ImportError::Source)?;
    let (document, left_out) = convert(lists, &import.project);
    report("left out", [left_out, unread].concat());
    report("differs", differences(&document));
    report("rejected", rejections(&document).await?);
    Ok(document)
}

/// Applies the file to an empty server in this process, and returns every error.
async fn rejections(document: &Value) -> Result<Vec<String>, CommandError> {
    let document = match Document::parse("output", &format!("{document:#}")) {
        Ok(document) => document,
        Err(errors) => return Ok(errors),
    };
    let (sandbox, mut errors) = (sandbox::open().await?, Vec::new());
    let plan = Plan::make(&document, &sandbox, &[]).await.map_err(|(place, failure)| ImportError::Plan { place, failure })?;
    for step in plan.steps {
        let failures = Plan { steps: vec![step], ..Plan::default() }.carry_out(&sandbox).await.err().unwrap_or_default();
        errors.extend(failures.iter().map(|(step, failure)| failure.about(&format!("{} {}", step.kind.noun(), step.name))));
    }
    Ok(errors)
}

fn from_files(import: &Import) -> Result<Value, ImportError> {
    let mut lists = Lists {
        topics: read_all(Kind::Topic, &import.topics).map_err(ImportError::ListFile)?,
        subscriptions: read_all(Kind::Subscription, &import.subscriptions).map_err(ImportError::ListFile)?,
        schemas: read_all(Kind::Schema, &import.schemas).map_err(ImportError::ListFile)?,
        ..Lists::default()
    };
    for (resource, path) in &import.policy {
        let policy = read_policy(path).map_err(|reason| ImportError::PolicyFile { path: path.clone(), reason })?;
        lists.policies.push((resource.clone(), policy));
    }
    let (document, left_out) = convert(lists, &import.project);
    report("left out", left_out);
    for schema in document["schemas"].as_array().into_iter().flatten().filter(|schema| schema["revisions"][1].is_null()) {
        let name = schema["name"].as_str().unwrap_or_default();
        eprintln!(
            "warning: {name}: only one revision is listed; if it has older ones, add `list-revisions` output or use --from"
        );
    }
    Ok(document)
}
