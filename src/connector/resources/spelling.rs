//! Rejects a misspelled or misplaced label when a request adds it. A restore and an undo do not come here.

use crate::{
    connector::ConnectorError,
    model::{labels::Holder, resource::Labels},
    rules::misspelled_labels,
};

pub(super) fn check_update(holder: Holder, before: &Labels, after: &Labels) -> Result<(), ConnectorError> {
    misspelled_labels::check_added(holder, before, after).map_err(|why| ConnectorError::argument("Invalid labels", why))
}

/// Applications create their resources at every start and expect `ALREADY_EXISTS`, so the labels of an existing resource pass.
pub(super) async fn check_creation(
    holder: Holder,
    labels: &Labels,
    existing: impl Future<Output = Result<Labels, ConnectorError>>,
) -> Result<(), ConnectorError> {
    let Err(rejection) = check_update(holder, &Labels::new(), labels) else { return Ok(()) };

    match Box::pin(existing).await {
        Ok(existing) => check_update(holder, &existing, labels),
        Err(ConnectorError::NotFound(_)) => Err(rejection),
        Err(error) => Err(error),
    }
}
