//! No request adds more than 100 MiB to a node's peak memory. Each case has a node of its own, because the allocator keeps
//! freed memory for a while.

use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use landline::api::proto::FILE_DESCRIPTOR_SET;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use serde_json::{Map, Value, json};
use tonic::client::Grpc;
use tonic_prost::ProstCodec;

use crate::{
    fixture::{Backend, Fixture, api::channel, message, message::Build, rest},
    for_every_backend, for_one_backend,
};

for_one_backend!(
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    no_list_of_any_method_is_decoded_past_the_limit,
    costly_rest_requests_take_bounded_memory,
    publishes_whose_bodies_have_not_arrived_are_limited,
);

for_every_backend!(
    #[before_commit(Embedded)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    a_batch_to_overlapping_filters_takes_bounded_memory
);

const MAX_GROWTH_MIB: u64 = 100;

fn peak_mib(fixture: &Fixture) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", fixture.nodes[0].id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
}

fn field(number: u32, content: &Vec<u8>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, content, &mut encoded);
    encoded
}

/// For each list or map of strings or messages within `message`, a request in which it has `count` empty elements.
fn floods(message: &MessageDescriptor, count: usize, depth: usize) -> Vec<Vec<u8>> {
    let mut requests = Vec::new();
    for declared in message.fields() {
        if declared.is_map() || declared.is_list() && !declared.is_packed() {
            requests.push(field(declared.number(), &Vec::new()).repeat(count));
        }
        if let Some(inner) = declared.kind().as_message().filter(|_| depth > 0) {
            requests.extend(floods(inner, count, depth - 1).iter().map(|content| field(declared.number(), content)));
        }
    }
    requests
}

async fn no_list_of_any_method_is_decoded_past_the_limit(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let before = peak_mib(&fixture);
    let client = reqwest::Client::builder().http2_prior_knowledge().build().unwrap();
    let mut cases = 0;
    for service in DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap().services() {
        for method in service.methods() {
            let url = format!("http://{}/{}/{}", fixture.nodes[0].address, service.full_name(), method.name());
            for request in floods(&method.input(), 1_000_000, 4) {
                let body = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
                let response = client.post(&url).header("content-type", "application/grpc").body(body).send().await.unwrap();
                let status = tonic::Status::from_header_map(response.headers()).unwrap();
                assert_eq!(status.code(), tonic::Code::InvalidArgument, "{url}: {status}");
                assert!(status.message().contains("more than 120000 list elements"), "{url}: {status}");
                cases += 1;
            }
        }
    }
    assert!(cases > 30, "{cases}");
    assert!(peak_mib(&fixture) - before <= MAX_GROWTH_MIB);
}

async fn costly_rest_requests_take_bounded_memory(backend: Backend) {
    let messages = |message: Value, count| format!("{{messages: [{}]}}", format!("{message},").repeat(count));
    let attributes: Map<_, _> = (0..100).map(|n| (format!("k{n}"), "v".repeat(80).into())).collect();
    let schema = |text: String| json!({"schema": {"type": "PROTOCOL_BUFFER", "definition": text}}).to_string();
    let fields: String = (1..19_000).map(|n| format!("M f{n}={n};")).collect();
    let parameters = format!("{{unstructuredInference: {{parameters: {{a: [{}]}}}}}}", "[[0]],".repeat(39_000));
    for (verb, path, body, status, expected) in [
        ("POST", "topics/plain:publish", messages(json!({"data": ""}), 745_000), 400, "more than 10000 objects"),
        ("POST", "topics/plain:publish", messages(json!({"attributes": attributes}), 1000), 200, "messageIds"),
        ("POST", "topics/plain:publish", "{'messages': {data: 'aG\nk=',}}".into(), 200, "messageIds"),
        ("POST", "topics/enlarging:publish", messages(json!({"data": "eA=="}), 1000), 400, "larger than 20971520 bytes"),
        ("PUT", "topics/new", format!("{{messageTransforms: [{{aiInference: {parameters}}}]}}"), 400, "too large"),
        ("PUT", "topics/new", format!("{{kmsKeyName: '{}'}}", "/".repeat(10_000_000)), 400, "kms_key_name"),
        ("PATCH", "topics/plain", format!("{{updateMask: '{}'}}", "a,".repeat(5_000_000)), 400, "more than 1000 paths"),
        ("POST", "schemas:validate", schema(format!("package {}a; message M {{}}", "a.".repeat(60_000))), 400, "components"),
        ("POST", "schemas:validate", schema(format!("edition='2023'; message M {{{fields}}}")), 200, "{}"),
    ] {
        let fixture = Fixture::start(backend).await;
        let address = fixture.nodes[0].address;
        let enlarge = json!({"functionName": "f", "code": "function f(m) { return { data: m.data.repeat(9e6) }; }"});
        for (id, topic) in [("plain", json!({})), ("enlarging", json!({"messageTransforms": [{"javascriptUdf": enlarge}]}))] {
            rest::json(address, "PUT", &format!("/v1/projects/demo/topics/{id}"), topic).await.success();
        }
        let before = peak_mib(&fixture);
        let answer = rest::send(address, verb, &format!("/v1/projects/demo/{path}"), &[], body).await;
        let text = String::from_utf8_lossy(&answer.body);
        assert!(answer.status == status && text.contains(expected), "{path}: {text}");
        let growth = peak_mib(&fixture) - before;
        assert!(growth <= MAX_GROWTH_MIB, "{path} ({expected}): {growth} MiB");
    }
}

async fn a_batch_to_overlapping_filters_takes_bounded_memory(backend: Backend) {
    const ORIGINS: usize = 30;
    let fixture = Fixture::start(backend).await;
    let api = fixture.api_of_node(0, &fixture.api().await).await;
    let topic = api.create_topic("changes").await;
    let mut subscriptions = Vec::new();
    for origin in 0..ORIGINS {
        let filter = format!("attributes.origin != \"{origin}\"");
        subscriptions.push(api.create_subscription_with(&format!("replica-{origin}"), &topic, |s| s.filter = filter).await);
    }
    let data = |origin: usize| vec![origin as u8; 70_000];
    let before = peak_mib(&fixture);
    api.publish(&topic, (0..ORIGINS).map(|origin| message(data(origin)).attribute("origin", &origin.to_string()))).await;
    let growth = peak_mib(&fixture) - before;
    assert!(growth <= MAX_GROWTH_MIB, "{growth} MiB");

    for own in [0, ORIGINS - 1] {
        let mut received: Vec<_> = api.pull(&subscriptions[own], ORIGINS - 1).await.into_iter().map(|r| r.message.data).collect();
        received.sort();
        assert!(received.into_iter().eq((0..ORIGINS).filter(|origin| *origin != own).map(data)), "subscription {own}");
    }
}

/// Without a limit, the first response would be DEADLINE_EXCEEDED, when a body has not arrived in time.
async fn publishes_whose_bodies_have_not_arrived_are_limited(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("MEMORY_LIMIT_BYTES", "256MiB")]).await;
    let channel = channel(fixture.nodes[0].address);
    let open = async |_| {
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await.unwrap();
        let path = PathAndQuery::from_static("/google.pubsub.v1.Publisher/Publish");
        grpc.client_streaming(tonic::Request::new(stream::pending::<()>()), path, ProstCodec::<(), ()>::default()).await
    };
    let mut responses: stream::FuturesUnordered<_> = (0..5000).map(open).collect();
    assert_eq!(responses.next().await.unwrap().unwrap_err().code(), tonic::Code::ResourceExhausted);
    let api = fixture.api().await;
    let topic = api.create_topic("neighbour").await;
    api.publish_texts(&topic, &["served"]).await;
}
