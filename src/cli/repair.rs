//! `landline verify` and `landline repair`.

mod live;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;

use super::{CommandError, Conclusion, error::UnsuitableBroker, terminal::OutputError};
use crate::{
    auth::Registry,
    broker::{
        embedded::{
            log::Damage,
            repair::{self, Report},
        },
        engine::verification::Mode,
    },
    settings::Config,
};

/// The default of `AUTH_KEYS_FILE`, in the data directory. A node does not start if it is corrupt.
const KEYS_FILE: &str = "keys.json";

/// Arguments of `landline verify`.
#[derive(Debug, Clone, Args)]
pub struct Verify {
    /// A data directory; by default the directory or the Redis in BROKER_URL
    directory: Option<PathBuf>,
}

/// Arguments of `landline repair`.
#[derive(Debug, Clone, Args)]
pub struct Repair {
    #[command(flatten)]
    target: Verify,

    /// Make the changes; without it they are only shown
    #[arg(long)]
    yes: bool,

    /// Where to keep copies of the corrupt files; by default `quarantine` in the data directory
    #[arg(long, value_name = "DIRECTORY")]
    quarantine: Option<PathBuf>,

    /// On Redis, also remove the complete snapshots that the resource catalog lacks
    #[arg(long)]
    remove_unlisted_snapshots: bool,
}

impl Verify {
    fn directory<'a>(&'a self, config: &'a Config) -> Option<&'a Path> {
        self.directory.as_deref().or(config.broker.engine().data_directory())
    }
}

/// If the public keys are corrupt, returns the finding and the keys that remain.
fn check_keys(directory: &Path) -> Result<Option<(Damage, Registry)>, CommandError> {
    let path = directory.join(KEYS_FILE);
    Ok(Registry::salvage(&path)?.map(|intact| {
        let what =
            format!("corrupt public keys ({} intact); create the others again with `landline keys create`", intact.keys.len());
        (Damage::lost(path, 0, 0, what), intact)
    }))
}

pub(crate) fn verify(arguments: &Verify, config: &Config) -> Result<Conclusion, CommandError> {
    let Some(directory) = arguments.directory(config) else { return live::check(config, Mode::Verify) };
    let mut report = repair::verify(directory)?;
    report.findings.extend(check_keys(directory)?.map(|(finding, _)| finding));
    let command = format!("landline repair --yes {}", directory.display());
    print(&report, &format!("Nothing was changed. Restore a backup, or run `{command}` to accept this result."))
        .map_err(OutputError)?;
    Ok(if report.findings.is_empty() { Conclusion::Success } else { Conclusion::ProblemFound })
}

pub(crate) fn repair(arguments: &Repair, config: &Config) -> Result<Conclusion, CommandError> {
    if !arguments.yes {
        return verify(&arguments.target, config);
    }
    let Some(directory) = arguments.target.directory(config) else {
        if arguments.quarantine.is_some() {
            return Err(UnsuitableBroker::NoQuarantine.into());
        }
        return live::check(config, if arguments.remove_unlisted_snapshots { Mode::RepairSnapshots } else { Mode::Repair });
    };
    repair::check_owner(directory)?;

    let (mut report, mut copies) =
        (repair::verify(directory)?, arguments.quarantine.clone().unwrap_or_else(|| directory.join("quarantine")));
    let (log_is_corrupt, (keys_finding, intact_keys)) = (!report.findings.is_empty(), check_keys(directory)?.unzip());
    report.findings.extend(keys_finding.clone());
    if !report.findings.is_empty() {
        copies = repair::quarantine(directory, &report, &copies)
            .map_err(|source| CommandError::Quarantine { directory: copies, source })?;
        if log_is_corrupt {
            report = repair::repair(directory)?;
            report.findings.extend(keys_finding);
        }
        intact_keys.map(|keys| keys.store(&directory.join(KEYS_FILE))).transpose()?;
    }
    print(&report, &format!("Repaired. The original files are in {}.", copies.display())).map_err(OutputError)?;
    Ok(Conclusion::Success)
}

/// `conclusion` is the last line if there is corruption.
fn print(report: &Report, conclusion: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if report.findings.is_empty() {
        return writeln!(out, "No corruption found. Messages checked: {}.", report.intact_messages);
    }
    for finding in &report.findings {
        let extent = match (finding.count, finding.bytes) {
            (1, 0 | 1) => String::new(),
            (1, bytes) => format!(" ({bytes} bytes)"),
            (count, bytes) => format!(" ({count} occurrences, {bytes} bytes)"),
        };
        writeln!(out, "{:<12} {finding}{extent}", if finding.lost { "lost" } else { "recoverable" })?;
    }
    writeln!(out, "\nMessages: {} intact, {} corrupt.", report.intact_messages, report.corrupt_messages)?;
    let lost_in_log = report.findings.iter().filter(|finding| finding.lost && !finding.path.ends_with(KEYS_FILE));
    if lost_in_log.map(|finding| finding.count).sum::<u64>() > report.corrupt_messages {
        writeln!(
            out,
            "The lost parts may have held more messages, or resource changes. Messages whose acks were lost are redelivered."
        )?;
    }
    writeln!(out, "Subscriptions after the repair: {}", report.backlogs.len())?;
    for (subscription, backlog) in &report.backlogs {
        writeln!(out, "  {}: {backlog} unacknowledged", subscription.escape_debug())?;
    }
    writeln!(out, "\n{conclusion}")
}
