//! The released form of the connector's error.

use std::fmt;

use crate::{
    broker::{BrokerError, EngineError},
    connector::{AckFailure, ConnectorError, SchemaViolation},
    model::{MessageError, Name, NameError, names::Collection},
    rules::lease::DeadlineError,
};

/// Why a use case failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    Name(NameError),
    Message(MessageError),
    /// A field holds something that is not legal. Holds the field's name, perhaps followed by what is wrong with it.
    Argument(String),
    TooSmall {
        field: &'static str,
        passed: String,
        minimum: String,
    },
    TooLarge {
        field: &'static str,
        passed: String,
        maximum: String,
    },
    OutOfBounds {
        field: &'static str,
        passed: String,
        low: String,
        high: String,
    },
    /// A request larger than the front end takes.
    PayloadTooLarge(usize),
    /// A legal field this server does not honour.
    Unsupported(&'static str),
    EmptyMask(&'static str),
    UnknownPath {
        resource: &'static str,
        path: String,
    },
    ImmutablePath {
        resource: &'static str,
        path: String,
    },
    /// Holds the resource's short id.
    NotFound(String),
    /// Holds the resource's short id.
    Exists(String),
    Detached(String),
    /// Pulling from a push subscription.
    NotPullable,
    BacklogTooOld,
    SnapshotOfOtherTopic {
        subscription: String,
        snapshot: String,
    },
    NoSeekTarget,
    NoAckIds,
    /// Holds the ack id as it was given.
    AckId(String),
    /// Holds the ack id as it was given: a genuine one of another subscription, or of an earlier one of the same name.
    ForeignAckId(String),
    AckDeadline {
        passed: i32,
        low: u32,
    },
    /// Some ids of an exactly-once subscription failed; the others of the same request were carried out.
    AckIds(Vec<(String, AckFailure)>),
    /// An access policy's etag is no longer the current one.
    PolicyChanged,
    /// A message transform failed on a message that was to be published. Holds the public text.
    Transform(String),
    /// Something is illegal in the request. Holds the public text.
    Text(String),
    SchemaEncoding,
    /// A schema's definition is not legal, or may not follow the one before it. Holds the public text.
    Schema(String),
    /// Data does not follow its schema.
    SchemaViolation(Box<SchemaViolation>),
    /// Publishing to a topic whose schema was deleted.
    SchemaDeleted,
    TooManyRevisions,
    LastRevision,
    /// Concurrent changes of the same resource kept winning.
    Contended,
    /// The server ends a stream: its time is over, or the server stops.
    Closing,
    /// The broker can't be reached. Holds the internal text.
    Unavailable(String),
    /// The broker has no room. Holds the internal text.
    Full(String),
    /// A fault of the server or its data. Holds the internal text.
    Internal(String),
}

/// Defines both conversions from one list of the variants that the two types share. The others are reduced to their text.
macro_rules! conversions {
    ($($variant:ident $(($value:ident))? $({ $($field:ident),+ })?,)+) => {
        impl From<ConnectorError> for Error {
            fn from(error: ConnectorError) -> Self {
                match error {
                    $(ConnectorError::$variant $(($value))? $({ $($field),+ })? => {
                        Self::$variant $(($value))? $({ $($field),+ })?
                    })+
                    ConnectorError::IncompatibleRevision { .. } => Self::Schema(error.to_string()),
                    ConnectorError::UnusableFunction { .. } => Self::Text(error.to_string()),
                    ConnectorError::DeadLettersNeedSpace { .. } => Self::Full(error.to_string()),
                    ConnectorError::ShortExtension { passed, low } => Self::AckDeadline { passed, low },
                    ConnectorError::OlderNode { .. } | ConnectorError::SnapshotNeedsNewSubscription(_) => Self::Text(error.to_string()),
                }
            }
        }

        impl Error {
            /// This is not a `From`, so that the server cannot apply `?` to a released method.
            pub(in crate::released) fn into_private(self) -> ConnectorError {
                match self {
                    $(Self::$variant $(($value))? $({ $($field),+ })? => {
                        ConnectorError::$variant $(($value))? $({ $($field),+ })?
                    })+
                }
            }
        }
    };
}

conversions! {
    Name(value),
    Message(value),
    Argument(value),
    TooSmall { field, passed, minimum },
    TooLarge { field, passed, maximum },
    OutOfBounds { field, passed, low, high },
    PayloadTooLarge(value),
    Unsupported(value),
    EmptyMask(value),
    UnknownPath { resource, path },
    ImmutablePath { resource, path },
    NotFound(value),
    Exists(value),
    Detached(value),
    NotPullable,
    BacklogTooOld,
    SnapshotOfOtherTopic { subscription, snapshot },
    NoSeekTarget,
    NoAckIds,
    AckId(value),
    ForeignAckId(value),
    AckDeadline { passed, low },
    AckIds(value),
    PolicyChanged,
    Transform(value),
    Text(value),
    SchemaEncoding,
    Schema(value),
    SchemaViolation(value),
    SchemaDeleted,
    TooManyRevisions,
    LastRevision,
    Contended,
    Closing,
    Unavailable(value),
    Full(value),
    Internal(value),
}

impl Error {
    /// The resource of this name does not exist.
    pub fn not_found<K: Collection>(name: &Name<K>) -> Self {
        ConnectorError::not_found(name).into()
    }

    /// There is already a resource of this name.
    pub fn exists<K: Collection>(name: &Name<K>) -> Self {
        ConnectorError::exists(name).into()
    }

    /// `field` holds something illegal; `why` says what.
    pub fn argument(field: &str, why: impl fmt::Display) -> Self {
        ConnectorError::argument(field, why).into()
    }

    /// What happened inside, for the log only.
    pub fn internal(&self) -> Option<&str> {
        match self {
            Self::Unavailable(text) | Self::Full(text) | Self::Internal(text) => Some(text),
            _ => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.clone().into_private(), f)
    }
}

impl std::error::Error for Error {}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        Self::Name(error)
    }
}

impl From<MessageError> for Error {
    fn from(error: MessageError) -> Self {
        Self::Message(error)
    }
}

impl From<DeadlineError> for Error {
    fn from(error: DeadlineError) -> Self {
        ConnectorError::from(error).into()
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        ConnectorError::from(EngineError::from(error)).into()
    }
}
