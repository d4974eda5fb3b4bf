//! Counts what the connector allocates for a request against that request's reservation.

use std::sync::Arc;

use super::ConnectorError;
use crate::budget::Reservation;

/// Adds `bytes` to a reservation. Background work has none, because it holds a permit for its whole batch.
pub(super) fn reserve(reservation: Option<&Arc<Reservation>>, owner: &str, bytes: usize) -> Result<(), ConnectorError> {
    let Some(reservation) = reservation else { return Ok(()) };
    reservation.grow(bytes, || Some(owner.to_owned())).map_err(|error| ConnectorError::Unavailable(error.to_string()))
}
