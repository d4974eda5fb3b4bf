//! `landline cutover`: moves one subscription to the other side of a running mirror.
//!
//! A cutover drops a message from the side that takes over only if the other side has acknowledged it, or if it is about to be
//! copied again with the backlog.

mod backlog;
mod check;
mod delivery;
mod discard;
pub(super) mod record;
mod scheduled;

use std::{
    cell::{Cell, RefCell},
    io::Write,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use clap::Args;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::{
    delivery::{Mark, is_delivering},
    record::{Record, Stage, export_config, push_config},
};
use super::{
    endpoints::Endpoints,
    finish::FINISHING_LABEL,
    is_name,
    side::{Side, field, millis},
    subscription::{MirrorSubscription, check_direction, mirror_subscription},
};
use crate::{
    resources::import::{endpoints::EndpointMap, parse_project, rename},
    rules::controls::Controls,
    stderr::note,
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

fn parse_subscription(text: &str) -> Result<String, String> {
    let full = match text.split_once('/') {
        Some((project, id)) if !id.contains('/') => format!("projects/{project}/subscriptions/{id}"),
        _ => text.to_owned(),
    };
    is_name(&full, "subscriptions")
        .then_some(full)
        .ok_or_else(|| "must be PROJECT/ID or projects/PROJECT/subscriptions/ID".into())
}

/// The subscription on one side.
struct End {
    side: Side,
    name: String,
    topic: String,
    /// As it was when the command started.
    subscription: Value,
    /// It pushes or exports now. A dry run changes this as the real run would.
    is_delivering: Cell<bool>,
    /// The subscription from which this side's topic is mirrored to the other side.
    mirror: Option<MirrorSubscription>,
    controls: Controls,
}

impl End {
    async fn read(side: Side, name: String, prefix: &str) -> Result<Self, String> {
        let subscription = side.get(&name).await?;
        let topic = field(&subscription, "topic").to_owned();
        if subscription["detached"] == true || !is_name(&topic, "topics") {
            return Err(format!("{} is detached, or its topic was deleted", side.locate(&name)));
        }
        let mirror = mirror_subscription(prefix, &topic);
        let found = side.find(&mirror).await?.filter(|found| found["topic"] == topic);
        let mirror = found.map(|found| check_direction(&side, &found).map(|()| MirrorSubscription::parse(&found))).transpose()?;
        let is_delivering = Cell::new(is_delivering(&subscription));
        let end = Self { side, name, topic, subscription, is_delivering, mirror, controls: Controls::default() };
        Ok(Self { controls: end.read_controls().await?, ..end })
    }

    fn generation(&self) -> String {
        self.mirror.as_ref().map(|mirror| mirror.generation.clone()).unwrap_or_default()
    }
}

struct Cutover<'a> {
    options: &'a Options,
    source: End,
    destination: End,
    marks: RefCell<Vec<Mark>>,
}

/// A closed standard output must not interrupt a cutover.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Starts, resumes or reverses a cutover. `stop` ends it as a failure does.
pub(crate) async fn run(options: &Options, stop: &CancellationToken) -> Result<(), String> {
    let cutover = stop.run_until_cancelled(Cutover::read(options)).await.ok_or("interrupted")??;
    let End { side, name, subscription, .. } = &cutover.destination;
    if side.find(&Record::topic(name)).await?.is_some_and(|topic| topic["labels"].get(FINISHING_LABEL).is_some()) {
        return Err("`landline mirror --finish` has started to delete the cutover records; run it again".into());
    }
    let record = side.find(&Record::name(name)).await?.as_ref().map(Record::parse).transpose()?;
    let exports =
        record.as_ref().is_some_and(|record| record.export.is_some()) || export_config(&cutover.source.subscription).is_some();
    if let Some(mut record) = if options.reverse { record } else { Some(cutover.plan(record)) } {
        let moving =
            async { if options.reverse { cutover.reverse(&mut record).await } else { cutover.forward(&mut record).await } };
        if let Err(error) = stop.run_until_cancelled(moving).await.unwrap_or_else(|| Err("interrupted".into())) {
            return Err(cutover.recover(&record, error).await);
        }
    }
    let active = if options.reverse { &cutover.source } else { &cutover.destination };
    if options.reverse {
        cutover.report_stranded().await?;
    }
    if active.controls.is_paused {
        note(&format!("warning: {} is paused; run `landline subscriptions resume`", active.side.locate(&active.name)));
    }
    if options.dry_run {
        say("dry run: nothing was changed");
        return Ok(());
    }
    let advice = if exports { String::new() } else { format!("; pull subscribers must use {}", active.side.target.endpoint) };
    say(&format!("{} is active{advice}", active.side.locate(&active.name)));
    if let Some(topic) = subscription["deadLetterPolicy"]["deadLetterTopic"].as_str().filter(|_| !options.reverse) {
        say(&format!("to move its dead letters, cut over the subscriptions of {topic} with --backlog"));
    }
    Ok(())
}

impl<'a> Cutover<'a> {
    async fn read(options: &'a Options) -> Result<Self, String> {
        let renamed = |name: &str| {
            let mut name = name.to_owned();
            rename(&mut name, &options.project);
            name
        };
        let (from, to) = options.endpoints.connect().await?;
        if renamed(&options.subscription) == options.subscription && from.target.url() == to.target.url() {
            return Err("--from and --to are the same endpoint".into());
        }
        let prefix = &options.endpoints.prefix;
        let mut source = End::read(from, options.subscription.clone(), prefix).await?;
        let mut destination = End::read(to, renamed(&options.subscription), prefix).await?;
        for end in [&mut source, &mut destination] {
            // A dry run must not replace the temporary resources of a cutover that is running or unfinished.
            end.side.owner = format!("{prefix} {}{}", end.name, if options.dry_run { " dry run" } else { "" });
        }
        if renamed(&source.topic) != destination.topic || source.subscription["filter"] != destination.subscription["filter"] {
            return Err(format!("{} has a different topic or filter at the destination", source.name));
        }
        let missing = |end: &End| format!("{} does not exist", end.side.locate(&mirror_subscription(prefix, &end.topic)));
        if source.mirror.is_none() {
            return Err(format!("{}; start `landline mirror --project` first, or pass its --prefix", missing(&source)));
        }
        if destination.mirror.is_none() && !options.one_way {
            return Err(format!(
                "{}, so messages published there do not reach the source; run the mirror with --both-ways before any publisher moves, or \
                 pass --one-way if none has",
                missing(&destination)
            ));
        }
        Ok(Self { options, source, destination, marks: RefCell::default() })
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.options.timeout_seconds)
    }

    /// Announces a step and runs it. A dry run returns `None` instead.
    async fn step<T>(&self, description: &str, action: impl Future<Output = Result<T, String>>) -> Result<Option<T>, String> {
        say(&format!("- {description}"));
        self.unless_dry(action).await
    }

    async fn unless_dry<T>(&self, action: impl Future<Output = Result<T, String>>) -> Result<Option<T>, String> {
        if self.options.dry_run { Ok(None) } else { Box::pin(action).await.map(Some) }
    }

    async fn enter(&self, record: &mut Record, stage: Stage, time: Option<SystemTime>) -> Result<(), String> {
        // Recovery reads the record, so it changes only once the stage is stored.
        let next = Record { stage, time, ..record.clone() };
        self.unless_dry(next.save(&self.destination.side, &self.destination.name)).await?;
        *record = next;
        Ok(())
    }

    /// The record from which a cutover starts or resumes.
    fn plan(&self, stored: Option<Record>) -> Record {
        let new = Record {
            stage: Stage::Waiting,
            time: None,
            consumes: false,
            push: push_config(&self.source.subscription),
            maps_endpoint: false,
            export: export_config(&self.source.subscription),
            generation: self.source.generation(),
            copied_until_ms: 0,
            reopened: false,
            scheduled_until: None,
        };
        match stored {
            Some(stored)
                if stored.stage == Stage::Switching && stored.time.is_some() && self.is_only_delivering(&self.source) =>
            {
                Record { maps_endpoint: stored.maps_endpoint, ..new }
            }
            stored => stored.filter(|stored| stored.stage != Stage::Waiting).unwrap_or(new),
        }
    }

    /// A side that has gone on delivering since a failure has processed more than the record shows. Resuming from the record
    /// would deliver all of that again, so the command goes back to an earlier stage.
    fn is_only_delivering(&self, end: &End) -> bool {
        end.is_delivering.get() && self.source.is_delivering != self.destination.is_delivering
    }

    async fn forward(&self, record: &mut Record) -> Result<(), String> {
        if record.stage == Stage::Reversing {
            return Err("a reversal is unfinished; complete it with --reverse".into());
        }
        self.check_endpoint(record)?;
        let reopens = record.stage == Stage::Done && self.options.backlog && record.generation != self.source.generation();
        if record.stage == Stage::Done && !reopens {
            return Ok(());
        }
        let copies_again = matches!(record.stage, Stage::Copying | Stage::Switching)
            && !record.consumes
            && !record.reopened
            && self.is_only_delivering(&self.source);
        if copies_again {
            record.stage = Stage::Preparing;
        }
        self.check_forward(record).await?;
        if copies_again {
            self.enter(record, Stage::Preparing, None).await?;
        } else if reopens {
            self.reopen(record).await?;
        }
        while record.stage != Stage::Done {
            self.advance(record).await?;
        }
        Ok(())
    }

    /// Leaves one side serving after a failure, and adds the state of the cutover to the error.
    async fn recover(&self, record: &Record, error: String) -> String {
        if self.options.dry_run || matches!(record.stage, Stage::Waiting | Stage::Done) {
            return format!("{error}\nneither subscription was changed");
        }
        let stopped = self.keep_serving(record).await.err().map(|why| format!("\nneither side is delivering: {why}"));
        let advice = match record.stage {
            Stage::Reversing => "the reversal is unfinished: run it again",
            _ => "the cutover is unfinished, and mirroring may be paused: run it again, or cancel it with --reverse",
        };
        format!("{error}{}\n{advice}", stopped.unwrap_or_default())
    }

    /// Keeps a resumed cutover from pushing to the endpoint that it was meant to replace.
    fn check_endpoint(&self, record: &mut Record) -> Result<(), String> {
        let Some(push) = &record.push else { return Ok(()) };
        if record.stage == Stage::Done || push_config(&self.destination.subscription).is_some() {
            return Ok(());
        }
        let is_mapped = self.mapped_push(record).is_some();
        if record.maps_endpoint && !is_mapped {
            return Err("this cutover was started with --push-endpoint: pass it again, or cancel with --reverse".into());
        }
        if let Some(advice) = self.options.push_endpoints.unmapped_trigger(push) {
            note(&format!("landline: cutover: warning: {}: {advice}", self.source.name));
        }
        record.maps_endpoint = is_mapped;
        Ok(())
    }

    /// Copies the backlog again after a gap in mirroring. There is no seek, because the destination is the active side.
    async fn reopen(&self, record: &mut Record) -> Result<(), String> {
        record.consumes |= self.options.consume;
        record.reopened = true;
        self.take_snapshot(record).await?;
        self.enter_copying(record).await
    }

    async fn take_snapshot(&self, record: &Record) -> Result<(), String> {
        if record.consumes {
            return Ok(());
        }
        if self.source.holds_back() {
            // Without a reader, the copy stages the backlog.
            return self.unless_dry(self.delete_reader()).await.map(drop);
        }
        self.step("take a snapshot of the backlog at the source", self.open_reader()).await.map(drop)
    }

    /// The backlog to copy is everything that has been published at the source until now.
    async fn enter_copying(&self, record: &mut Record) -> Result<(), String> {
        let source = &self.source;
        record.generation = source.generation();
        self.enter(record, Stage::Copying, self.unless_dry(source.side.barrier(&source.topic)).await?).await
    }

    /// Runs the record's stage and enters the next one.
    async fn advance(&self, record: &mut Record) -> Result<(), String> {
        let (source, destination) = (&self.source, &self.destination);
        match record.stage {
            Stage::Waiting => {
                self.unless_dry(record.create(&destination.side, &destination.name)).await?;
                if self.options.backlog {
                    self.wait_for_mirror(source).await?;
                    return self.enter(record, Stage::Preparing, None).await;
                }
                let time = self.wait_for_subscribers(source, destination, record).await?;
                self.enter(record, Stage::Switching, Some(time)).await
            }
            Stage::Preparing => {
                record.consumes = self.options.consume;
                self.stop_delivery(source).await?;
                record.generation = source.generation();
                record.copied_until_ms = self.unless_dry(source.side.clock(&source.topic)).await?.map_or(0, millis);
                self.take_snapshot(record).await?;
                self.clear_destination(record).await?;
                self.enter_copying(record).await
            }
            // The mirror has missed messages since the interruption, so the backlog must include them.
            Stage::Copying if record.generation != source.generation() => self.enter_copying(record).await,
            Stage::Copying => {
                // Recovery starts the source if a run ends just as this stage is stored.
                if record.consumes {
                    self.stop_delivery(source).await?;
                }
                let copying =
                    async { self.copy_backlog(record.time.ok_or("the cutover record has no time")?, record.consumes).await };
                self.step(&format!("copy the backlog into {}", destination.name), copying).await?;
                self.enter(record, Stage::Switching, None).await
            }
            Stage::Switching => {
                self.switch(source, destination, record).await?;
                self.enter(record, Stage::Done, None).await
            }
            Stage::Done | Stage::Reversing => Ok(()),
        }
    }

    async fn reverse(&self, record: &mut Record) -> Result<(), String> {
        let (source, destination) = (&self.source, &self.destination);
        let waits = match record.stage {
            Stage::Reversing => record.time.is_some() && self.is_only_delivering(destination),
            stage => stage == Stage::Done,
        };
        if record.stage == Stage::Done {
            self.check_delivery(source, record).await?;
            destination.check_times_are_kept(source).await?;
        }
        match record.stage {
            _ if waits && !self.options.backlog => {
                self.check_wait(destination, source).await?;
                let time = self.wait_for_subscribers(destination, source, record).await?;
                self.enter(record, Stage::Reversing, Some(time)).await?;
            }
            Stage::Reversing if !self.options.backlog || record.time.is_none() || record.consumes => {}
            _ if record.consumes => {
                return Err("--consume has removed messages from the source: complete the cutover, then use --reverse without \
                            --backlog, which waits until they are processed"
                    .into());
            }
            stage if record.reopened || matches!(stage, Stage::Done | Stage::Reversing) => {
                self.keep_backlog().await?;
                self.enter(record, Stage::Reversing, None).await?;
            }
            // The source still has every message that its own subscribers did not acknowledge.
            _ => self.enter(record, Stage::Reversing, None).await?,
        }
        self.switch(destination, source, record).await?;
        self.unless_dry(destination.side.delete(&Record::name(&destination.name))).await.map(drop)
    }

    /// Waits until a subscription has acknowledged everything published so far.
    async fn drain(&self, end: &End, subscription: &str) -> Result<(), String> {
        end.side.wait_past(subscription, end.side.barrier(&end.topic).await?, self.timeout()).await
    }

    async fn wait_for_mirror(&self, end: &End) -> Result<(), String> {
        let Some(mirror) = &end.mirror else { return Ok(()) };
        let waited = self
            .step(&format!("wait for the mirror from the {} to catch up", end.side.role), self.drain(end, &mirror.name))
            .await;
        waited.map(drop).map_err(|error| format!("{error}; check that the mirror is running"))
    }

    /// Returns a time before which every message on this side is also on the other.
    async fn checkpoint(&self, end: &End) -> Result<SystemTime, String> {
        let time = self.unless_dry(end.side.clock(&end.topic)).await?.unwrap_or_else(SystemTime::now);
        self.wait_for_mirror(end).await.map(|()| time)
    }

    /// Returns a time before which every message of `next` has been processed by the subscribers of `active`, except the
    /// scheduled ones that `record` then names.
    async fn wait_for_subscribers(&self, active: &End, next: &End, record: &mut Record) -> Result<SystemTime, String> {
        self.wait_for_mirror(active).await?;
        let time = self.checkpoint(next).await?;
        let description = format!("wait for the subscribers at the {} to process the backlog", active.side.role);
        let waiting = async {
            let now = active.side.barrier(&active.topic).await?;
            let done = CancellationToken::new();
            if export_config(&active.subscription).is_none() {
                done.cancel();
            }
            let draining = async {
                let _done = done.clone().drop_guard();
                if !active.can_pass_scheduled_to(next) {
                    return active.side.wait_past(&active.name, now, self.timeout()).await.map(|()| None);
                }
                active.wait_past_due(now, self.timeout()).await?;
                let is_drained = active.side.watermark(&active.name).await? > Some(now);
                Ok((!is_drained).then_some(now))
            };
            let (drained, marked) = tokio::join!(draining, self.take_marks(active, next, &done));
            let scheduled_until = drained?;
            marked.map(|()| scheduled_until)
        };
        let waited = self.step(&description, waiting).await;
        record.scheduled_until =
            match waited.map_err(|error| format!("{error}; keep the subscribers running, or use --backlog"))? {
                Some(until) => until,
                // A dry run shows the copy if the real run would make one.
                None => (active.scheduled().await? > 0).then_some(time),
            };
        Ok(time)
    }

    /// Makes `end` the active subscription.
    async fn switch(&self, previous: &End, end: &End, record: &mut Record) -> Result<(), String> {
        // The copies are newer than the time of the seek, which then drops those that came through the mirror.
        if let Some(until) = record.scheduled_until.filter(|_| record.time.is_some()) {
            self.step(&format!("copy the scheduled messages into {}", end.name), self.copy_staged(previous, end, until)).await?;
            let copied = Record { scheduled_until: None, ..record.clone() };
            self.unless_dry(copied.save(&self.destination.side, &self.destination.name)).await?;
            *record = copied;
        }
        // An export stops before the seek, so that it closes no further file. Push stops after it, which keeps the pause short.
        if record.time.is_some() && record.export.is_some() {
            self.stop_delivery(previous).await?;
            let time = self.last_exported(previous).await?.max(record.time);
            self.enter(record, record.stage, time).await?;
        }
        match record.time {
            Some(time) => self.discard(end, time, record).await?,
            None => _ = self.step("resume mirroring and delete temporary resources", self.release_backlog()).await?,
        }
        self.stop_delivery(previous).await?;
        self.start_delivery(end, record).await
    }
}
