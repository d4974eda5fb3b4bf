//! The errors of `mirror` and `cutover`. A field that names a resource also names its side, as [`Side::locate`] does, unless the
//! message gives the side itself.
//!
//! [`Side::locate`]: super::side::Side::locate

use std::{io, path::PathBuf};

use tonic::Status;

use super::{grpc::text, names::Unmapped, side::Role, watermark::Unacknowledged};
use crate::{
    api::proto::rpc::Code,
    model::{
        labels::{DELIVER_AT_LABEL, DESTINATION_LABEL},
        migration::AUDIT_HEADER,
    },
    tools::{client::TargetError, resource_file::Failure},
};

const USE_CONSUME: &str = "add --consume to read the subscription itself";
const CUT_OVER_AGAIN: &str = "With the mirror running, move each back with `cutover --reverse`, then run `cutover --backlog`";

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    // Options and local files.
    #[error("each --subscription requires one --topic; there are {subscriptions} and {topics}")]
    UnpairedOptions { subscriptions: usize, topics: usize },
    #[error("there is nothing to copy: --project, --subscription and --topic, or --routes, must be given")]
    NoRoutes,
    #[error("{name:?} is not a valid name; expected projects/PROJECT/{collection}/ID")]
    InvalidName { name: String, collection: &'static str },
    #[error("must be PROJECT/ID or projects/PROJECT/subscriptions/ID")]
    InvalidSubscriptionArgument,
    #[error("{0} is listed twice: a subscription can be mirrored to only one topic")]
    DuplicateRoute(String),
    #[error("{}: {cause}", .path.display())]
    RoutesFile { path: PathBuf, cause: String },
    #[error("--park-file {}: {source}", .path.display())]
    ParkFile { path: PathBuf, source: io::Error },
    #[error("--metrics-address {address}: {source}")]
    MetricsAddress { address: String, source: io::Error },
    #[error(transparent)]
    Target(#[from] TargetError),

    // Calls to an endpoint.
    #[error("{}", .failure.about(.subject))]
    Call { subject: String, failure: Failure },
    #[error("{subject}: {}", text(.status))]
    Grpc { subject: String, status: Status },
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("{0}: this endpoint runs too old a release of Landline; upgrade it, and repeat this command")]
    UnsupportedRelease(String),
    #[error("{AUDIT_HEADER}: {0}")]
    InvalidAuditPage(serde_json::Error),
    #[error("{0} has no valid expireTime")]
    InvalidSnapshot(String),
    #[error("cannot create a snapshot of {0}")]
    NoSnapshot(String),
    #[error("no progress for {seconds} s: {backlog}")]
    NoProgress { seconds: u64, backlog: Unacknowledged },
    #[error(transparent)]
    Schema(#[from] Unmapped),

    // Mirroring.
    #[error("{0} would be mirrored into itself: --from and --to are the same endpoint")]
    MirrorsIntoItself(String),
    #[error("{0} does not exist; run `landline import` and `landline apply` first")]
    NotImported(String),
    #[error("project {0:?} has no topics at the source")]
    NoTopics(String),
    #[error(
        "the mirror runs the other way; swap --from and --to, or use `cutover --reverse` to move a subscription back \
         ({subscription} records {endpoint} as the {role})"
    )]
    SwappedSides { subscription: String, endpoint: String, role: String },
    #[error(
        "{0} shows that the source is the destination of another migration, whose messages would not be mirrored on; finish \
         that one first"
    )]
    ChainedMigration(String),
    #[error("{subscription} is not a mirror subscription of {topic}; delete it or use another --prefix")]
    NotMirrorSubscription { subscription: String, topic: String },
    #[error(
        "{0} is mirrored to another destination; use another --prefix, or remove its label {DESTINATION_LABEL} if only the \
         address has changed"
    )]
    OtherDestination(String),
    #[error("{route} is stalled for {seconds} s: {symptom}")]
    Stalled { route: String, seconds: u64, symptom: &'static str },
    #[error(transparent)]
    RouteTask(#[from] tokio::task::JoinError),

    // `mirror --wait` and `mirror --finish`.
    #[error("interrupted before the mirror had caught up")]
    NotCaughtUp,
    #[error(
        "{0} does not exist, so its topic is not being mirrored: the migration is finished, the mirror has not started since \
         the topic was created, or it runs with another --prefix or without --both-ways"
    )]
    NotMirrored(String),
    #[error(
        "nothing to finish: there is no cutover record and no subscription named {prefix}TOPIC, so the migration is already \
         finished or was never started"
    )]
    NothingToFinish { prefix: String },
    #[error("{0} is a mirror subscription with another prefix; pass that as --prefix")]
    OtherPrefix(String),
    #[error("cut these subscriptions over first, or delete them on one side: {}", .0.join(", "))]
    NotCutOver(Vec<String>),
    #[error(
        "the mirror subscription was deleted after the cutover of {}, so some messages can be only at the source. \
         {CUT_OVER_AGAIN}. For a subscription without subscribers, run only the second command",
        .0.join(", ")
    )]
    Gap(Vec<String>),
    /// Each subscription with its number of messages.
    #[error("messages were redriven at the source after the cutover of {}. {CUT_OVER_AGAIN}", with_counts(.0))]
    Redriven(Vec<(String, u64)>),
    #[error("cannot watch {0} for publishers: no stream is open")]
    CannotWatch(String),
    #[error(
        "something still publishes to {topic}, and without the mirror its messages would not reach the subscribers at the \
         {subscribers}. Start the mirror again, move that publisher, stop the mirror and repeat this command"
    )]
    StillPublishing { topic: String, subscribers: Role },

    // The checks of a cutover.
    #[error("--from and --to are the same endpoint")]
    SameEndpoint,
    #[error("{0} is detached, or its topic was deleted")]
    Detached(String),
    #[error("{0} has a different topic or filter at the destination")]
    DifferentCounterpart(String),
    #[error("{0} does not exist; start `landline mirror --project` first, or pass its --prefix")]
    NoMirror(String),
    #[error(
        "{0} does not exist, so messages published there do not reach the source; run the mirror with --both-ways before any \
         publisher moves, or pass --one-way if none has"
    )]
    NoReverseMirror(String),
    #[error("`landline mirror --finish` has started to delete the cutover records; run it again")]
    Finishing,
    #[error("the cutover record {record} has an invalid {label} label")]
    InvalidRecord { record: String, label: &'static str },
    #[error("{0} has more settings that this release does not know than a cutover can preserve; use a newer release")]
    TooManyUnknownFields(String),
    #[error("a reversal is unfinished; complete it with --reverse")]
    ReversalUnfinished,
    #[error("this cutover was started with --push-endpoint: pass it again, or cancel with --reverse")]
    PushEndpointOmitted,
    #[error(
        "--consume has removed messages from the source: complete the cutover, then use --reverse without --backlog, which \
         waits until they are processed"
    )]
    BacklogConsumed,
    #[error("--backlog requires Landline at the destination")]
    BacklogNeedsLandline,
    #[error("another cutover has paused mirroring into {0}")]
    PausedByAnother(String),
    #[error("with --consume, the transforms of {0} would run twice; stop its subscribers and disable them")]
    TransformsWouldRunTwice(String),
    #[error("{0} is paused or delays messages; omit --consume, because such a backlog needs no snapshot")]
    ConsumeNotNeeded(String),
    #[error("the backlog of {0} is too old for a snapshot; {USE_CONSUME}")]
    BacklogTooOld(String),
    #[error("the source did not restore a snapshot into another subscription; {USE_CONSUME}")]
    SnapshotIgnored,
    #[error("{0} is paused, so its subscribers cannot process the backlog; resume it, or add --backlog")]
    SubscriptionPaused(String),
    #[error("{0} is ordered and has scheduled messages; add --backlog, which keeps their order")]
    OrderedAndScheduled(String),
    #[error(
        "{subscription} has {count} scheduled messages, which the {next} would deliver early. It needs the label \
         {DELIVER_AT_LABEL}={attribute} and a release of Landline that supports it. Otherwise wait until they are due, or \
         remove the label to deliver them now"
    )]
    EarlyDelivery { subscription: String, count: u64, next: Role, attribute: String },

    // A cutover in progress.
    #[error("interrupted")]
    Interrupted,
    #[error(
        "{0} has mirrored messages with publish times in the future, which would overtake the backlog; correct the clocks of \
         its broker, or if one was set back, wait until those times have passed"
    )]
    FuturePublishTimes(String),
    #[error("cannot read the backlog of {0}; upgrade Landline there")]
    UnreadableBacklog(String),
    #[error("a message of the backlog was rejected; fix the cause above, or use --park-file")]
    BacklogRejected,
    #[error("push cannot start at the destination without --push-endpoint")]
    NoPushEndpoint,
    #[error("{cause}\n{aftermath}")]
    CutoverFailed { cause: Box<Self>, aftermath: Aftermath },

    #[error("{cause}; {advice}")]
    Advised { cause: Box<Self>, advice: &'static str },
}

/// The state in which a failure leaves a cutover.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Aftermath {
    #[error("neither subscription was changed")]
    Unchanged,
    #[error("the cutover is unfinished, and mirroring may be paused: run it again, or cancel it with --reverse")]
    CutoverUnfinished,
    #[error("the reversal is unfinished: run it again")]
    ReversalUnfinished,
    /// Delivery could not be started again.
    #[error("neither side is delivering: {cause}\n{unfinished}")]
    NotDelivering { cause: Box<Error>, unfinished: Box<Self> },
}

impl Error {
    pub(super) fn grpc(subject: &str, status: Status) -> Self {
        Self::Grpc { subject: subject.to_owned(), status }
    }

    pub(super) fn with_advice(self, advice: &'static str) -> Self {
        Self::Advised { cause: Box::new(self), advice }
    }
}

/// Turns an administrative call that failed with this code into `None`.
pub(super) fn tolerate<T>(code: Code, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Call { failure, .. }) if failure.has_code(code) => Ok(None),
        result => result.map(Some),
    }
}

fn with_counts(subscriptions: &[(String, u64)]) -> String {
    let entries: Vec<_> = subscriptions.iter().map(|(name, count)| format!("{name} ({count})")).collect();
    entries.join(", ")
}
