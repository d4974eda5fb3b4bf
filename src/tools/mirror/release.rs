//! Tells Landline from other services.

use tonic::{Status, metadata::MetadataMap};

use super::grpc::is_transient;
use crate::model::migration::MIRROR_HEADER;

/// Whether these are the headers of Landline's response to a mirrored publish.
pub(super) fn is_landline(headers: &MetadataMap) -> bool {
    headers.contains_key(MIRROR_HEADER)
}

/// The headers of a response or of a permanent error. Landline identifies itself in both.
pub(super) fn headers_of(probed: Result<MetadataMap, Status>) -> Result<MetadataMap, Status> {
    match probed {
        Err(status) if !is_transient(&status) => Ok(status.metadata().clone()),
        probed => probed,
    }
}
