//! Limits that every request passes before it is decoded: the number of its elements, and the node's memory budget.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::{Code, Status};

use super::{proto::FILE_DESCRIPTOR_SET, status::with_details};
use crate::{
    budget::{Exhausted, RequestKind, Reservation},
    model::{
        limits::{MAX_ACK_REQUEST_BYTES, MAX_REQUEST_ELEMENTS},
        names::is_project_id,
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
    /// The same for the request's memory. Handlers pass it to the layers below as an argument.
    static RESERVATION: Arc<Reservation>;
}

/// Makes `reservation` available to the decoder and the handler of `request`.
pub(crate) fn with_reservation<F: Future>(reservation: Arc<Reservation>, request: F) -> impl Future<Output = F::Output> {
    RESERVATION.scope(reservation, request)
}

/// `None` if another program has mounted the services in its own server.
pub(super) fn current_reservation() -> Option<Arc<Reservation>> {
    RESERVATION.try_with(Arc::clone).ok()
}

/// The method that a request calls, if it is known.
#[derive(Clone, Copy)]
pub struct Method(Option<&'static MethodDescriptor>);

impl Method {
    pub fn at(path: &str) -> Self {
        Self(METHODS.get(path))
    }

    pub(crate) fn is_known(self) -> bool {
        self.0.is_some()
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
        Some(Self { method: METHOD.try_with(|method| method.0).ok()??, reservation: current_reservation() })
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

        let bytes = if !self.method.is_client_streaming() {
            encoded.len() + elements * ELEMENT_BYTES + reservation.overhead()
        } else if encoded.len() > MAX_ACK_REQUEST_BYTES {
            // A stream decodes one request at a time, so only a large one counts, until the next has arrived.
            encoded.len()
        } else {
            return Ok(());
        };
        reservation.grow(bytes, || resource_in(encoded)).map_err(|error| exhausted(&error))
    }
}

/// The resource that an encoded request is about, given its first bytes. Requests have that name in their first field, except
/// that updates have it in the first field of their first field.
pub(crate) fn resource_in(mut encoded: &[u8]) -> Option<String> {
    for _ in 0..2 {
        encoded = encoded.strip_prefix(b"\x0a")?;
        let length = prost::decode_length_delimiter(&mut encoded).ok()?;
        if let Some(name) = encoded.get(..length).and_then(|name| resource_named(str::from_utf8(name).ok()?)) {
            return Some(name);
        }
    }
    None
}

/// The project, or the resource within a project, at the start of a name or path.
pub(crate) fn resource_named(text: &str) -> Option<String> {
    let mut segments = text.strip_prefix("projects/")?.split('/');
    let project = segments.next().filter(|project| is_project_id(project))?;
    let id = |segment: &str| segment.split([':', '@']).next().filter(|id| is_project_id(id)).map(str::to_owned);
    Some(match (segments.next().and_then(id), segments.next().and_then(id)) {
        (Some(collection), Some(id)) => format!("projects/{project}/{collection}/{id}"),
        _ => format!("projects/{project}"),
    })
}

/// Google's clients retry RESOURCE_EXHAUSTED only for Publish, and UNAVAILABLE for every method.
pub fn exhausted(error: &Exhausted) -> Status {
    with_details(if error.0 == RequestKind::Publish { Code::ResourceExhausted } else { Code::Unavailable }, error.to_string())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::{
        api::proto::pubsub::{AcknowledgeRequest, PublishRequest, Topic, UpdateTopicRequest},
        budget::Pools,
    };

    #[tokio::test]
    async fn a_decoded_request_counts_against_the_resource_that_it_names() {
        let publish = async { Method::at("/google.pubsub.v1.Publisher/Publish").scope(Admission::current).unwrap() };
        let pools = Arc::new(Pools::default());
        let admission = with_reservation(Reservation::new(&pools, RequestKind::Other), publish).await;
        let topic = "projects/decoded/topics/t11".to_owned();
        let request = PublishRequest { topic: topic.clone(), messages: vec![Default::default(); 50_000] };
        admission.check(&request.encode_to_vec()).unwrap();
        let holders = pools.requests.usage(usize::MAX).holders;
        assert!(holders.contains(&(topic, request.encoded_len() + 50_000 * ELEMENT_BYTES)), "{holders:?}");
    }

    /// Admits copies of a request, without ending any, until one is rejected.
    fn fill(path: &str, kind: RequestKind, encoded: &[u8]) -> (usize, Code) {
        let method = Method::at(path).0.unwrap();
        let pools = Arc::default();
        let mut admitted = Vec::new();
        loop {
            let admission = Admission { method, reservation: Some(Reservation::new(&pools, kind)) };
            if let Err(status) = admission.check(encoded) {
                return (admitted.len(), status.code());
            }
            admitted.push(admission);
            assert!(admitted.len() < 1_000_000, "nothing is rejected");
        }
    }

    #[test]
    fn requests_that_pile_up_are_rejected_with_a_code_that_clients_retry() {
        let publish = PublishRequest { topic: "projects/piled/topics/t11".into(), messages: vec![Default::default()] };
        let (admitted, code) = fill("/google.pubsub.v1.Publisher/Publish", RequestKind::Publish, &publish.encode_to_vec());
        assert!(admitted > 1000 && code == Code::ResourceExhausted, "{admitted}, {code:?}");
        let ack =
            AcknowledgeRequest { subscription: "projects/piled/subscriptions/s11".into(), ack_ids: vec!["x".repeat(400_000)] };
        assert_eq!(fill("/google.pubsub.v1.Subscriber/Acknowledge", RequestKind::Ack, &ack.encode_to_vec()).1, Code::Unavailable);
    }

    #[test]
    fn owners_are_found_in_names_paths_and_messages() {
        for (text, expected) in [
            ("projects/a.com:p/topics/t:publish", Some("projects/a.com:p/topics/t")),
            ("projects/p/schemas/s@1/more", Some("projects/p/schemas/s")),
            ("projects/p/schemas:validate", Some("projects/p")),
            ("projects/p/topics/\x1b[2J", Some("projects/p")),
            ("projects//topics/t", None),
            ("topics/t", None),
        ] {
            assert_eq!(resource_named(text).as_deref(), expected, "{text}");
        }
        let topic = Topic { name: "projects/p/topics/t".into(), ..Topic::default() };
        let update = UpdateTopicRequest { topic: Some(topic.clone()), update_mask: None }.encode_to_vec();
        assert_eq!((resource_in(&update), resource_in(&update[..10])), (Some(topic.name), None));
    }
}
