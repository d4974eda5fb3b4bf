//! What `mirror --wait` and `mirror --finish` report, and how long they wait.

use std::{net::SocketAddr, task::Poll};

use futures::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::ServiceExt;

use super::harness::{Migration, ORDERS, inventory, proxy, subscription};
use crate::{
    fixture::{Backend, eventually, wait::SOON, within},
    for_one_backend,
};

for_one_backend!(
    a_refused_finish_leaves_no_message_outstanding,
    a_second_finish_changes_nothing_and_says_so,
    a_wait_without_a_mirror_names_the_cause,
);

async fn import(migration: &Migration) {
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
}

/// A proxy on which the messages of a mirror subscription stay in flight until the client closes its side of the stream.
/// It cancels `in_flight` when it holds the first one.
async fn slow_streams(node: SocketAddr, in_flight: CancellationToken) -> SocketAddr {
    proxy(node, move |request, upstream| {
        let in_flight = in_flight.clone();
        async move {
            if !request.uri().path().ends_with("/StreamingPull") {
                return upstream.oneshot(request.map(Body::new)).await;
            }

            let (head, body) = request.into_parts();
            let mut requests = BodyStream::new(body);
            let first = requests.next().await.unwrap().unwrap();
            let is_held = String::from_utf8_lossy(first.data_ref().unwrap()).contains("subscriptions/landline-mirror-");

            let closed = CancellationToken::new();
            let closing = closed.clone();
            let end = stream::poll_fn(move |_| {
                closing.cancel();
                Poll::Ready(None)
            });
            let requests = StreamBody::new(stream::iter([Ok(first)]).chain(requests).chain(end));
            let response = upstream.oneshot(http::Request::from_parts(head, Body::new(requests))).await?;

            let hold = move |frame| {
                let (in_flight, closed) = (in_flight.clone(), closed.clone());
                async move {
                    if is_held {
                        in_flight.cancel();
                        closed.cancelled().await;
                    }
                    frame
                }
            };
            Ok(response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).then(hold)))))
        }
    })
    .await
}

async fn a_refused_finish_leaves_no_message_outstanding(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    import(&migration).await;
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;
    mirror.terminate();
    mirror.exits(0, "").await;

    let in_flight = CancellationToken::new();
    let slow = Migration::between(slow_streams(old.address(), in_flight.clone()).await, new.address()).await;
    old.publish_texts(ORDERS, &["in flight"]).await;
    let finish = slow.across("mirror --project shop --finish --quiet-seconds 600 --ack-deadline-seconds 600");
    within(SOON, "a message is in flight", in_flight.cancelled()).await;
    eventually("the watch starts", SOON, async || inventory(old).await.contains("landline-watch-")).await;
    old.publish_texts(ORDERS, &["late"]).await;
    finish.exits(1, "something still publishes").await;

    // A message that was still outstanding would hold this up for 600 seconds.
    let _mirror = migration.mirror("--both-ways").await;
    migration.across("mirror --project shop --wait").exits(0, "").await;
    assert_eq!(new.pull(&new.subscription("billing"), 2).await.len(), 2);
}

async fn a_second_finish_changes_nothing_and_says_so(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    import(&migration).await;
    let mirror = migration.mirror("--both-ways").await;
    let with_another_prefix = "mirror --project shop --finish --prefix other-";
    let cause = "landline-mirror-orders at the source is a mirror subscription with another prefix";
    migration.across(with_another_prefix).exits(1, cause).await;
    migration.cut_over("billing").await;
    migration.across(with_another_prefix).exits(1, cause).await;
    mirror.terminate();
    mirror.exits(0, "").await;
    migration.finish().exits(0, "finished; deleted 4 helper resources").await;

    let before = (inventory(old).await, inventory(new).await);
    let output = migration.finish().exits(1, "nothing to finish").await.output();
    assert_eq!(output.lines().count(), 1, "{output}");
    assert_eq!((inventory(old).await, inventory(new).await), before);
    migration.across("mirror --project shop --wait").exits(1, "the migration is finished").await;
}

async fn a_wait_without_a_mirror_names_the_cause(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    import(&migration).await;
    let wait = "mirror --project shop --wait --stall-seconds 2 --ack-deadline-seconds 10";
    migration.across(wait).exits(1, "landline-mirror-orders at the source does not exist, so its topic is not being").await;

    let mirror = migration.mirror("").await;
    migration.across(&format!("{wait} --both-ways")).exits(1, "landline-mirror-orders at the destination does not exist").await;
    mirror.terminate();
    mirror.exits(0, "").await;

    migration.across(wait).exits(0, "").await;
    migration.old.publish_texts(ORDERS, &["waiting"]).await;
    migration.across(wait).exits(1, "check that the mirror is running").await;
}
