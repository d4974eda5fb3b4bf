//! `landline topics`, `subscriptions`, `snapshots` and `schemas`: the verbs and flags of `gcloud pubsub`.
//!
//! Like `apply`, they call any Pub/Sub endpoint in the API's JSON form and leave validation to the server.

mod delivery;
mod error;
mod fields;
mod flags;
mod iam;
mod manage;
mod publish;
mod schemas;
mod session;
mod values;

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Subcommand};

pub(super) use self::error::PubsubError;
use self::session::Session;
use super::{CommandError, global_flags};

/// A kind of resource, and the command that manages it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collection {
    Topics,
    Subscriptions,
    Snapshots,
    Schemas,
}

/// A subcommand such as `create`.
struct Verb {
    name: &'static str,
    about: &'static str,
    arguments: fn(Collection) -> Vec<Arg>,
    run: fn(&Session) -> Result<(), PubsubError>,
}

impl Collection {
    const ALL: [Self; 4] = [Self::Topics, Self::Subscriptions, Self::Snapshots, Self::Schemas];

    fn plural(self) -> &'static str {
        match self {
            Self::Topics => "topics",
            Self::Subscriptions => "subscriptions",
            Self::Snapshots => "snapshots",
            Self::Schemas => "schemas",
        }
    }

    fn noun(self) -> &'static str {
        self.plural().trim_end_matches('s')
    }

    fn verbs(self) -> Vec<Verb> {
        let mut verbs = vec![manage::CREATE, manage::LIST, manage::DESCRIBE, manage::DELETE];
        match self {
            Self::Topics => verbs.extend([manage::UPDATE, publish::PUBLISH, manage::LIST_SUBSCRIPTIONS, manage::DETACH]),
            Self::Subscriptions => verbs.extend(
                [manage::UPDATE, manage::MODIFY_PUSH_CONFIG, manage::PAUSE, manage::RESUME].into_iter().chain(delivery::VERBS),
            ),
            Self::Snapshots => return verbs,
            Self::Schemas => return schemas::VERBS.into(),
        }
        verbs.extend(iam::VERBS);
        verbs
    }

    /// The table that gcloud shows by default for a verb, or an empty text. `--format` builds on it.
    fn base_format(self, verb: &str) -> &'static str {
        match (self, verb) {
            (Self::Subscriptions, "pull") => delivery::PULL_TABLE,
            (Self::Snapshots, "list") => manage::SNAPSHOTS_TABLE,
            (Self::Schemas, "list") => schemas::LIST_TABLE,
            (Self::Schemas, "list-revisions") => schemas::REVISIONS_TABLE,
            _ => "",
        }
    }

    fn command(self) -> Command {
        let (about, examples) = match self {
            Self::Topics => (
                "Manage topics and publish messages",
                "Examples:
  landline topics create orders --project demo
  landline topics publish demo/orders --message hello --attribute region=eu,tier=1
  landline topics publish demo/orders --file events.jsonl --lines",
            ),
            Self::Subscriptions => (
                "Manage subscriptions, pull and acknowledge messages, and seek",
                "Examples:
  landline subscriptions create demo/billing --topic orders --ack-deadline 60
  landline subscriptions pull demo/billing --limit 10 --auto-ack
  landline subscriptions seek demo/billing --time=-PT10M",
            ),
            Self::Snapshots => (
                "Manage snapshots",
                "Examples:
  landline snapshots create demo/before-deploy --subscription billing
  landline subscriptions seek demo/billing --snapshot before-deploy",
            ),
            Self::Schemas => (
                "Manage schemas and their revisions, and validate messages",
                "Examples:
  landline schemas create demo/order --type avro --definition-file order.avsc
  landline topics create demo/orders --schema order --message-encoding json",
            ),
        };
        let verbs = self.verbs().into_iter().map(|verb| {
            let command = Command::new(verb.name).args_override_self(true).args(with_negations((verb.arguments)(self)));
            session::with_common_options(command).about(verb.about)
        });
        let command = Command::new(self.plural()).about(about).after_help(examples);
        command.subcommands(verbs).subcommand_required(true).arg_required_else_help(true)
    }
}

/// Adds the `--no-` form of each switch that lacks one.
fn with_negations(mut arguments: Vec<Arg>) -> Vec<Arg> {
    let switches = arguments.iter().filter(|argument| matches!(argument.get_action(), ArgAction::SetTrue));
    let names: Vec<_> = switches.map(|switch| switch.get_id().to_string()).collect();
    let lacking = names.iter().filter(|name| !name.starts_with("no-") && !names.contains(&format!("no-{name}")));
    arguments.extend(lacking.map(|name| global_flags::negation(name)));
    arguments
}

/// One of the commands, with its verb and the verb's arguments.
#[derive(Debug, Clone)]
pub(crate) struct Invocation {
    collection: Collection,
    verb: &'static str,
    run: fn(&Session) -> Result<(), PubsubError>,
    matches: ArgMatches,
}

impl Invocation {
    pub(super) fn run(&self) -> Result<(), CommandError> {
        let display = session::display(&self.matches, self.verb, self.collection.base_format(self.verb))?;
        global_flags::warn_of_ignored(&self.matches);

        let session = Session::open(self.collection, self.matches.clone(), display)?;
        Ok((self.run)(&session)?)
    }

    fn find(matches: &ArgMatches) -> Option<Self> {
        let (name, matches) = matches.subcommand()?;
        let collection = Collection::ALL.into_iter().find(|collection| collection.plural() == name)?;
        let (name, matches) = matches.subcommand()?;
        let verb = collection.verbs().into_iter().find(|verb| verb.name == name)?;
        Some(Self { collection, verb: verb.name, run: verb.run, matches: matches.clone() })
    }
}

impl FromArgMatches for Invocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Self::find(matches).ok_or_else(|| clap::Error::new(clap::error::ErrorKind::InvalidSubcommand))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Subcommand for Invocation {
    fn augment_subcommands(command: Command) -> Command {
        command.subcommands(Collection::ALL.map(Collection::command))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        Collection::ALL.iter().any(|collection| collection.plural() == name)
    }
}
