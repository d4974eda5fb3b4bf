//! One pair, from start to drain.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, UNIX_EPOCH},
};

use tokio::{
    sync::mpsc,
    task::{JoinHandle, JoinSet},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    copy::{Verdict, copy, copy_backlog, encode, fit},
    echoes::Echoes,
    endpoints::Links,
    error::Result,
    lanes::{Batch, Fate, Lanes, Taken},
    names::Names,
    park::ParkFile,
    preflight::{self, Findings},
    progress::Progress,
    publish::Destination,
    relabelling::{Relabelling, revision_of},
    source::{SHUTDOWN_STEP, Settle, Source},
};
use crate::{
    api::proto::pubsub::{ReceivedMessage, publisher_client::PublisherClient},
    model::EncodedMessage,
    tools::client::Connection,
    util::task,
};

/// Messages a Publish request, as the API bounds them.
const BATCH_MESSAGES: usize = 1000;
/// Bytes a Publish request: well below the API's 10 MB, and enough to be fast.
const BATCH_BYTES: usize = 2 << 20;
/// Answers of streams that wait to be looked at.
const INCOMING: usize = 16;
/// Pause before refused messages are given back, so that they don't turn in a tight circle.
const HOLD_BACK: Duration = Duration::from_secs(2);

/// The settings of a route. The options of `landline mirror` describe them.
pub(super) struct Config {
    pub streams: u64,
    pub publishers: u64,
    pub outstanding: u64,
    pub outstanding_bytes: u64,
    pub ack_deadline_seconds: u64,
    pub drain_seconds: u64,
    /// How many IDs of copied messages are kept, to recognize redeliveries.
    pub remembered: usize,
    pub run_transforms: bool,
    /// The routes belong to `--project`, whose two directions run in one process.
    pub is_project: bool,
    /// Each project's ID at the source and at the destination.
    pub renames: Vec<(String, String)>,
    pub park: Option<ParkFile>,
    pub backlog: Option<Backlog>,
}

/// Makes a route copy into one subscription. Messages published after `until_ms` are acknowledged without being copied.
pub(super) struct Backlog {
    pub subscription: String,
    pub until_ms: u64,
    /// The source no longer has a message once it is copied.
    pub consumes: bool,
}

/// What a route shares with the opposite route of the same process.
#[derive(Clone)]
pub(super) struct Opposite {
    /// The copies in this route's source topic.
    pub incoming: Arc<Echoes>,
    /// The copies in its destination topic.
    pub outgoing: Arc<Echoes>,
}

impl Config {
    /// The ack deadline is short so that a cutover resumes quickly after a crash.
    pub fn for_backlog(backlog: Backlog, renames: Vec<(String, String)>, park: Option<ParkFile>) -> Self {
        Self {
            streams: 1,
            publishers: 16,
            outstanding: 10_000,
            outstanding_bytes: 100 << 20,
            ack_deadline_seconds: 15,
            drain_seconds: 20,
            remembered: usize::MAX,
            run_transforms: false,
            is_project: false,
            renames,
            park,
            backlog: Some(backlog),
        }
    }
}

/// A pair at work.
struct Running {
    options: Arc<Config>,
    findings: Findings,
    names: Arc<Names>,
    relabelling: Arc<Relabelling>,
    opposite: Option<Opposite>,
    links: Arc<Links>,
    settle: mpsc::UnboundedSender<Settle>,
    lanes: Lanes,
    publishing: JoinSet<(Batch, Vec<Fate>)>,
    /// To be given back at the next turn of the clock.
    held_back: Vec<String>,
    stop: CancellationToken,
    progress: Arc<Progress>,
}

/// Copies until `stop`.
pub(super) async fn run(
    options: Arc<Config>,
    links: Arc<Links>,
    opposite: Option<Opposite>,
    stop: CancellationToken,
    progress: Arc<Progress>,
) -> Result<()> {
    // A cutover has made its own checks.
    let findings = match &options.backlog {
        Some(backlog) => Some(Findings { tags: !backlog.consumes, keeps_revisions: true, ..Findings::default() }),
        None => preflight::check(&links, &options, &stop, &progress).await?,
    };
    let Some(findings) = findings else { return Ok(()) };
    let bounds = [options.outstanding, options.outstanding_bytes].map(|bound| bound.div_ceil(options.streams) as i64);
    let source = |connection: Connection| {
        let deadline = options.ack_deadline_seconds as i32;
        Source {
            is_landline: findings.source_is_landline,
            echoes: opposite.as_ref().map(|opposite| opposite.incoming.clone()),
            ..Source::new(connection, progress.route.subscription.clone(), deadline, (bounds[0], bounds[1]))
        }
    };
    let (out, incoming) = mpsc::channel(INCOMING);
    for _ in 0..options.streams {
        crate::util::task::spawn(source(links.streams.take()).receive(out.clone(), stop.clone(), progress.clone()));
    }
    drop(out);
    let (settle, work) = mpsc::unbounded_channel();
    // Acknowledgements don't wait behind messages on the same connection.
    let settling = crate::util::task::spawn(source(links.source.take()).settle(work, progress.clone()));
    let lanes = Lanes::remembering(options.remembered);
    let renames = options.renames.iter().cloned().map(|(old, new)| if progress.is_reverse { (new, old) } else { (old, new) });
    let names = Names::new(links.source_catalog.clone(), links.destination_catalog.clone(), &progress.route.topic, renames);
    let relabelling = Arc::new(Relabelling::new(links.source_catalog.clone(), links.destination_catalog.clone()));
    let running = Running {
        options,
        findings,
        names: Arc::new(names),
        relabelling: relabelling.clone(),
        opposite,
        links,
        settle,
        lanes,
        publishing: JoinSet::new(),
        held_back: Vec::new(),
        stop,
        progress: progress.clone(),
    };

    let done = CancellationToken::new();
    let _done_on_drop = done.clone().drop_guard();
    let watched = done.clone();
    let watched_progress = progress.clone();
    let watching = crate::util::task::spawn(async move { relabelling.watch(&watched, &watched_progress).await });

    running.copy(incoming, settling).await;

    done.cancel();
    if tokio::time::timeout(SHUTDOWN_STEP, AbortOnDropHandle::new(watching)).await.is_err() {
        progress.tell("warning: cannot check whether the last copies kept their schema revision");
    }
    Ok(())
}

impl Running {
    async fn copy(mut self, mut incoming: mpsc::Receiver<Vec<ReceivedMessage>>, settling: JoinHandle<()>) {
        let lease = Duration::from_secs(self.options.ack_deadline_seconds);
        let mut leases = tokio::time::interval(lease / 3);
        let mut hold_back = tokio::time::interval(HOLD_BACK);
        let stop = self.stop.clone();
        loop {
            self.publish();
            let (messages, bytes) = self.lanes.held();
            self.progress.waiting.store(messages as u64, Relaxed);
            // The source keeps to the bounds by itself, where it knows how.
            let room = messages < 2 * self.options.outstanding as usize && bytes < 2 * self.options.outstanding_bytes as usize;
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                _ = leases.tick() => {
                    let ids = self.lanes.tick();
                    self.send(Settle::Extend, ids);
                }
                _ = hold_back.tick() => {
                    self.give_back();
                    self.measure_lag();
                }
                Some(done) = self.publishing.join_next() => self.settled(done.ok()),
                Some(received) = incoming.recv(), if room => self.take(received),
            }
        }
        self.drain(incoming, settling).await;
    }

    fn measure_lag(&self) {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        self.progress.lag_ms.store(self.lanes.oldest_ms().map_or(0, |oldest| now_ms.saturating_sub(oldest)), Relaxed);
    }

    /// Starts requests as long as there are messages and places.
    fn publish(&mut self) {
        while self.publishing.len() < self.options.publishers as usize
            && let Some(batch) = self.lanes.next(BATCH_MESSAGES, BATCH_BYTES)
        {
            let destination = Destination {
                client: PublisherClient::new(self.links.destination.take()),
                config: self.options.clone(),
                names: self.names.clone(),
                names_originals: self.findings.names_originals,
                echoes: self.opposite.as_ref().map(|opposite| opposite.outgoing.clone()),
                relabelling: self.relabelling.clone(),
            };
            let (stop, progress) = (self.stop.clone(), self.progress.clone());
            self.publishing.spawn(task::boxed(async move { destination.publish(batch, stop, &progress).await }));
        }
    }

    fn take(&mut self, received: Vec<ReceivedMessage>) {
        let mut acks = Vec::new();
        for ReceivedMessage { ack_id, message, .. } in received {
            let sealed = EncodedMessage::sealed(&message);
            let is_echo = || {
                if !self.findings.copies_marked {
                    self.progress.tell(
                        "skipping messages with the attribute landline-mirror, including any that an application republished; \
                         --project tells those from copies",
                    );
                }
                !self.findings.copies_marked
                    || self.opposite.as_ref().zip(sealed).is_some_and(|(opposite, (id, _))| opposite.incoming.contains(id))
            };
            let verdict = match &self.options.backlog {
                Some(backlog) => copy_backlog(&message, backlog.until_ms),
                None => {
                    let Findings { source_topic, relabels, .. } = &self.findings;
                    copy(&message, source_topic.as_deref(), &self.progress.route.topic, *relabels, is_echo)
                }
            };
            match (verdict, sealed) {
                (Verdict::Skip, _) => {
                    self.progress.skipped.fetch_add(1, Relaxed);
                    acks.push(ack_id);
                }
                (Verdict::Copy(copy), Some((id, published_ms))) => {
                    let copy = if self.findings.may_omit_marker { fit(copy) } else { copy };
                    let wire = encode(&copy, self.findings.tags, sealed.filter(|_| self.findings.names_originals));
                    let revision = if self.findings.keeps_revisions { None } else { revision_of(&message) };
                    match self.lanes.take(id, ack_id, copy.ordering_key(), wire, revision) {
                        Taken::New => self.lanes.set_publish_time(id, published_ms),
                        Taken::Held => _ = self.progress.repeated.fetch_add(1, Relaxed),
                        Taken::Confirmed(ack_id) => {
                            self.progress.repeated.fetch_add(1, Relaxed);
                            acks.push(ack_id);
                        }
                        Taken::Back(ack_id) => self.held_back.push(ack_id),
                    }
                }
                (Verdict::Copy(_) | Verdict::Malformed, _) => {
                    self.progress.refused.fetch_add(1, Relaxed);
                    self.progress.nacked();
                    self.progress.error("a message cannot be decoded and is nacked");
                    self.held_back.push(ack_id);
                }
            }
        }
        self.send(Settle::Ack, acks);
    }

    fn settled(&mut self, done: Option<(Batch, Vec<Fate>)>) {
        let Some((batch, fates)) = done else {
            // Its messages are given back at the end, which is now.
            self.progress.tell("a request ended without a response");
            return self.stop.cancel();
        };
        let (acks, nacks) = self.lanes.settle(batch, &fates);
        self.held_back.extend(nacks);
        self.send(Settle::Ack, acks);
    }

    fn give_back(&mut self) {
        self.lanes.unblock();
        let ids = std::mem::take(&mut self.held_back);
        self.send(Settle::Nack, ids);
    }

    fn send(&self, settle: fn(Vec<String>) -> Settle, ids: Vec<String>) {
        if !ids.is_empty() {
            // It ends after this.
            let _ = self.settle.send(settle(ids));
        }
    }

    /// Waits for the requests under way, acknowledges what they brought, and gives everything else back.
    async fn drain(mut self, mut incoming: mpsc::Receiver<Vec<ReceivedMessage>>, settling: JoinHandle<()>) {
        let limit = tokio::time::Instant::now() + Duration::from_secs(self.options.drain_seconds);
        let given_up = self.lanes.give_up();
        self.held_back.extend(given_up);
        self.give_back();
        // The streams end by themselves; what they still bring goes back too.
        while let Ok(Some(received)) = tokio::time::timeout_at(limit, incoming.recv()).await {
            self.send(Settle::Nack, received.into_iter().map(|message| message.ack_id).collect());
        }
        while let Ok(Some(done)) = tokio::time::timeout_at(limit, self.publishing.join_next()).await {
            self.settled(done.ok());
            self.give_back();
        }
        self.publishing.shutdown().await;
        let rest = self.lanes.rest();
        self.send(Settle::Nack, rest);
        self.progress.waiting.store(0, Relaxed);
        drop(self.settle);
        let limit = limit.max(tokio::time::Instant::now() + SHUTDOWN_STEP);
        if tokio::time::timeout_at(limit, settling).await.is_err() {
            self.progress.tell(
                "some acks and nacks did not reach the source; those messages will be redelivered after their ack deadline",
            );
        }
    }
}
