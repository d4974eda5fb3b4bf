//! Measures the publish rate that an installation sustains, and then offers three times as much.

mod audit;
mod planted;

use bytes::Bytes;
use futures::FutureExt;
use http::uri::PathAndQuery;
use landline::api::proto::pubsub::Subscription;
use prost::Message;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, client::Grpc, transport::Channel};

use self::audit::Audit;
use super::{clients::create_pair, inject::Repair};
use crate::{
    crash::{installation::cores::SeparateCores, run::Run, workload::catalog::until_done},
    fixture::{
        api::{channel, publish_request},
        codec::Raw,
        message::{Build, message},
    },
};

const CONNECTIONS: usize = 8;
/// Filters make each request cost the node several milliseconds. Without them, three times the node's rate is more than the load
/// balancer and this program can send on a core of equal speed, and the round would measure those. With many more, the burst of
/// 256 requests that a node always accepts would take longer than a response may.
const FILTERED_SUBSCRIPTIONS: usize = 30;

pub async fn start(run: &Run) -> Repair {
    let api = &run.workload.scratch;
    let topic = create_pair(api, "flood").await.0;
    for number in 0..FILTERED_SUBSCRIPTIONS {
        let name = api.subscription(&format!("flood-{number}"));
        // A node finds most filters through an index, but has to evaluate each distinct negation for every message.
        let filter = format!("NOT attributes:y{number} AND NOT attributes:x");
        until_done(api, Subscription { name, topic: topic.clone(), filter, ..Default::default() }, Code::AlreadyExists).await;
    }
    // Many small messages cost the node far more than the client.
    let request = Bytes::from(publish_request(&topic, vec![message([b'x'; 10]).attribute("x", ""); 1000]).encode_to_vec());
    // The link costs CPU time, so it is used only for TLS.
    let link = run.site.link_to(run.site.balancer.address).await;
    let address = if run.site.layout.secured { link.address } else { run.site.balancer.address };
    let channels: Vec<_> = (0..CONNECTIONS).map(|_| channel(address)).collect();
    // Otherwise the work of sending three times as much would be taken from the node.
    let cores = SeparateCores::new(run.site.balancer.id());

    let send = move |number: usize| publish(channels[number % CONNECTIONS].clone(), request.clone()).boxed();
    let audit = Audit { publish: Box::new(send), bounds: run.bounds };
    let capacity = audit.capacity().await;
    assert!(capacity > 0.0, "no publish was confirmed before the overload");

    let stop = CancellationToken::new();
    let flood = tokio::spawn(audit.overload(capacity, stop.clone()));
    Box::new(move |run| {
        stop.cancel();
        run.breaches.extend(tokio::task::block_in_place(|| Handle::current().block_on(flood)).unwrap());
        drop((cores, link));
    })
}

async fn publish(channel: Channel, request: Bytes) -> Code {
    let mut grpc = Grpc::new(channel);
    if grpc.ready().await.is_err() {
        return Code::Unavailable;
    }
    let path = PathAndQuery::from_static("/google.pubsub.v1.Publisher/Publish");
    // Neither message is converted, so that the client takes little CPU time from the node.
    grpc.unary(Request::new(request), path, Raw).await.map_or_else(|status| status.code(), |_| Code::Ok)
}
