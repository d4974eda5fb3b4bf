//! Limits that every request passes before it is decoded: the number of its elements, and the node's memory budget.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::{Code, Status};

use super::{proto::FILE_DESCRIPTOR_SET, status::with_details};
use crate::{
    model::{
        budget::{Exhausted, Reservation},
        limits::MAX_REQUEST_ELEMENTS,
    },
    rules::wire,
};

/// An estimate of the memory of one decoded element.
const ELEMENT_BYTES: usize = 256;
/// The elements of smaller requests are not counted.
const MIN_COUNTED_BYTES: usize = 2048;

/// Every method by its path. A node does not start with faulty descriptors.
static METHODS: LazyLock<HashMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap_or_default();
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.map(|method| (format!("/{}/{}", method.parent_service().full_name(), method.name()), method)).collect()
});

tokio::task_local! {
    /// tonic creates a codec without arguments, so this is how a decoder learns its method.
    static METHOD: Method;
}

/// The method that a request calls, if it is known.
#[derive(Clone, Copy)]
pub struct Method(Option<&'static MethodDescriptor>);

impl Method {
    pub fn at(path: &str) -> Self {
        Self(METHODS.get(path))
    }

    /// Decoders created within `serve` apply the limits to requests of this method.
    pub fn scope<T>(self, serve: impl FnOnce() -> T) -> T {
        METHOD.sync_scope(self, serve)
    }
}

/// The limits of one call.
#[derive(Debug, Clone)]
pub struct Admission {
    method: &'static MethodDescriptor,
    reservation: Option<Arc<Reservation>>,
}

impl Admission {
    /// `None` in a client, which decodes responses.
    pub fn current() -> Option<Self> {
        Some(Self { method: METHOD.try_with(|method| method.0).ok()??, reservation: Reservation::current() })
    }

    pub fn check(&self, encoded: &[u8]) -> Result<(), Status> {
        let mut elements = 0;
        if encoded.len() >= MIN_COUNTED_BYTES {
            elements = wire::count_elements(&self.method.input(), encoded, MAX_REQUEST_ELEMENTS).ok_or_else(|| {
                let text = format!("The request has more than {MAX_REQUEST_ELEMENTS} list elements, map entries and messages.");
                with_details(Code::InvalidArgument, text)
            })?;
        }
        let Some(reservation) = &self.reservation else { return Ok(()) };
        if self.method.is_client_streaming() {
            reservation.release();
            return Ok(());
        }
        reservation.grow(encoded.len() + elements * ELEMENT_BYTES).map_err(|error| exhausted(&error, false))
    }
}

/// UNAVAILABLE for a stream, because not every client reopens one after RESOURCE_EXHAUSTED.
pub fn exhausted(error: &Exhausted, is_stream: bool) -> Status {
    with_details(if is_stream { Code::Unavailable } else { Code::ResourceExhausted }, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::budget::Budget;

    #[tokio::test]
    async fn decoded_requests_are_charged_to_the_budget_and_streams_release_it() {
        let budget = Budget::default();
        let admission =
            |path: &'static str| budget.reservation().scope(async { Method::at(path).scope(Admission::current).unwrap() });
        let stream = admission("/google.pubsub.v1.Subscriber/StreamingPull").await;
        stream.reservation.as_ref().unwrap().grow(312 << 20).unwrap();
        let publish = admission("/google.pubsub.v1.Publisher/Publish").await;
        let empty_messages = b"\x12\x00".repeat(50_000);
        assert_eq!(publish.check(&empty_messages).unwrap_err().code(), Code::ResourceExhausted);
        stream.check(b"").unwrap();
        publish.check(&empty_messages).unwrap();
    }
}
