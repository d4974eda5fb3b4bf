//! Who may read metrics through Cloud Monitoring, and with which tokens.

use serde_json::json;
use tonic::Code;

use super::{AUDIENCE, Caller, PUBLISHER, SUBSCRIBER, Security};
use crate::{
    fixture::{
        Backend, Transport, code,
        monitoring::{BACKLOG, Monitoring, SERVICE, request},
    },
    for_one_backend,
};

for_one_backend!(a_caller_reads_only_the_metrics_that_it_may_see, a_token_for_monitoring_is_not_valid_for_pubsub);

const MONITORING_AUDIENCE: &str = "https://monitoring.googleapis.com/";

async fn a_caller_reads_only_the_metrics_that_it_may_see(backend: Backend) {
    let security = Security::new().with_key("scaler").with_key("guest");
    let binding = |role, name| json!({"role": role, "members": [format!("serviceAccount:{name}@p1.example")]});
    let bindings = [binding("roles/pubsub.admin", "admin"), binding("roles/monitoring.viewer", "scaler")];
    security.write_policy(&json!({"projects": {"p1": bindings, "p11": [bindings[0]]}}));
    let fixture = security.start(backend, &[]).await;

    let admin = Caller::new(&fixture, Some(security.token("admin")));
    let topic = "projects/p1/topics/orders";
    admin.call(&format!("{PUBLISHER}.CreateTopic"), json!({"name": topic})).await.unwrap();
    for name in ["projects/p1/subscriptions/own", "projects/p1/subscriptions/other", "projects/p11/subscriptions/own"] {
        admin.call(&format!("{SUBSCRIBER}.CreateSubscription"), json!({"name": name, "topic": topic})).await.unwrap();
    }
    let policy =
        json!({"resource": "projects/p1/subscriptions/own", "policy": {"bindings": [binding("roles/pubsub.viewer", "guest")]}});
    admin.call("google.iam.v1.IAMPolicy.SetIamPolicy", policy).await.unwrap();

    let denied = Err(Code::PermissionDenied);
    for (name, project, condition, expected) in [
        ("scaler", "p1", "", Ok(2)),
        ("scaler", "p11", "", denied),
        ("guest", "p1", "ID = own", Ok(1)),
        ("guest", "p1", "ID = own AND ID = other OR ID = own", Ok(1)),
        ("guest", "p1", "", denied),
        ("guest", "p1", "ID = other", denied),
        ("guest", "p1", "ID = missing", denied),
        ("guest", "p1", "ID != own", denied),
        ("guest", "p1", "ID = one_of(own, other)", denied),
        ("guest", "p1", "ID = own OR project = p1", denied),
        ("guest", "p1", "metadata.system_labels.topic_id = orders", denied),
        ("guest", "p1", "ID = own OR metadata.system_labels.topic_id = orders", denied),
        ("guest", "p1", "ID = own AND metadata.system_labels.topic_id = orders", Ok(1)),
        ("guest", "p11", "ID = own", denied),
    ] {
        for transport in [Transport::Grpc, Transport::Rest] {
            let token = Some(security.token(name));
            let client = Monitoring { address: fixture.nodes[0].address, transport, project: project.into(), token };
            let response = client.list(request(BACKLOG, &condition.replace("ID", "resource.labels.subscription_id"))).await;

            let series = response.map(|response| response["timeSeries"].as_array().unwrap().len());
            assert_eq!(series.map_err(|failure| failure.code), expected, "{name} in {project}: {condition}");
        }
    }

    let scaler = Caller::new(&fixture, Some(security.token("scaler")));
    assert_eq!(scaler.code(&format!("{PUBLISHER}.GetTopic"), json!({"topic": topic})).await, Code::PermissionDenied);
}

async fn a_token_for_monitoring_is_not_valid_for_pubsub(backend: Backend) {
    let security = Security::new();
    let fixture = security.start(backend, &[]).await;
    let sign = |audience| Some(security.key("admin").1.sign(audience));

    for (audience, expected) in
        [(MONITORING_AUDIENCE, Code::Ok), (AUDIENCE, Code::Ok), ("https://monitoring.other.example/", Code::Unauthenticated)]
    {
        for transport in [Transport::Grpc, Transport::Rest] {
            let client = Monitoring { address: fixture.nodes[0].address, transport, project: "p1".into(), token: sign(audience) };
            assert_eq!(code(&client.call("ListMetricDescriptors", "", json!({})).await), expected, "{audience}");
        }
    }

    // Both requests share a connection, which remembers verified tokens.
    let caller = Caller::new(&fixture, sign(MONITORING_AUDIENCE));
    assert_eq!(caller.code(&format!("{SERVICE}.ListMetricDescriptors"), json!({"name": "projects/p1"})).await, Code::Ok);
    assert_eq!(caller.code(&format!("{PUBLISHER}.ListTopics"), json!({"project": "projects/p1"})).await, Code::Unauthenticated);
}
