//! `landline cutover`: moves one subscription to the other side of a running mirror.
//!
//! A cutover drops a message from the side that takes over only if the other side has acknowledged it, or if it is about to be
//! copied again with the backlog.
//!
//! The [`record`] stores the [`stage`] that a cutover has reached. `plan` decides how a command continues from there, and
//! `forward` and `reverse` run the stages.

mod backlog;
mod check;
mod delivery;
mod discard;
mod end;
mod forward;
mod plan;
pub(super) mod record;
mod recovery;
mod reverse;
mod scheduled;
pub(super) mod stage;
mod switch;
mod unknown_fields;
mod wait;

use std::{cell::RefCell, io::Write, path::PathBuf, time::Duration};

use clap::Args;
use tokio_util::sync::CancellationToken;

use self::{delivery::Delivery, end::End, plan::Situation, record::Record, stage::Stage, wait::Mark};
use super::{
    endpoints::Endpoints,
    error::{Error, Result},
    resource::{is_name, renamed},
    side::Role,
    subscription::mirror_subscription,
};
use crate::{
    model::labels::FINISHING_LABEL,
    tools::resource_file::import::{endpoints::EndpointMap, parse_project},
    util::stderr::note,
};

/// Arguments of `landline cutover`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Options {
    /// The subscription at the source: PROJECT/ID or its full name
    #[arg(value_parser = parse_subscription)]
    subscription: String,

    #[command(flatten)]
    endpoints: Endpoints,

    /// A project that has another name at the destination; may be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = parse_project)]
    project: Vec<(String, String)>,

    #[command(flatten)]
    push_endpoints: EndpointMap,

    /// Move the unacknowledged messages, instead of waiting for the subscribers to process them
    #[arg(long)]
    backlog: bool,

    /// Acknowledge the backlog at the source while copying it, for a backlog that a snapshot cannot hold
    #[arg(long, requires = "backlog", conflicts_with = "reverse")]
    consume: bool,

    /// Append backlog messages that the destination rejects to this file
    #[arg(long, value_name = "FILE", requires = "backlog")]
    park_file: Option<PathBuf>,

    /// Move the subscription back to the source, or cancel an unfinished cutover
    #[arg(long)]
    reverse: bool,

    /// Proceed without a reverse mirror; the source does not receive what is published at the destination
    #[arg(long)]
    one_way: bool,

    /// Check both sides and print the remaining steps without changing anything
    #[arg(long)]
    dry_run: bool,

    /// Fail if a wait makes no progress for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    timeout_seconds: u64,
}

fn parse_subscription(text: &str) -> Result<String> {
    let full = match text.split_once('/') {
        Some((project, id)) if !id.contains('/') => format!("projects/{project}/subscriptions/{id}"),
        _ => text.to_owned(),
    };
    if is_name(&full, "subscriptions") { Ok(full) } else { Err(Error::InvalidSubscriptionArgument) }
}

/// Starts, resumes or reverses a cutover. `stop` ends it as a failure does.
pub(crate) async fn run(options: &Options, stop: &CancellationToken) -> Result<()> {
    let cutover = stop.run_until_cancelled(Cutover::read(options)).await.unwrap_or(Err(Error::Interrupted))?;
    let stored = cutover.read_record().await?;
    let exports = cutover.source.exports() || stored.as_ref().is_some_and(Record::exports);

    // Without a record, there is nothing to reverse.
    let record = if options.reverse { stored } else { Some(cutover.new_record().or_resume(stored, cutover.only_delivering())) };
    if let Some(mut record) = record {
        let moving =
            async { if options.reverse { cutover.reverse(&mut record).await } else { cutover.forward(&mut record).await } };
        if let Err(error) = stop.run_until_cancelled(moving).await.unwrap_or(Err(Error::Interrupted)) {
            let aftermath = cutover.recover(&record).await;
            return Err(Error::CutoverFailed { cause: Box::new(error), aftermath });
        }
    }

    cutover.report(exports).await
}

/// A closed standard output must not interrupt a cutover.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

struct Cutover<'a> {
    options: &'a Options,
    source: End,
    destination: End,
    marks: RefCell<Vec<Mark>>,
}

impl<'a> Cutover<'a> {
    async fn read(options: &'a Options) -> Result<Self> {
        let prefix = &options.endpoints.prefix;
        let counterpart = renamed(&options.subscription, &options.project);
        let (from, to) = options.endpoints.connect().await?;
        if counterpart == options.subscription && from.target.url() == to.target.url() {
            return Err(Error::SameEndpoint);
        }

        let mut source = End::read(from, options.subscription.clone(), prefix).await?;
        let mut destination = End::read(to, counterpart, prefix).await?;
        for end in [&mut source, &mut destination] {
            // A dry run must not replace the temporary resources of a cutover that is running or unfinished.
            end.side.owner = format!("{prefix} {}{}", end.name, if options.dry_run { " dry run" } else { "" });
        }

        let has_same_topic = renamed(&source.topic, &options.project) == destination.topic;
        if !has_same_topic || source.subscription.filter != destination.subscription.filter {
            return Err(Error::DifferentCounterpart(source.name));
        }

        let mirror_of = |end: &End| end.side.locate(&mirror_subscription(prefix, &end.topic));
        if source.mirror.is_none() {
            return Err(Error::NoMirror(mirror_of(&source)));
        }
        if destination.mirror.is_none() && !options.one_way {
            return Err(Error::NoReverseMirror(mirror_of(&destination)));
        }
        Ok(Self { options, source, destination, marks: RefCell::default() })
    }

    async fn read_record(&self) -> Result<Option<Record>> {
        let End { side, name, .. } = &self.destination;
        let topic = side.find_topic(&Record::topic(name)).await?;
        if topic.is_some_and(|topic| topic.labels.contains_key(FINISHING_LABEL)) {
            return Err(Error::Finishing);
        }

        side.find_subscription(&Record::name(name)).await?.as_ref().map(Record::parse).transpose()
    }

    fn new_record(&self) -> Record {
        Record::new(self.source.delivery.clone(), self.source.generation())
    }

    /// The side that pushes or exports, unless both or neither do.
    fn only_delivering(&self) -> Option<Role> {
        match (self.source.is_delivering.get(), self.destination.is_delivering.get()) {
            (true, false) => Some(Role::Source),
            (false, true) => Some(Role::Destination),
            _ => None,
        }
    }

    fn situation(&self, record: &Record) -> Situation {
        Situation {
            only_delivering: self.only_delivering(),
            moves_backlog: self.options.backlog,
            has_gap: record.generation != self.source.generation(),
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.options.timeout_seconds)
    }

    /// Announces a step and runs it. A dry run returns `None` instead.
    async fn step<T>(&self, description: &str, action: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        say(&format!("- {description}"));
        self.unless_dry(action).await
    }

    async fn unless_dry<T>(&self, action: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        if self.options.dry_run { Ok(None) } else { Box::pin(action).await.map(Some) }
    }

    /// Recovery reads `record`, so its stage changes only once that is stored.
    async fn enter(&self, record: &mut Record, stage: Stage) -> Result<()> {
        let next = Record { stage, ..record.clone() };
        self.unless_dry(next.save(&self.destination.side, &self.destination.name)).await?;

        *record = next;
        Ok(())
    }

    /// The record's push configuration with the endpoint that `--push-endpoint` gives it at the destination.
    fn mapped_push(&self, record: &Record) -> Option<Delivery> {
        let delivery = record.delivery.as_ref()?;
        let endpoint = self.options.push_endpoints.map(delivery.push_endpoint()?, &self.destination.topic)?;
        Some(delivery.with_push_endpoint(endpoint))
    }

    /// The configuration that `end` has while it is active.
    fn delivery_at(&self, end: &End, record: &Record) -> Option<Delivery> {
        let mapped = self.mapped_push(record).filter(|_| end.side.role == Role::Destination);
        mapped.or_else(|| record.delivery.clone())
    }

    /// Says which side is active, and what is left for the user to do.
    async fn report(&self, exports: bool) -> Result<()> {
        let End { side, name, subscription, controls, .. } = if self.options.reverse { &self.source } else { &self.destination };
        if self.options.reverse {
            self.report_stranded().await?;
        }
        if controls.is_paused {
            note(&format!("warning: {} is paused; run `landline subscriptions resume`", side.locate(name)));
        }

        if self.options.dry_run {
            say("dry run: nothing was changed");
            return Ok(());
        }

        let advice = if exports { String::new() } else { format!("; pull subscribers must use {}", side.target.endpoint) };
        say(&format!("{} is active{advice}", side.locate(name)));

        let dead_letter_topic = subscription.dead_letter_policy.as_ref().map(|policy| &policy.dead_letter_topic);
        if let Some(topic) = dead_letter_topic.filter(|topic| !topic.is_empty() && !self.options.reverse) {
            say(&format!("to move its dead letters, cut over the subscriptions of {topic} with --backlog"));
        }
        Ok(())
    }
}
