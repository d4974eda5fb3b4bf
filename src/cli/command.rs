//! The commands. Each has a variant here, whose doc comment is its help text, and a module.

use clap::Subcommand;

use super::{
    CommandError, Conclusion,
    apply::{self, Apply},
    arguments::Sources,
    backup::{self, Backup, Restore},
    bench,
    check_config::{self, CheckConfig},
    completions, cutover,
    emulator::{self, Emulator},
    encryption_keys,
    healthcheck::{self, Healthcheck},
    import::{self, Import},
    init::{
        self,
        arguments::{Init, Secrets},
    },
    inspect::{self, Inspect},
    keys::{self, arguments::Keys},
    mirror,
    operate::{
        self,
        access::Access,
        audit::Audit,
        diagnose::Diagnose,
        messages::{Peek, Tail},
        redrive::Redrive,
        undo::Undo,
    },
    pubsub::Invocation,
    relocate::{self, Move},
    repair::{self, Repair, Verify},
    reset::{self, Reset},
    serve::{self, Serve},
    share_payloads,
    wait::{self, Wait},
};
use crate::app;

#[derive(Debug, Clone, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub(crate) enum Command {
    /// Run a node (the default)
    Serve(Serve),
    /// Write the certificate, keys and settings of a secured installation; later, add a key or renew the certificate
    #[command(subcommand)]
    Init(Init),
    /// Print or rotate the secrets of a directory from `landline init`
    #[command(subcommand)]
    Secrets(Secrets),
    /// Validate the settings and print their effective values, with secrets masked
    CheckConfig(CheckConfig),
    /// Check the health of a running node; exits with 0 if it is serving
    Healthcheck(Healthcheck),
    /// Create, import, list and revoke service account keys, and show their use
    #[command(subcommand)]
    Keys(Keys),
    /// Create, rotate and destroy the keys that encrypt messages
    #[command(subcommand)]
    EncryptionKeys(encryption_keys::Verb),
    /// Show the backlog of a subscription
    Inspect(Inspect),
    /// Apply a resource file to a Pub/Sub endpoint, showing the differences first
    Apply(Apply),
    /// Convert a live project or gcloud output to a resource file for apply and PRELOAD_FILE, and report what will differ
    Import(Import),
    /// Continuously copy messages from subscriptions on one Pub/Sub endpoint to topics on another
    Mirror(crate::tools::mirror::Options),
    /// Wait until a subscription has no unacknowledged messages (uses the admin endpoint)
    Wait(Wait),
    /// Delete all resources of a project, for example between tests
    Reset(Reset),
    /// Run a load test against a Pub/Sub endpoint and print the results as JSON
    Bench(crate::tools::bench::Options),
    /// Run the transport baseline for `bench`: a server that stores nothing
    #[command(hide = true)]
    Floor,
    /// Save all resources and messages to an archive, from BROKER_URL or through a running node
    Backup(Backup),
    /// Load an archive into the empty broker at BROKER_URL, or a part of it into a running deployment
    Restore(Restore),
    /// Move the embedded broker's data from MOVE_FROM to the empty broker at BROKER_URL, once its node has stopped
    Move(Move),
    /// Undo a recent purge, detach or deletion, or list those that can be undone; requires UNDO_WINDOW on the nodes
    Undo(Undo),
    /// Run a replacement for Google's Pub/Sub emulator, without authentication
    Emulator(Emulator),
    /// Explain why a subscription is not delivering, or check all; exits with 2 if there is a problem
    Diagnose(Diagnose),
    /// List or search a subscription's unacknowledged messages without consuming them
    Peek(Peek),
    /// Print messages as they are published, without consuming them
    Tail(Tail),
    /// Move dead letters back to the subscription that they came from
    Redrive(Redrive),
    /// List what a principal may do or who may use a resource, and where each grant comes from
    Access(Access),
    /// List who changed or read what, newest first; requires AUDIT_TOPIC on the nodes
    Audit(Audit),
    // `topics`, `subscriptions`, `snapshots` and `schemas`, which are generated from tables.
    #[command(flatten)]
    Pubsub(Invocation),
    /// Print a shell completion script
    Completions { shell: clap_complete::Shell },
    /// Move a subscription from the source of a running mirror to its destination, or back
    Cutover(crate::tools::mirror::cutover::Options),
    /// Check a data directory or Redis for corrupt and leaked data; exits with 2 if there is any
    Verify(Verify),
    /// With --yes, make a corrupt data directory start again, or remove leaked keys from Redis
    Repair(Repair),
    /// Make a Redis store of an earlier release keep each message once; rules out a rollback to 0.5.0
    SharePayloads,
}

impl Command {
    pub(super) fn run(&self, sources: &Sources) -> Result<Conclusion, CommandError> {
        let succeeded = |()| Conclusion::Success;
        let node_settings = || sources.for_node(&[]).map_err(CommandError::Settings);

        Ok(match self {
            Self::Serve(flags) => serve::run(flags, sources).map(succeeded)?,
            Self::Init(platform) => init::run(platform, sources).map(succeeded)?,
            Self::Secrets(verb) => init::secrets::run(verb, sources).map(succeeded)?,
            Self::CheckConfig(flags) => check_config::run(flags, sources).map(succeeded)?,
            Self::Healthcheck(flags) => healthcheck::run(flags, sources.for_tool()?).map(succeeded)?,
            Self::EncryptionKeys(verb) => encryption_keys::run(verb, &sources.for_tool()?)?,
            Self::Keys(Keys::Usage(flags)) => operate::run(flags, &sources.for_tool()?)?,
            Self::Keys(Keys::File(verb)) => keys::run(verb, &sources.for_tool()?).map(succeeded)?,
            Self::Inspect(flags) => inspect::inspect(flags, &sources.for_tool()?).map(succeeded)?,
            Self::Apply(flags) => apply::run(flags)?,
            Self::Import(flags) => import::run(flags).map(succeeded)?,
            Self::Mirror(flags) => mirror::run(flags).map(succeeded)?,
            Self::Wait(flags) => wait::run(flags, &sources.for_tool()?).map(succeeded)?,
            Self::Reset(flags) => reset::run(flags)?,
            Self::Bench(flags) => bench::run(flags).map(succeeded)?,
            Self::Floor => app::floor::serve_until_signal(&node_settings()?.config).map(succeeded)?,
            Self::Backup(flags) => backup::backup(flags, sources).map(succeeded)?,
            Self::Restore(flags) => backup::restore(flags, sources).map(succeeded)?,
            Self::Move(flags) => relocate::run(flags, &sources.for_tool()?).map(succeeded)?,
            Self::Undo(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Emulator(flags) => emulator::run(flags, sources).map(succeeded)?,
            Self::Diagnose(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Peek(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Tail(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Redrive(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Access(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Audit(flags) => operate::run(flags, &sources.for_tool()?)?,
            Self::Pubsub(invocation) => invocation.run().map(succeeded)?,
            Self::Completions { shell } => completions::print(*shell).map(succeeded)?,
            Self::Cutover(flags) => cutover::run(flags).map(succeeded)?,
            Self::Verify(flags) => repair::verify(flags, &sources.for_tool()?)?,
            Self::Repair(flags) => repair::repair(flags, &sources.for_tool()?)?,
            Self::SharePayloads => share_payloads::run(&sources.for_tool()?).map(succeeded)?,
        })
    }
}
