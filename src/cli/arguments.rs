//! The command line.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use super::{
    apply::Apply, healthcheck::Healthcheck, import::Import, inspect::Inspect, keys::KeysCommand, reset::Reset, wait::Wait,
};
use crate::{
    bench, mirror,
    settings::{self, Loaded, Wrong},
};

/// A server for the Google Cloud Pub/Sub API that keeps messages on your own disk, Redis or Valkey.
///
/// Settings come from --set, the environment (CONNECTORS_GCP_...) and the file, in this order.
#[derive(Debug, Parser)]
#[command(name = "landline", version)]
pub struct Arguments {
    /// Settings file, YAML or TOML
    #[arg(long, global = true, value_name = "FILE", env = "LANDLINE_CONFIG")]
    config: Option<PathBuf>,

    /// One setting, stronger than file and environment; may be repeated
    #[arg(long, global = true, value_name = "KEY=VALUE")]
    set: Vec<String>,

    #[command(subcommand)]
    command: Option<Command>,
}

/// What the program is asked to do.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Run the server (the default)
    Serve,
    /// Check the settings and print those in force, without secrets
    CheckConfig,
    /// Ask a running server for its health; exits with 0 only when it serves
    Healthcheck(Healthcheck),
    /// Issue, list and take back service-account keys for clients
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Show what Redis holds of a subscription: counts, keys, leases and the oldest message
    Inspect(Inspect),
    /// Bring the resources of a server, this or another, to the state of a file; shows first what differs
    Apply(Apply),
    /// Turn lists that gcloud printed as JSON into a file for apply and PRELOAD_FILE, and say what it can't carry
    Import(Import),
    /// Copy messages from subscriptions of one Pub/Sub endpoint to topics of another until it is stopped
    Mirror(mirror::Options),
    /// Wait until nothing of a subscription waits or is leased, by a server's admin address
    Wait(Wait),
    /// Delete everything that a project has, between two tests
    Reset(Reset),
    /// Put load on a server, this or another, and report what was measured as a line of JSON
    Bench(bench::Options),
    /// Answer as the server does and keep nothing, for `bench` to measure the rest of the server against
    #[command(hide = true)]
    Floor,
}

impl Arguments {
    /// Reads the process's arguments; ends the process on `--help`, `--version` and mistakes.
    pub fn read() -> Self {
        Self::parse()
    }

    /// The command; serving is what the program is for, so it is the default.
    pub fn command(&self) -> Command {
        self.command.clone().unwrap_or(Command::Serve)
    }

    /// Reads the settings from every source.
    ///
    /// # Errors
    /// Everything that is wrong with them.
    pub fn load_settings(&self) -> Result<Loaded, Vec<Wrong>> {
        settings::load(self.config.as_deref(), environment(), &self.set)
    }
}

pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value)))
}

fn lossy(text: std::ffi::OsString) -> String {
    text.to_string_lossy().into_owned()
}
