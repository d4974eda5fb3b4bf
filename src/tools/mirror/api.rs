//! The administrative calls of the Pub/Sub API, with retries.
//!
//! The generated types drop the fields that this release does not know. A caller that must preserve them reads the encoded
//! response, and appends them to its request.

use bytes::{Buf, BufMut, Bytes};
use http::uri::PathAndQuery;
use prost::{DecodeError, Message};
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataValue,
};

use crate::{
    api::proto::{
        pubsub::{self as pb, seek_request::Target},
        rpc::Code,
    },
    model::migration::BY_PUBLISH_TIME_HEADER,
    tools::{
        client::Connection,
        resource_file::{Created, Failure, Retries},
    },
};

/// The request of a unary method.
pub(super) trait Rpc: Message {
    const PATH: &'static str;
    type Response: Message + Default;

    /// The resources that it refers to, beginning with the one that it creates, reads or changes.
    fn names(&self) -> Vec<&str>;
}

macro_rules! rpcs {
    ($($request:ident: $method:literal -> $response:ty, $names:expr;)*) => {$(
        impl Rpc for pb::$request {
            const PATH: &'static str = concat!("/google.pubsub.v1.", $method);
            type Response = $response;

            fn names(&self) -> Vec<&str> {
                let names: fn(&Self) -> Vec<&str> = $names;
                names(self)
            }
        }
    )*};
}

rpcs! {
    Topic: "Publisher/CreateTopic" -> pb::Topic, |r| vec![&r.name];
    GetTopicRequest: "Publisher/GetTopic" -> pb::Topic, |r| vec![&r.topic];
    UpdateTopicRequest: "Publisher/UpdateTopic" -> pb::Topic, |r| r.topic.iter().flat_map(Rpc::names).collect();
    DeleteTopicRequest: "Publisher/DeleteTopic" -> (), |r| vec![&r.topic];
    ListTopicsRequest: "Publisher/ListTopics" -> pb::ListTopicsResponse, |r| vec![&r.project];
    ListTopicSubscriptionsRequest: "Publisher/ListTopicSubscriptions" -> pb::ListTopicSubscriptionsResponse, |r| vec![&r.topic];
    Subscription: "Subscriber/CreateSubscription" -> pb::Subscription, |r| vec![&r.name, &r.topic];
    GetSubscriptionRequest: "Subscriber/GetSubscription" -> pb::Subscription, |r| vec![&r.subscription];
    UpdateSubscriptionRequest: "Subscriber/UpdateSubscription" -> pb::Subscription, |r| r.subscription.iter().flat_map(Rpc::names).collect();
    DeleteSubscriptionRequest: "Subscriber/DeleteSubscription" -> (), |r| vec![&r.subscription];
    ListSubscriptionsRequest: "Subscriber/ListSubscriptions" -> pb::ListSubscriptionsResponse, |r| vec![&r.project];
    ModifyPushConfigRequest: "Subscriber/ModifyPushConfig" -> (), |r| vec![&r.subscription];
    SeekRequest: "Subscriber/Seek" -> pb::SeekResponse, |r| match &r.target {
        Some(Target::Snapshot(snapshot)) => vec![&r.subscription, snapshot],
        _ => vec![&r.subscription],
    };
    CreateSnapshotRequest: "Subscriber/CreateSnapshot" -> pb::Snapshot, |r| vec![&r.name, &r.subscription];
    DeleteSnapshotRequest: "Subscriber/DeleteSnapshot" -> (), |r| vec![&r.snapshot];
    ListSnapshotsRequest: "Subscriber/ListSnapshots" -> pb::ListSnapshotsResponse, |r| vec![&r.project];
    ListSchemaRevisionsRequest: "SchemaService/ListSchemaRevisions" -> pb::ListSchemaRevisionsResponse, |r| vec![&r.name];
}

/// The request of a method that returns pages.
pub(super) trait List: Rpc {
    type Item;

    /// Returns the items of a page, and makes this the request for the next page if there is one.
    fn advance(&mut self, page: Self::Response) -> (Vec<Self::Item>, bool);
}

macro_rules! lists {
    ($($request:ident: $field:ident of $item:ty;)*) => {$(
        impl List for pb::$request {
            type Item = $item;

            fn advance(&mut self, page: Self::Response) -> (Vec<$item>, bool) {
                self.page_token = page.next_page_token;
                (page.$field, !self.page_token.is_empty())
            }
        }
    )*};
}

lists! {
    ListTopicsRequest: topics of pb::Topic;
    ListTopicSubscriptionsRequest: subscriptions of String;
    ListSubscriptionsRequest: subscriptions of pb::Subscription;
    ListSnapshotsRequest: snapshots of pb::Snapshot;
    ListSchemaRevisionsRequest: schemas of pb::Schema;
}

#[derive(Clone)]
pub(super) struct Api {
    pub connection: Connection,
    pub created: Created,
    retries: Retries,
}

impl Api {
    pub fn new(connection: Connection) -> Self {
        Self { connection, created: Created::default(), retries: Retries::remote() }
    }

    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        decode(self.call_encoded(request, &[]).await?)
    }

    /// Sends the request followed by more encoded fields, which the endpoint merges into it. Returns the encoded response.
    pub async fn call_encoded<R: Rpc>(&self, request: R, more_fields: &[u8]) -> Result<Bytes, Failure> {
        let mut encoded = request.encode_to_vec();
        encoded.extend_from_slice(more_fields);

        let encoded = Bytes::from(encoded);
        self.exchange(R::PATH, encoded, &request.names()).await
    }

    async fn exchange(&self, path: &'static str, request: Bytes, names: &[&str]) -> Result<Bytes, Failure> {
        let attempt = || self.retries.run(path, || Box::pin(send(self.connection.clone(), path, request.clone())));
        let result = self.created.wait_for(names, attempt).await;

        // After a lost response, the retry of a creation finds the resource.
        if path.contains("/Create") && result.as_ref().err().is_none_or(|failure| failure.has_code(Code::AlreadyExists)) {
            self.created.add(names[0]);
        } else if path.contains("/Delete") && result.is_ok() {
            self.created.remove(names[0]);
        }
        result
    }

    pub async fn list<R: List + Clone>(&self, mut request: R) -> Result<Vec<R::Item>, Failure> {
        let mut all = Vec::new();
        loop {
            let page = self.call(request.clone()).await?;
            let (items, has_more) = request.advance(page);
            all.extend(items);
            if !has_more {
                return Ok(all);
            }
        }
    }
}

pub(super) fn decode<M: Message + Default>(response: Bytes) -> Result<M, Failure> {
    M::decode(response).map_err(undecodable)
}

pub(super) fn undecodable(error: DecodeError) -> Failure {
    Failure::of(&Status::internal(format!("the response cannot be decoded: {error}")))
}

async fn send(connection: Connection, path: &'static str, message: Bytes) -> Result<Bytes, Failure> {
    let mut request = Request::new(message);
    if path == pb::SeekRequest::PATH {
        // A cutover's seek must also drop the scheduled messages, which it has copied again.
        request.metadata_mut().insert(BY_PUBLISH_TIME_HEADER, MetadataValue::from_static("true"));
    }

    // A page of schema revisions can exceed the default limit of 4 MiB.
    let mut client = Grpc::new(connection).max_decoding_message_size(usize::MAX);
    client.ready().await.map_err(|error| Failure::of(&Status::from_error(error.into())))?;

    let response = client.unary(request, PathAndQuery::from_static(path), Verbatim).await;
    response.map(tonic::Response::into_inner).map_err(|status| Failure::of(&status))
}

/// The codec of messages that are already encoded.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
