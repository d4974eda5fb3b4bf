//! The command line: one module per command.

mod admin_client;
pub mod apply;
pub mod arguments;
mod backup;
pub mod bench;
pub mod check_config;
mod completions;
mod cutover;
mod destination;
mod display;
mod emulator;
mod global_flags;
pub mod healthcheck;
mod help;
pub mod import;
pub mod inspect;
pub mod keys;
pub mod mirror;
mod operate;
mod pubsub;
pub mod repair;
pub mod reset;
mod serve;
mod share_payloads;
mod terminal;
mod time;
pub mod wait;

use std::process::ExitCode;

use self::arguments::{AnyCommand, Arguments, Command};
use crate::{
    app::{self, Error},
    settings::{Loaded, Wrong},
};

/// Exit code for a wrong command line or setting, as clap's own.
const USAGE: u8 = 2;

/// Runs the `landline` command with the arguments of this process.
pub fn run() -> ExitCode {
    let arguments = Arguments::read();
    let command = match arguments.any_command() {
        AnyCommand::Released(command) => *command,
        AnyCommand::Keys(command) => {
            return exit_code(with_settings(&arguments, |loaded| keys::run_any(&command, &loaded.settings).map(|()| 0)));
        }
        AnyCommand::Backup(options) => {
            return exit_code(with_settings(&arguments, |loaded| backup::backup(&options, &loaded.settings)));
        }
        AnyCommand::Restore(options) => {
            return exit_code(with_settings(&arguments, |loaded| backup::restore(&options, &loaded.settings)));
        }
        AnyCommand::Emulator(flags) => {
            crate::model::names::accept_any_project_id();
            return exit_code(arguments.load_emulator_settings(&flags).map(|settings| {
                app::logs::start(&settings);
                app::serve(settings).map(|()| 0)
            }));
        }
        AnyCommand::Operation(asked) => {
            return exit_code(with_settings(&arguments, |loaded| operate::run(&asked, &loaded.settings)));
        }
        AnyCommand::Pubsub(invocation) => return ExitCode::from(invocation.run()),
        AnyCommand::Completions { shell } => return exit_code(Ok(completions::print(shell))),
        AnyCommand::Cutover(options) => return exit_code(Ok(cutover::run(&options))),
        AnyCommand::Verify(asked) => {
            return exit_code(with_settings(&arguments, |loaded| repair::verify(&asked, &loaded.settings)));
        }
        AnyCommand::SharePayloads => return exit_code(with_settings(&arguments, |loaded| share_payloads::run(&loaded.settings))),
        AnyCommand::Repair(asked) => {
            return exit_code(with_settings(&arguments, |loaded| repair::repair(&asked, &loaded.settings)));
        }
    };
    let done = match command {
        Command::Serve => arguments.load_settings().map(|loaded| {
            app::logs::start(&loaded.settings);
            app::serve(loaded.settings)
        }),
        Command::CheckConfig => arguments.load_settings().map(|loaded| check_config::print(&loaded)),
        Command::Healthcheck(check) => with_settings(&arguments, |loaded| healthcheck::run(&check, &loaded.settings)),
        Command::Keys(command) => with_settings(&arguments, |loaded| keys::run(&command, &loaded.settings)),
        Command::Inspect(asked) => with_settings(&arguments, |loaded| inspect::inspect(&asked, &loaded.settings)),
        Command::Apply(apply) => match apply::run(&apply) {
            Ok(code @ 1..) => return ExitCode::from(code),
            done => Ok(done.map(drop)),
        },
        Command::Reset(reset) => match reset::run(&reset) {
            Ok(code @ 1..) => return ExitCode::from(code),
            done => Ok(done.map(drop)),
        },
        Command::Wait(wait) => with_settings(&arguments, |loaded| wait::run(&wait, &loaded.settings)),
        Command::Import(import) => Ok(import::run(&import)),
        Command::Mirror(options) => Ok(mirror::run(&options)),
        Command::Bench(options) => Ok(bench::run(&options, arguments.bench.0)),
        Command::Floor => arguments.load_settings().map(|loaded| app::floor::serve(&loaded.settings)),
    };
    exit_code(done.map(|done| done.map(|()| 0)))
}

/// The runtime of a command that mostly waits for responses.
fn runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)
}

fn exit_code(done: Result<Result<u8, Error>, Vec<Wrong>>) -> ExitCode {
    match done {
        Ok(Ok(code)) => ExitCode::from(code),
        Ok(Err(error)) => {
            eprintln!("landline: {error}");
            ExitCode::FAILURE
        }
        Err(wrong) => {
            wrong.iter().for_each(|line| eprintln!("landline: {line}"));
            ExitCode::from(USAGE)
        }
    }
}

/// Runs a command that reads the settings and opens no port. The error lists the invalid settings.
fn with_settings<T>(arguments: &Arguments, run: impl FnOnce(Loaded) -> T) -> Result<T, Vec<Wrong>> {
    arguments.load_tool_settings().map(run)
}
