//! The command line.

use std::path::PathBuf;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

use super::{
    apply::Apply,
    backup::{Backup, Restore},
    emulator::Emulator,
    healthcheck::Healthcheck,
    import::Import,
    inspect::Inspect,
    keys::{KeysCommand, arguments::AnyKeysCommand},
    operate::Operation,
    pubsub::Invocation,
    repair::{Repair, Verify},
    reset::Reset,
    wait::Wait,
};
use crate::{
    bench, mirror,
    settings::{self, Loaded, Wrong, keys::ENVIRONMENT_PREFIX},
    text_file,
};

/// A server for the Google Cloud Pub/Sub API that stores messages on local disk, Redis, Valkey or PostgreSQL.
///
/// --set overrides environment variables (CONNECTORS_GCP_...), which override the settings file.
#[derive(Debug, Parser)]
#[command(name = "landline", version, mut_subcommand("bench", <bench::Consumers as clap::Args>::augment_args))]
#[command(mut_subcommand("serve", super::serve::declare), mut_subcommand("keys", super::keys::arguments::declare))]
pub struct Arguments {
    /// Settings file, YAML or TOML
    #[arg(long, global = true, value_name = "FILE", env = "LANDLINE_CONFIG")]
    config: Option<PathBuf>,

    /// Override one setting; may be repeated
    #[arg(long, global = true, value_name = "KEY=VALUE")]
    set: Vec<String>,

    // These two must precede `command`, which consumes the matches of the subcommand.
    #[command(flatten)]
    pub(super) bench: super::bench::Flags,

    #[command(flatten)]
    serve: super::serve::Flags,

    #[command(subcommand)]
    command: Option<AnyCommand>,
}

// Programs match on `Command`, so commands added since its release are listed here.
#[derive(Debug, Clone, Subcommand)]
pub(super) enum AnyCommand {
    // This must precede `Released`, which also has a `keys` command.
    #[command(flatten)]
    Keys(AnyKeysCommand),
    #[command(flatten)]
    Released(Box<Command>),
    /// Save all resources and messages to an archive, from BROKER_URL or through a running node
    Backup(Box<Backup>),
    /// Load an archive into the empty broker at BROKER_URL, or a part of it into a running deployment
    Restore(Box<Restore>),
    /// Run a replacement for Google's Pub/Sub emulator, without authentication
    Emulator(Emulator),
    #[command(flatten)]
    Operation(Box<Operation>),
    #[command(flatten)]
    Pubsub(Box<Invocation>),
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
    /// Move a subscription from the source of a running mirror to its destination, or back
    Cutover(Box<mirror::cutover::Options>),
    /// Check a data directory or Redis for corrupt and leaked data; exits with 2 if there is any
    Verify(Verify),
    /// With --yes, make a corrupt data directory start again, or remove leaked keys from Redis
    Repair(Repair),
    /// Make a Redis store of an earlier release keep each message once; rules out a rollback
    SharePayloads,
}

/// What the program is asked to do.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Run a node (the default)
    Serve,
    /// Validate the settings and print their effective values, with secrets masked
    CheckConfig,
    /// Check the health of a running node; exits with 0 if it is serving
    Healthcheck(Healthcheck),
    /// Create, import, list and revoke service account keys
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Show the backlog of a subscription
    Inspect(Inspect),
    /// Apply a resource file to a Pub/Sub endpoint, showing the differences first
    Apply(Apply),
    /// Convert a live project or gcloud output to a resource file for apply and PRELOAD_FILE, and report what will differ
    Import(Import),
    /// Continuously copy messages from subscriptions on one Pub/Sub endpoint to topics on another
    Mirror(mirror::Options),
    /// Wait until a subscription has no unacknowledged messages (uses the admin endpoint)
    Wait(Wait),
    /// Delete all resources of a project, for example between tests
    Reset(Reset),
    /// Run a load test against a Pub/Sub endpoint and print the results as JSON
    Bench(bench::Options),
    /// Run the transport baseline for `bench`: a server that stores nothing
    #[command(hide = true)]
    Floor,
}

impl Arguments {
    /// Reads the process's arguments; ends the process on `--help`, `--version` and mistakes.
    pub fn read() -> Self {
        let mut command = super::help::grouped(<Self as CommandFactory>::command());
        let arguments = super::global_flags::after_verb(&command, std::env::args_os().collect());
        let matches = command.try_get_matches_from_mut(arguments).unwrap_or_else(|error| error.exit());
        if let Err(problem) = check_file_flags(&command, &matches) {
            command.error(clap::error::ErrorKind::InvalidValue, problem).exit();
        }

        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
    }

    /// The command; serving is what the program is for, so it is the default.
    pub fn command(&self) -> Command {
        match self.any_command() {
            AnyCommand::Released(command) => *command,
            AnyCommand::Keys(AnyKeysCommand::Released { command, flags }) if flags == Default::default() => {
                Command::Keys(command)
            }
            // The caller cannot run these, and rejected them before they existed.
            _ => clap::Error::new(clap::error::ErrorKind::InvalidSubcommand).exit(),
        }
    }

    pub(super) fn any_command(&self) -> AnyCommand {
        self.command.clone().unwrap_or_else(|| AnyCommand::Released(Box::new(Command::Serve)))
    }

    pub(super) fn load_emulator_settings(&self, flags: &Emulator) -> Result<settings::Settings, Vec<Wrong>> {
        settings::emulator::load(self.config.as_deref(), environment().collect(), &[self.set.clone(), flags.overrides()].concat())
            .inspect(adopt)
            .map(|loaded| loaded.settings)
    }

    /// Reads the settings from every source.
    ///
    /// # Errors
    /// Everything that is wrong with them.
    pub fn load_settings(&self) -> Result<Loaded, Vec<Wrong>> {
        settings::load(self.config.as_deref(), environment(), &[&self.set[..], &self.serve.0].concat()).inspect(adopt)
    }

    /// As [`load_settings`](Self::load_settings), for a command that opens no port.
    pub(super) fn load_tool_settings(&self) -> Result<Loaded, Vec<Wrong>> {
        settings::load_for_tool(self.config.as_deref(), environment(), &self.set).inspect(adopt)
    }
}

/// Rejects a file's contents in place of its path, before an error can print them.
fn check_file_flags(command: &clap::Command, matches: &ArgMatches) -> Result<(), String> {
    for argument in command.get_arguments() {
        let Some(flag) = argument.get_long().filter(|flag| flag.ends_with("-file") || *flag == "config") else { continue };
        for value in matches.try_get_raw(argument.get_id().as_str()).ok().flatten().into_iter().flatten() {
            text_file::path::check(&value.to_string_lossy()).map_err(|why| format!("--{flag} {why}"))?;
        }
    }

    let subcommand = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    subcommand.map_or(Ok(()), |(command, matches)| check_file_flags(command, matches))
}

/// Applies the process-wide settings, and warns of variables that lack the prefix. Their values can be secrets.
fn adopt(loaded: &Loaded) {
    loaded.settings.apply_to_process();
    for (name, _) in environment().filter(|(name, _)| loaded.lacks_prefix(name)) {
        eprintln!("landline: warning: the environment variable {name} is ignored; use {ENVIRONMENT_PREFIX}{name} or --set");
    }
}

pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)))
}

fn lossy(text: std::ffi::OsString) -> String {
    text.to_string_lossy().into_owned()
}
