//! Backup and restore: one archive format and one procedure for every broker.

pub(crate) mod archive;
mod catalog;
mod export;
mod item;
pub(crate) mod key_holders;
mod needed_keys;
pub(crate) mod partial;
mod relocation;
mod restore;
mod target;
pub(crate) mod undo;

use std::{fmt, io};

use serde::{Deserialize, Serialize};

pub(crate) use self::{
    export::export,
    needed_keys::NeededKeys,
    relocation::{finished_move, origin_of, relocate, sealed_by},
    restore::{Restored, rehearse, restore},
};
use crate::{broker::EngineError, connector, model::text};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("not a Landline backup archive")]
    NotAnArchive,
    #[error("the archive is truncated after {0} bytes")]
    Truncated(u64),
    #[error("the archive is corrupt: {0}")]
    Corrupt(String),
    #[error("unsupported version: the archive has format {0}, and this release reads up to {max}; upgrade Landline", max = archive::FORMAT)]
    Newer(u32),
    #[error("the backup failed: {0}")]
    Aborted(String),
    #[error("{0}")]
    Rejected(String),
    #[error("{0}; the restore is incomplete, and nodes will not start on this broker until it is run again")]
    Incomplete(Box<Error>),
    #[error(transparent)]
    Broker(#[from] EngineError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<connector::ConnectorError> for Error {
    fn from(error: connector::ConnectorError) -> Self {
        Self::Rejected(error.internal().map_or_else(|| error.to_string(), str::to_owned))
    }
}

/// What an archive contains. Stored at its end.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub started_ms: u64,
    pub topics: u64,
    pub subscriptions: u64,
    pub snapshots: u64,
    pub schemas: u64,
    /// A message counts once, however many subscriptions hold it.
    pub messages: u64,
    /// The broker's outbox had unpublished rows when the backup began or ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outbox_pending: bool,
    /// Messages that were left out because they are corrupt.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub corrupt: u64,
    /// See [`connector::data_id`]. An older archive lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_id: Option<u64>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.topics, "topic"),
            (self.subscriptions, "subscription"),
            (self.snapshots, "snapshot"),
            (self.schemas, "schema"),
            (self.messages, "message"),
        ];
        let counts = counts.map(|(number, noun)| text::count(number, noun));
        let started = prost_types::Timestamp { seconds: (self.started_ms / 1000).cast_signed(), nanos: 0 };
        write!(f, "{} as of {started}", counts.join(", "))?;
        if self.corrupt > 0 {
            write!(f, " (corrupt messages left out: {})", self.corrupt)?;
        }
        Ok(())
    }
}
