//! The command line: one module per command.

mod admin_client;
pub mod apply;
pub mod arguments;
mod backup;
pub mod bench;
pub mod check_config;
pub mod command;
mod completions;
mod cutover;
mod destination;
mod display;
mod emulator;
mod global_flags;
pub mod healthcheck;
mod help;
pub mod import;
mod init;
pub mod inspect;
pub mod keys;
pub mod mirror;
mod operate;
mod pubsub;
pub mod repair;
pub mod reset;
pub mod serve;
mod share_payloads;
mod terminal;
mod time;
pub mod wait;

use std::process::ExitCode;

use self::{arguments::CommandLine, command::Command};
use crate::app::{Error, error::StartError};

/// Exit code for a wrong command line or setting, as clap's own.
const USAGE: u8 = 2;

/// Runs the `landline` command with the arguments of this process.
pub fn run() -> ExitCode {
    let CommandLine { sources, command } = CommandLine::read();

    match command.unwrap_or_else(|| Command::Serve(Default::default())).run(&sources) {
        Ok(code) => ExitCode::from(code),
        Err(StartError::Settings(wrong)) => {
            wrong.iter().for_each(|line| eprintln!("landline: {line}"));
            ExitCode::from(USAGE)
        }
        Err(StartError::Failed(error)) => {
            eprintln!("landline: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The runtime of a command that mostly waits for responses.
fn runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)
}
