//! Verifies or repairs a broker that nodes may be using.

use std::io::{self, Write};

use crate::{
    broker::engine::verification::{Mode, Problem, Verification},
    cli::{
        CommandError, Conclusion,
        error::UnsuitableBroker,
        terminal::{OutputError, printable},
    },
    settings::Config,
    util::task,
};

pub(super) fn check(config: &Config, mode: Mode) -> Result<Conclusion, CommandError> {
    let runtime = crate::cli::runtime()?;
    let Some(result) = task::block_on(&runtime, config.broker.engine().verify(&config.engine_options(), mode)) else {
        return Err(UnsuitableBroker::NoVerification.into());
    };

    let report = result?;
    print(&report, mode).map_err(OutputError)?;

    let is_intact = report.problems.iter().all(|(_, problem)| mode.removes(problem));
    Ok(if is_intact { Conclusion::Success } else { Conclusion::ProblemFound })
}

fn describe(problem: &Problem, mode: Mode) -> (&'static str, String) {
    let leaked = if mode.removes(problem) { "removed" } else { "leaked" };
    match problem {
        Problem::Lost { messages } => ("lost", format!("messages without a payload: {messages}")),
        Problem::LeakedKeys { keys, bytes } => (leaked, format!("keys without an owner: {keys} ({bytes} bytes of messages)")),
        Problem::LeakedMessages { bytes } => {
            (leaked, format!("acknowledged messages that are no longer retained: {bytes} bytes"))
        }
        Problem::LeakedSnapshot => (leaked, "data of a snapshot that does not exist".into()),
        Problem::UnlistedSnapshot if mode.removes(problem) => ("removed", "a snapshot that the resource catalog lacks".into()),
        Problem::UnlistedSnapshot => ("unlisted", "a snapshot that the resource catalog lacks".into()),
        Problem::Unlisted => ("unlisted", "not in the resource catalog, but never deleted".into()),
        Problem::Corrupt(reason) => ("corrupt", printable(reason)),
    }
}

fn print(report: &Verification, mode: Mode) -> io::Result<()> {
    let mut out = io::stdout().lock();
    for (key, problem) in &report.problems {
        let (label, description) = describe(problem, mode);
        writeln!(out, "{label:<9} {}  {description}", printable(key))?;
    }
    for key in &report.busy {
        writeln!(out, "{:<9} {}  not checked for leaks, because it is being changed", "busy", printable(key))?;
    }

    if report.problems.is_empty() {
        return writeln!(out, "No problems found. Messages checked: {}.", report.messages);
    }

    writeln!(out, "\nMessages checked: {}.", report.messages)?;
    if mode == Mode::Verify && report.problems.iter().any(|(_, problem)| problem.is_leak()) {
        writeln!(out, "Nothing was changed. Run `landline repair --yes` to remove the leaked data.")?;
    }
    if report.problems.iter().any(|(_, problem)| *problem == Problem::UnlistedSnapshot && !mode.removes(problem)) {
        writeln!(out, "If you do not need the unlisted snapshots, run `landline repair --yes --remove-unlisted-snapshots`.")?;
    }
    if report.problems.iter().any(|(_, problem)| !Mode::RepairSnapshots.removes(problem)) {
        writeln!(out, "A repair does not change lost, unlisted or corrupt data. See docs/operating/redis.md.")?;
    }
    Ok(())
}
