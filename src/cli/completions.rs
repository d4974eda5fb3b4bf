//! `landline completions`: prints a shell completion script.

use std::io::Write;

use clap::CommandFactory;
use clap_complete::Shell;

use super::{CommandError, arguments::CommandLine, terminal::OutputError};

pub(super) fn print(shell: Shell) -> Result<(), CommandError> {
    // The generator panics on write errors, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut CommandLine::command(), "landline", &mut script);
    std::io::stdout().write_all(&script).map_err(OutputError)?;
    Ok(())
}
