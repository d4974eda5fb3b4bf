//! `landline import`: converts gcloud's resource lists to a resource file.

use std::{io::Write, path::PathBuf};

use clap::Args;

use super::Error;
use crate::resources::{
    Kind,
    import::{Lists, convert, parse_policy, parse_rename, read_all, read_policy},
};

/// Arguments of `landline import`.
#[derive(Debug, Clone, Args)]
pub struct Import {
    /// Output of `gcloud pubsub topics list` as YAML or JSON; may be repeated
    #[arg(long, value_name = "FILE", required = true)]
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

    /// Rename a project; may be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = parse_rename)]
    project: Vec<(String, String)>,
}

/// Prints the file to standard output, and what it can't carry to standard error.
///
/// # Errors
/// When a list can't be read or the output can't be written.
pub fn run(import: &Import) -> Result<(), Error> {
    let mut lists = Lists {
        topics: read_all(Kind::Topic, &import.topics).map_err(Error::Import)?,
        subscriptions: read_all(Kind::Subscription, &import.subscriptions).map_err(Error::Import)?,
        schemas: read_all(Kind::Schema, &import.schemas).map_err(Error::Import)?,
        policies: Vec::new(),
    };
    for (resource, path) in &import.policy {
        let policy = read_policy(path).map_err(|why| Error::Import(format!("{}: {why}", path.display())))?;
        lists.policies.push((resource.clone(), policy));
    }
    let (document, left_out) = convert(lists, &import.project);
    for line in left_out {
        eprintln!("left out: {line}");
    }
    let text = serde_json::to_string_pretty(&document).map_err(|e| Error::Import(e.to_string()))?;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(Error::Output)
}
