//! Endpoints that are newer than this release.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use landline::api::proto::pubsub::Subscription;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tonic::{Status, body::Body};
use tower::ServiceExt;

use super::{
    exact::with_stores,
    harness::{Migration, ORDERS, framed, proxy, subscription},
    store::Store,
};
use crate::{fixture::Backend, for_one_backend};

for_one_backend!(a_reversal_restores_the_fields_that_this_release_does_not_know,);

/// The fields that a later version of the API might add to a subscription.
#[derive(Clone, PartialEq, Message)]
struct NewerSubscription {
    #[prost(message, optional, tag = "4")]
    push_config: Option<NewerConfig>,
    #[prost(message, optional, tag = "22")]
    cloud_storage_config: Option<NewerConfig>,
    #[prost(int32, tag = "19")]
    state: i32,
    #[prost(string, tag = "99")]
    added: String,
}

#[derive(Clone, PartialEq, Message)]
struct NewerConfig {
    /// `no_wrapper` or `avro_config`.
    #[prost(message, optional, tag = "5")]
    format: Option<NewerFormat>,
    /// The state of an export.
    #[prost(int32, tag = "9")]
    state: i32,
    #[prost(string, tag = "99")]
    added: String,
}

#[derive(Clone, PartialEq, Message)]
struct NewerFormat {
    #[prost(bool, tag = "1")]
    write_metadata: bool,
    #[prost(uint64, tag = "99")]
    added: u64,
}

#[derive(Clone, PartialEq, Message)]
struct NewerModifyPushConfig {
    #[prost(message, optional, tag = "2")]
    push_config: Option<NewerConfig>,
}

#[derive(Clone, PartialEq, Message)]
struct NewerUpdate {
    #[prost(message, optional, tag = "1")]
    subscription: Option<NewerSubscription>,
    #[prost(message, optional, tag = "2")]
    update_mask: Option<prost_types::FieldMask>,
}

const UNKNOWN_STATE: i32 = 77;

/// It takes several labels of the cutover's record.
fn newer_config(write_metadata: bool) -> NewerConfig {
    NewerConfig { format: Some(NewerFormat { write_metadata, added: 7 }), state: 0, added: "0123456789".repeat(40) }
}

/// Adds the newer fields to a subscription, and to its push or export configuration while it has one.
fn with_newer_fields(encoded: &[u8]) -> Vec<u8> {
    let known = Subscription::decode(encoded).unwrap();
    let newer = NewerSubscription {
        push_config: known.push_config.filter(|push| !push.push_endpoint.is_empty()).map(|_| newer_config(false)),
        cloud_storage_config: known.cloud_storage_config.map(|_| NewerConfig { state: UNKNOWN_STATE, ..newer_config(false) }),
        state: UNKNOWN_STATE,
        added: "added".into(),
    };
    [encoded, &newer.encode_to_vec()].concat()
}

/// A proxy that returns subscriptions with newer fields. `changes` receives the requests that change a subscription.
async fn newer_service(node: SocketAddr, changes: Arc<Mutex<Vec<Bytes>>>) -> SocketAddr {
    proxy(node, move |request, upstream| {
        let changes = changes.clone();
        async move {
            let (head, body) = request.into_parts();
            let path = head.uri.path().to_owned();
            let body = if path.ends_with("/ModifyPushConfig") || path.ends_with("/UpdateSubscription") {
                let frame = body.collect().await.unwrap().to_bytes();
                changes.lock().push(frame.slice(5..));
                Body::new(Full::new(frame))
            } else {
                Body::new(body)
            };

            let response = upstream.oneshot(http::Request::from_parts(head, body)).await?;
            // An error has its status in the headers.
            if !path.ends_with("/GetSubscription") || response.headers().contains_key("grpc-status") {
                return Ok(response);
            }

            let (head, body) = response.into_parts();
            let body = body.collect().await.unwrap();
            let trailers = body.trailers().unwrap().clone();
            let frames = [Frame::data(framed(&with_newer_fields(&body.to_bytes()[5..]))), Frame::trailers(trailers)];
            Ok(http::Response::from_parts(head, Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>))))))
        }
    })
    .await
}

async fn a_reversal_restores_the_fields_that_this_release_does_not_know(backend: Backend) {
    let stores = ["source", "destination"].map(|schema| Store::new(None, schema));
    let (direct, _servers) = with_stores(backend, &stores).await;
    let push = json!({"pushConfig": {"pushEndpoint": "http://127.0.0.1:1/", "noWrapper": {"writeMetadata": true}}});
    let export = json!({"cloudStorageConfig": {"bucket": "lake", "avroConfig": {"writeMetadata": true}}});
    let subscriptions = [subscription("hook", push), subscription("files", export)];
    direct.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": subscriptions})).await;
    let _mirror = direct.mirror("--both-ways").await;

    let changes = Arc::new(Mutex::new(Vec::new()));
    let migration = Migration::between(newer_service(direct.old.address(), changes.clone()).await, direct.new.address()).await;
    let there_and_back = async |id: &str| {
        migration.across(&format!("cutover shop/{id}")).exits(0, "has settings that this release does not know").await;
        assert_eq!(direct.delivering(id).await, [false, true]);
        migration.cut_over(&format!("{id} --reverse")).await;
        assert_eq!(direct.delivering(id).await, [true, false]);
        changes.lock().pop().unwrap()
    };

    let restored = NewerModifyPushConfig::decode(there_and_back("hook").await).unwrap();
    assert_eq!(restored.push_config, Some(newer_config(true)));

    let restored = NewerUpdate::decode(there_and_back("files").await).unwrap();
    assert_eq!(restored.subscription.unwrap().cloud_storage_config, Some(newer_config(true)));
    assert_eq!(restored.update_mask.unwrap().paths, ["cloud_storage_config"]);
}
