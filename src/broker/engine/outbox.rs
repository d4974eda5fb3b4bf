//! Messages that applications write directly into a broker's store. The connector validates them like any other publish.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;

use crate::{
    broker::{Append, Appended, EngineError},
    model::EncodedMessage,
};

/// Identifies a row. An application can restart the IDs, so an ID alone does not.
#[derive(Debug, Clone, Copy)]
pub struct RowKey {
    pub id: u64,
    pub stamp: u64,
}

/// The topics whose rows are read.
#[derive(Debug, Clone, Copy)]
pub enum Topics<'a> {
    Only(&'a str),
    Except(&'a [String]),
}

/// A message that has not been validated yet.
#[derive(Debug, Clone)]
pub struct OutboxRow {
    pub key: RowKey,
    /// Empty if the name is not valid text.
    pub topic: String,
    /// The message, or the reason why the row is not one.
    pub message: Result<EncodedMessage, String>,
}

/// The result of validating some rows of one topic.
pub struct Transfer {
    /// Each row, with the reason if it was rejected.
    pub rows: Vec<(RowKey, Option<String>)>,
    /// The messages to publish, if any remain.
    pub append: Option<Append>,
}

#[async_trait]
pub trait Outbox: Send + Sync {
    /// How often an idle node looks for rows.
    fn poll_interval(&self) -> Duration;

    /// Returns the oldest rows of some topics, in order, or `None` while an application has locked the outbox.
    async fn rows(&self, topics: Topics<'_>) -> Result<Option<Vec<OutboxRow>>, EngineError>;

    /// Removes the rows and appends their messages, atomically.
    ///
    /// # Errors
    /// [`EngineError::Conflict`] if another node has removed or is removing any of the rows, and the errors of an append.
    async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Appended>, EngineError>;
}
