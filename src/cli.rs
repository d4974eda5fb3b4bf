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
mod encryption_keys;
pub mod error;
pub mod exit;
mod finality;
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
mod relocate;
pub mod repair;
pub mod reset;
pub mod serve;
mod share_payloads;
mod terminal;
mod time;
mod variables;
pub mod wait;

use std::process::ExitCode;

use self::{
    arguments::CommandLine,
    command::Command,
    error::CommandError,
    exit::{Conclusion, Exit},
};
use crate::util::stderr::note;

/// Runs the `landline` command with the arguments of this process.
pub fn run() -> ExitCode {
    let CommandLine { sources, command } = CommandLine::read();
    let command = command.unwrap_or_else(|| Command::Serve(Default::default()));

    let Exit { code, messages } = Exit::of(command.run(&sources));
    messages.iter().for_each(|message| note(&format!("landline: {message}")));
    ExitCode::from(code)
}

/// The runtime of a command that mostly waits for responses.
fn runtime() -> Result<tokio::runtime::Runtime, CommandError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::System)
}
