//! Bounds the retries of an operation that loses races against changes of the same resource.

use std::time::Duration;

use super::ConnectorError;
use crate::broker::EngineError;

/// With the backoff, this outlasts a burst of changes of about two seconds.
const MAX_ATTEMPTS: u32 = 64;
/// Attempts that are made without a backoff.
const QUICK_ATTEMPTS: u32 = 4;
/// The longest backoff grows by this much with each attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(2);

/// Updates a record. `attempt` reads it, and writes it at the version that it has read. If `attempt` returns `None`, another change
/// came first, and it runs again.
///
/// # Errors
/// [`ConnectorError::Contended`] when no attempt is left.
pub(super) async fn update_record<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, ConnectorError>
where
    F: Future<Output = Result<Option<T>, ConnectorError>>,
{
    let mut retries = RetryBudget::default();
    loop {
        if let Some(result) = Box::pin(attempt()).await? {
            return Ok(result);
        }
        retries.spend().await?;
    }
}

/// The result of a write, or `None` if another change came first.
pub(super) fn unless_conflict<T>(written: Result<T, EngineError>) -> Result<Option<T>, ConnectorError> {
    match written {
        Err(EngineError::Conflict(_)) => Ok(None),
        written => Ok(Some(written?)),
    }
}

/// Whether a change of a resource was written. False if another change came first, or has deleted what this one names.
pub(super) fn was_written(outcome: Result<u64, EngineError>) -> Result<bool, ConnectorError> {
    match outcome {
        Ok(_) => Ok(true),
        Err(EngineError::Conflict(_) | EngineError::Gone) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// For a loop that [`update_record`] does not fit.
#[derive(Default)]
pub(super) struct RetryBudget {
    failed_attempts: u32,
}

impl RetryBudget {
    /// Counts a failed attempt and waits until the next may begin.
    ///
    /// # Errors
    /// [`ConnectorError::Contended`] when no attempt is left.
    pub async fn spend(&mut self) -> Result<(), ConnectorError> {
        self.failed_attempts += 1;
        if self.failed_attempts >= MAX_ATTEMPTS {
            return Err(ConnectorError::Contended);
        }
        if self.failed_attempts >= QUICK_ATTEMPTS {
            tokio::time::sleep((BACKOFF_STEP * self.failed_attempts).mul_f64(rand::random())).await;
        }
        Ok(())
    }
}
