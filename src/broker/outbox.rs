//! Messages that applications write directly into a broker's store. The connector validates them like any other publish.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Append, Appended, BrokerError};
use crate::model::EncodedMessage;

/// A message that has not been validated yet.
#[derive(Debug, Clone)]
pub struct OutboxRow {
    pub id: u64,
    pub topic: String,
    /// The message, or the reason why the row is not one.
    pub message: Result<EncodedMessage, String>,
}

/// The result of validating some rows of one topic.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// The id of each row, with the reason if it was rejected.
    pub rows: Vec<(u64, Option<String>)>,
    /// The messages to publish, if any remain.
    pub append: Option<Append>,
}

#[async_trait]
pub trait Outbox: Send + Sync {
    /// Resolves when there may be rows.
    async fn filled(&self);

    /// Returns the oldest rows, in order, except those of the `skipped` topics.
    async fn rows(&self, skipped: &[String]) -> Result<Vec<OutboxRow>, BrokerError>;

    /// Removes the rows and appends their messages, atomically.
    ///
    /// # Errors
    /// [`BrokerError::Conflict`] if another node has removed any of the rows, and the errors of an append.
    async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Appended>, BrokerError>;
}
