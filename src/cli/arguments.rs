//! The command line, and the sources of settings that it names.

use std::path::PathBuf;

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser};

use super::{CommandError, command::Command};
use crate::{
    settings::{self, Config, Effective, Wrong, keys::ENVIRONMENT_PREFIX},
    util::text_file,
};

/// A server for the Google Cloud Pub/Sub API that stores messages on local disk, Redis, Valkey or PostgreSQL.
///
/// --set overrides environment variables (CONNECTORS_GCP_...), which override the settings file.
#[derive(Debug, Parser)]
#[command(name = "landline", version)]
pub(crate) struct CommandLine {
    #[command(flatten)]
    pub sources: Sources,

    #[command(subcommand)]
    pub command: Option<Command>,
}

impl CommandLine {
    /// Reads the process's arguments. Ends the process on `--help`, `--version` and usage errors.
    pub fn read() -> Self {
        let mut command = super::help::grouped(Self::command());
        let arguments = super::global_flags::after_verb(&command, std::env::args_os().collect());
        let matches = command.try_get_matches_from_mut(arguments).unwrap_or_else(|error| error.exit());
        if let Err(problem) = check_file_flags(&command, &matches) {
            command.error(clap::error::ErrorKind::InvalidValue, problem).exit();
        }

        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
    }
}

// Where the settings come from, in addition to the environment. A doc comment here would replace the help text.
#[derive(Debug, Args)]
pub(crate) struct Sources {
    /// Settings file, YAML or TOML
    #[arg(long, global = true, value_name = "FILE", env = "LANDLINE_CONFIG")]
    config: Option<PathBuf>,

    /// Override one setting; may be repeated
    #[arg(long, global = true, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Sources {
    /// Whether `--set` was given.
    pub fn has_overrides(&self) -> bool {
        !self.set.is_empty()
    }

    pub fn has_file(&self) -> bool {
        self.config.is_some()
    }

    /// The settings of a node. `flags` are the command's own, in the form of `--set`.
    pub fn for_node(&self, flags: &[String]) -> Result<Effective, Vec<Wrong>> {
        settings::load_for_node(self.config.as_deref(), environment(), &[&self.set[..], flags].concat()).inspect(adopt)
    }

    pub fn for_emulator(&self, flags: &[String]) -> Result<Config, CommandError> {
        let loaded = settings::emulator::load(self.config.as_deref(), environment().collect(), &[&self.set[..], flags].concat());
        Ok(loaded.inspect(adopt).map_err(CommandError::Settings)?.config)
    }

    /// The settings of a command that opens no port.
    pub fn for_tool(&self) -> Result<Config, CommandError> {
        Ok(self.for_tool_with_origins()?.config)
    }

    pub fn for_tool_with_origins(&self) -> Result<Effective, CommandError> {
        settings::load_for_tool(self.config.as_deref(), environment(), &self.set).inspect(adopt).map_err(CommandError::Settings)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("--{flag} {reason}")]
struct FileFlagError {
    flag: String,
    reason: &'static str,
}

/// Rejects a file's contents in place of its path, before an error can print them.
fn check_file_flags(command: &clap::Command, matches: &ArgMatches) -> Result<(), FileFlagError> {
    for argument in command.get_arguments() {
        let Some(flag) = argument.get_long().filter(|flag| flag.ends_with("-file") || *flag == "config") else { continue };
        for value in matches.try_get_raw(argument.get_id().as_str()).ok().flatten().into_iter().flatten() {
            text_file::path::check(&value.to_string_lossy()).map_err(|reason| FileFlagError { flag: flag.to_owned(), reason })?;
        }
    }

    let subcommand = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    subcommand.map_or(Ok(()), |(command, matches)| check_file_flags(command, matches))
}

/// Applies the process-wide settings, and warns of variables that lack the prefix. Their values can be secrets.
fn adopt(effective: &Effective) {
    effective.config.apply_to_process();
    for (name, value) in environment() {
        if let Some(key) = effective.intended_by(&name, &value) {
            eprintln!("landline: warning: the environment variable {name} is ignored; use {ENVIRONMENT_PREFIX}{key} or --set");
        }
    }
}

pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)))
}

fn lossy(text: std::ffi::OsString) -> String {
    text.to_string_lossy().into_owned()
}
