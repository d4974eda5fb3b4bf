//! The command line. This path remains for programs written against 0.1.0 and 0.2.0; new ones call [`run`](crate::run).

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};

pub use super::keys::{CreateKey, KeysCommand};
pub use crate::cli::{healthcheck::Healthcheck, inspect::Inspect};
use crate::{
    app::Error,
    bench,
    cli::{self, apply::Apply, arguments::CommandLine, bench::Bench, command, import::Import, reset::Reset, wait::Wait},
    mirror,
    released::settings::{Loaded, Settings},
    settings::Wrong,
};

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

impl Command {
    /// `None` for a command that was added later.
    fn of(command: command::Command) -> Option<Self> {
        Some(match command {
            command::Command::Serve(_) => Self::Serve,
            command::Command::CheckConfig(flags) if flags.directory.is_none() => Self::CheckConfig,
            command::Command::Healthcheck(flags) if flags.port.is_none() => Self::Healthcheck(flags.check),
            command::Command::Keys(verb) => Self::Keys(KeysCommand::of(verb)?),
            command::Command::Inspect(flags) => Self::Inspect(flags),
            command::Command::Apply(flags) => Self::Apply(flags),
            command::Command::Import(flags) => Self::Import(flags),
            command::Command::Mirror(flags) => Self::Mirror(flags),
            command::Command::Wait(flags) => Self::Wait(flags),
            command::Command::Reset(flags) => Self::Reset(flags),
            command::Command::Bench(flags) => Self::Bench(flags.options),
            command::Command::Floor => Self::Floor,
            _ => return None,
        })
    }
}

/// The arguments of the `landline` command.
#[derive(Debug)]
pub struct Arguments(CommandLine);

impl Arguments {
    /// Reads the process's arguments; ends the process on `--help`, `--version` and mistakes.
    pub fn read() -> Self {
        Self(CommandLine::read())
    }

    /// The command; serving is what the program is for, so it is the default.
    pub fn command(&self) -> Command {
        let command = self.0.command.clone().map_or(Some(Command::Serve), Command::of);
        // The caller cannot run a later command, and rejected it before it existed.
        command.unwrap_or_else(|| clap::Error::new(ErrorKind::InvalidSubcommand).exit())
    }

    /// Reads the settings from every source.
    ///
    /// # Errors
    /// Everything that is wrong with them.
    pub fn load_settings(&self) -> Result<Loaded, Vec<Wrong>> {
        let flags = match &self.0.command {
            Some(command::Command::Serve(flags)) => flags.overrides(),
            _ => Vec::new(),
        };
        self.0.sources.for_node(&flags).map(Loaded::of)
    }
}

impl Parser for Arguments {}

impl CommandFactory for Arguments {
    fn command() -> clap::Command {
        CommandLine::command()
    }

    fn command_for_update() -> clap::Command {
        CommandLine::command_for_update()
    }
}

impl FromArgMatches for Arguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        CommandLine::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

impl Args for Arguments {
    fn group_id() -> Option<clap::Id> {
        CommandLine::group_id()
    }

    fn augment_args(command: clap::Command) -> clap::Command {
        CommandLine::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        CommandLine::augment_args_for_update(command)
    }
}

/// Prints the settings in force to standard output.
///
/// # Errors
/// When a file is invalid, a node would reject the broker, or standard output can't be written.
pub fn print(loaded: &Loaded) -> Result<(), Error> {
    Ok(cli::check_config::print(&loaded.to_effective())?)
}

/// Prints the backlog of a subscription.
///
/// # Errors
/// When the subscription does not exist or the broker cannot be read.
pub fn inspect(asked: &Inspect, settings: &Settings) -> Result<(), Error> {
    Ok(cli::inspect::inspect(asked, &settings.to_config())?)
}

/// Runs a load and prints its report.
///
/// # Errors
/// When the load could not be carried out.
#[deprecated(since = "0.3.0", note = "use `bench::run`, which returns the report")]
pub fn run_bench(options: &bench::Options) -> Result<(), Error> {
    Ok(cli::bench::run(&Bench { options: options.clone(), consumers: Default::default() })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Arguments {
        Arguments::try_parse_from(line.split(' ')).unwrap()
    }

    #[test]
    fn a_command_has_its_released_form_unless_it_uses_something_later() {
        assert!(matches!(parse("landline").command(), Command::Serve));
        assert!(matches!(parse("landline keys create --out k").command(), Command::Keys(KeysCommand::Create(_))));

        for line in ["landline keys create --out k --expires-in 1d", "landline keys list --long", "landline verify"] {
            assert!(Command::of(parse(line).0.command.unwrap()).is_none(), "{line}");
        }
    }

    #[test]
    fn the_flags_of_serve_override_the_settings() {
        assert_eq!(parse("landline --set PORT=1 serve --port 2").load_settings().unwrap().settings.port, 2);
    }
}
