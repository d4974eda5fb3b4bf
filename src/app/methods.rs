//! The API's methods, as its descriptors list them.

use prost_reflect::{DescriptorPool, MethodDescriptor, ServiceDescriptor};

use super::Error;
use crate::api::proto::FILE_DESCRIPTOR_SET;

/// Paths of all methods of the API, and whether they are streams.
pub(super) fn methods() -> Result<Vec<(String, bool)>, Error> {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).map_err(|e| Error::Descriptors(e.to_string()))?;
    let of_service = |service: ServiceDescriptor| {
        let path = |method: MethodDescriptor| {
            let streaming = method.is_client_streaming() || method.is_server_streaming();
            (format!("/{}/{}", service.full_name(), method.name()), streaming)
        };
        service.methods().map(path).collect::<Vec<_>>()
    };
    Ok(pool.services().flat_map(of_service).collect())
}
