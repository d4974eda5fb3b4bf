//! Endpoints at which a new resource takes a moment to exist, as at Google.

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use serde_json::json;
use tonic::{Status, body::Body};
use tower::ServiceExt;

use super::harness::{Migration, ORDERS, inventory, proxy, subscription, until};
use crate::{
    fixture::{Backend, Fixture, message},
    for_one_backend,
};

for_one_backend!(the_commands_wait_for_what_they_have_just_created);

/// The request's strings that are names of resources. A name's length precedes it.
fn names_in(request: &[u8]) -> Vec<String> {
    let starts = (1..request.len()).filter(|&start| request[start..].starts_with(b"projects/shop/"));
    starts.map(|start| String::from_utf8_lossy(&request[start..][..request[start - 1].into()]).into_owned()).collect()
}

/// A proxy for which each new resource is missing for the next call of each method that names it.
async fn propagating(node: SocketAddr) -> SocketAddr {
    let methods_that_know = Arc::new(Mutex::new(HashMap::<String, Vec<String>>::new()));
    proxy(node, move |request, upstream| {
        let methods_that_know = methods_that_know.clone();
        async move {
            let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
            if ["StreamingPull", "Publish", "Acknowledge", "ModifyAckDeadline"].contains(&method.as_str()) {
                return upstream.oneshot(request.map(Body::new)).await;
            }

            let (head, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let mut names = names_in(&body);
            let created = method.starts_with("Create").then(|| names.remove(0));
            for name in names {
                if let Some(methods) = methods_that_know.lock().get_mut(&name).filter(|methods| !methods.contains(&method)) {
                    methods.push(method.clone());
                    let id = name.rsplit('/').next().unwrap();
                    return Ok(Status::not_found(format!("Resource not found (resource={id}).")).into_http());
                }
            }
            if let Some(name) = created {
                methods_that_know.lock().entry(name).or_default();
            }
            upstream.oneshot(http::Request::from_parts(head, Body::new(Full::new(body)))).await
        }
    })
    .await
}

async fn the_commands_wait_for_what_they_have_just_created(backend: Backend) {
    let servers = [Fixture::start(backend).await, Fixture::start(backend).await];
    let [old, new] = servers.each_ref().map(|server| server.nodes[0].address);
    let direct = Migration::between(old, new).await;
    direct.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
    // Each command has its own proxy, because only the command that creates a resource waits for it.
    let delayed = async || Migration::between(propagating(old).await, propagating(new).await).await;

    let for_mirror = delayed().await;
    let _mirror = for_mirror.mirror("--both-ways").await;
    direct.old.publish(ORDERS, [message("mirrored")]).await;
    until(&direct.old, "billing", "mirrored").await;
    delayed().await.cut_over("billing").await;

    for side in [&direct.old, &direct.new] {
        assert!(!inventory(side).await.contains("landline-probe"));
    }

    let billing = subscription("billing", json!({"deadLetterPolicy": {"deadLetterTopic": "projects/shop/topics/dead"}}));
    let policy = json!({"resource": "projects/shop/topics/dead", "bindings": [{"role": "roles/pubsub.viewer", "members": ["user:a@shop.example"]}]});
    let topics = json!([{"name": ORDERS}, {"name": "projects/shop/topics/dead"}]);
    let for_apply = delayed().await;
    for_apply.apply(&for_apply.old, &json!({"topics": topics, "subscriptions": [billing], "policies": [policy]})).await;
}
