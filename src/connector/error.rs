//! Why a use case failed. `Display` is the public text: it names the field, the value and the range, and leaks nothing of
//! the store. What only the operator may know is in its `internal` text.

use std::fmt;

use crate::{
    broker::EngineError,
    model::{
        MessageError, Name, NameError,
        export::{Export, Fault, FaultKind},
        limits::MAX_SCHEMA_REVISIONS,
        names::Collection,
    },
};

/// Why one ack id of an exactly-once subscription was not carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckFailure {
    /// The lease is over or the id was never valid; a repeat can't succeed.
    Permanent,
    /// The broker could not tell; a repeat may succeed.
    Transient,
}

impl AckFailure {
    /// The value that clients look for in the error's metadata; they match on the prefixes `PERMANENT_FAILURE_` and
    /// `TRANSIENT_FAILURE_`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Permanent => "PERMANENT_FAILURE_INVALID_ACK_ID",
            Self::Transient => "TRANSIENT_FAILURE_INVALID_ACK_ID",
        }
    }
}

/// How data fails its schema.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaViolation {
    /// What clients look for in the error's details, for example `INVALID_JSON_AVRO_MESSAGE`.
    pub reason: &'static str,
    /// Which revision was tried last and what is wrong.
    pub revision_info: String,
}

/// A bucket or table that a subscription cannot be exported to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(unnameable_types, reason = "callers only display it")]
pub struct UnusableDestination {
    /// `bigquery` or `cloud_storage`.
    pub(crate) export_type: &'static str,
    pub(crate) name: String,
    pub(crate) kind: FaultKind,
    /// May name hosts and paths.
    pub(crate) reason: String,
}

impl UnusableDestination {
    pub(super) fn new(export: &Export, fault: Fault) -> Self {
        let (export_type, name) = export.destination().unwrap_or_default();
        Self { export_type, name: name.to_owned(), kind: fault.kind, reason: fault.reason }
    }
}

/// Does not reveal where a destination is, or whether it is mapped for another project.
impl fmt::Display for UnusableDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { export_type, name, kind, reason } = self;
        let invalid = |why: &str| ConnectorError::argument(&format!("{export_type}_config"), why);

        let problem = match kind {
            FaultKind::Unmapped => {
                return write!(f, "{}", invalid(&format!("the server's EXPORTS_FILE does not map {name} for this project")));
            }
            FaultKind::SchemaMismatch => return write!(f, "{}", invalid(reason)),
            FaultKind::NotDurable => return write!(f, "Cannot export to {name}: {reason}."),
            FaultKind::NotFound => "it does not exist",
            FaultKind::PermissionDenied => "permission was denied, or it does not exist",
            FaultKind::Unavailable => "it is unavailable",
        };
        write!(f, "Cannot export to {name}: {problem}. The server's log has the details.")
    }
}

/// Why a use case failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectorError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Message(#[from] MessageError),
    /// A field holds something that is not legal. Holds the field's name, perhaps followed by what is wrong with it.
    #[error("You have passed an invalid argument to the service (argument={0}).")]
    Argument(String),
    #[error("The value for {field} is too small. You passed {passed} in the request, but the minimum value is {minimum}.")]
    TooSmall { field: &'static str, passed: String, minimum: String },
    #[error("The value for {field} is too large. You passed {passed} in the request, but the maximum value is {maximum}.")]
    TooLarge { field: &'static str, passed: String, maximum: String },
    #[error(
        "The value for {field} is out of bounds. You passed {passed} in the request, but the value must be between {low} and {high}."
    )]
    OutOfBounds { field: &'static str, passed: String, low: String, high: String },
    /// A request larger than the front end takes.
    #[error("Request payload size exceeds the limit: {0} bytes.")]
    PayloadTooLarge(usize),
    /// A legal field this server does not honour.
    #[error("The field {0} is not supported by this server.")]
    Unsupported(&'static str),
    #[error("The update_mask in the Update{0}Request must be set, and must contain a non-empty paths list.")]
    EmptyMask(&'static str),
    #[error(
        "Invalid update_mask provided in the Update{resource}Request: '{path}' is not a known {resource} field. Note that field paths must be of the form 'push_config' rather than 'pushConfig'."
    )]
    UnknownPath { resource: &'static str, path: String },
    #[error("Invalid update_mask provided in the Update{resource}Request: the '{path}' field in the {resource} is not mutable.")]
    ImmutablePath { resource: &'static str, path: String },
    /// Holds the resource's short id.
    #[error("Resource not found (resource={0}).")]
    NotFound(String),
    /// Holds the resource's short id.
    #[error("Resource already exists in the project (resource={0}).")]
    Exists(String),
    #[error("The subscription is detached from its topic and can't be used for this operation (resource={0}).")]
    Detached(String),
    /// Pulling from a push subscription.
    #[error("This method is not supported for this subscription type.")]
    NotPullable,
    #[error("The operation could not be completed because the requested source subscription's backlog is too old.")]
    BacklogTooOld,
    #[error(
        "The subscription's topic {subscription} is different from that of the snapshot {snapshot}; they must match in order for Seek to work. Note that a topic that was deleted and created again under the same name is a different topic."
    )]
    SnapshotOfOtherTopic { subscription: String, snapshot: String },
    #[error(
        "The snapshot holds messages that were restored or redriven for another subscription after {0} was created. This broker can add at most 10 MB of them to its backlog, and not in order. Seek a new subscription to the snapshot instead."
    )]
    SnapshotNeedsNewSubscription(String),
    #[error(
        "The seek changed nothing, because there is no space to forward the dead letters that are waiting in {name} (count={count}). The broker is full, or a project that receives them has reached its limit for stored bytes. Free space by consuming or purging other subscriptions, or add capacity. To seek without forwarding them, first run: landline subscriptions update {name} --clear-dead-letter-policy"
    )]
    DeadLettersNeedSpace { name: String, count: u64 },
    #[error("No target was specified in the SeekRequest. Must specify either a time or a snapshot")]
    NoSeekTarget,
    #[error("You have not specified an ack ID in the request.")]
    NoAckIds,
    /// Holds the ack id as it was given.
    #[error("You have passed an invalid ack ID to the service (ack_id={0}).")]
    AckId(String),
    /// Holds the ack id as it was given: a genuine one of another subscription, or of an earlier one of the same name.
    #[error("The subscription does not belong to the given ack ID (ack_id={0}).")]
    ForeignAckId(String),
    #[error("Invalid ack deadline given (ack_deadline={passed}). The ack deadline must be between {low} and 600 seconds.")]
    AckDeadline { passed: i32, low: u32 },
    /// An extension that only a setting forbids.
    #[error(
        "{} To allow shorter extensions, lower the server's setting MIN_ACK_EXTENSION_SECONDS.",
        Self::AckDeadline { passed: *.passed, low: *.low }
    )]
    ShortExtension { passed: i32, low: u32 },
    /// Some ids of an exactly-once subscription failed; the others of the same request were carried out.
    #[error(
        "Some acknowledgement ids in the request were invalid. This could be because the acknowledgement ids have expired or the acknowledgement ids were malformed."
    )]
    AckIds(Vec<(String, AckFailure)>),
    /// An access policy's etag is no longer the current one.
    #[error("There were concurrent policy changes. Please retry the whole read-modify-write with exponential backoff.")]
    PolicyChanged,
    /// A message transform failed on a message that was to be published. Holds the public text.
    #[error("Invalid data in message: {0}.")]
    Transform(String),
    /// Something is illegal in the request. Holds the public text.
    #[error("{0}")]
    Text(String),
    /// An encryption key is not available. Holds the public text.
    #[error("{0}")]
    Key(String),
    #[error("Invalid schema encoding provided.")]
    SchemaEncoding,
    /// A schema's definition is not legal, or may not follow the one before it. Holds the public text.
    #[error("{0}")]
    Schema(String),
    /// Data does not follow its schema.
    #[error("Invalid data in message: Message failed schema validation.")]
    SchemaViolation(Box<SchemaViolation>),
    /// Publishing to a topic whose schema was deleted.
    #[error("Schema associated with topic deleted.")]
    SchemaDeleted,
    #[error("The schema already has {MAX_SCHEMA_REVISIONS} revisions, which is the maximum. Please delete one first.")]
    TooManyRevisions,
    #[error("Cannot delete last revision. Please use DeleteSchema.")]
    LastRevision,
    #[error("The schema revision is incompatible with revision {revision_id}: {difference}.")]
    IncompatibleRevision { revision_id: String, difference: String },
    #[error("The JavaScript function cannot be compiled ({field}: {reason}).")]
    UnusableFunction { field: String, reason: String },
    /// A subscription names an export destination that cannot be used.
    #[error("{0}")]
    Destination(Box<UnusableDestination>),
    /// Concurrent changes of the same resource kept winning.
    #[error("The resource was changed at the same time by another request. Please try again.")]
    Contended,
    /// The server ends a stream: its time is over, or the server stops.
    #[error("The service was unable to fulfill your request. Please try again.")]
    Closing,
    /// The broker can't be reached. Holds the internal text.
    #[error("The service is currently unavailable. Please try again.")]
    Unavailable(String),
    /// The broker has no room. Holds the internal text.
    #[error("The service has no storage capacity for more messages. Please try again later.")]
    Full(String),
    /// The broker has no room for each subscription's copy of a publish. Holds the internal text.
    #[error("The service has no storage capacity for more messages. Please try again later.")]
    FanOut(String),
    /// One failure of a new broker's server would lose the messages. Holds the cause and its remedy.
    #[error("The service accepts no messages until its operator fixes the broker: {0}.")]
    NotDurable(String),
    /// A fault of the server or its data. Holds the internal text.
    #[error("An internal error occurred.")]
    Internal(String),
}

impl ConnectorError {
    /// The resource of this name does not exist.
    pub(crate) fn not_found<K: Collection>(name: &Name<K>) -> Self {
        Self::NotFound(name.id().to_owned())
    }

    /// There is already a resource of this name.
    pub(crate) fn exists<K: Collection>(name: &Name<K>) -> Self {
        Self::Exists(name.id().to_owned())
    }

    /// `field` holds something illegal; `why` says what.
    pub(crate) fn argument(field: &str, why: impl fmt::Display) -> Self {
        Self::Argument(format!("{field}: {why}"))
    }

    /// The public text, with the details that the API returns separately. They can quote a message.
    pub(crate) fn with_details(&self) -> String {
        match self {
            Self::SchemaViolation(violation) => format!("{self} {}", violation.revision_info),
            _ => self.to_string(),
        }
    }

    /// What happened inside, for the log only.
    pub fn internal(&self) -> Option<&str> {
        match self {
            Self::Unavailable(text) | Self::Full(text) | Self::FanOut(text) | Self::Internal(text) => Some(text),
            _ => None,
        }
    }
}

/// The conflicts that a use case expects, it handles itself; one that comes through means that others kept winning.
impl From<EngineError> for ConnectorError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Unavailable(text) => Self::Unavailable(text),
            EngineError::Full(text) => Self::Full(text),
            EngineError::FanOut(text) => Self::FanOut(text),
            EngineError::NotDurable(text) => Self::NotDurable(text),
            EngineError::Corrupt(text) => Self::Internal(text),
            EngineError::UnsupportedVersion(_) => Self::Internal(error.to_string()),
            EngineError::Gone | EngineError::Conflict(_) | EngineError::Stale => Self::Contended,
        }
    }
}
