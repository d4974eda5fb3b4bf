//! Cloud Monitoring's MetricService, for Pub/Sub's metrics.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use landline::api::proto::pubsub::{DeadLetterPolicy, PushConfig};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    commands::emulator::Emulator,
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, Transport,
        api::channel,
        codec::Raw,
        eventually,
        monitoring::{BACKLOG, Monitoring, SERVICE, elements, interval, request, values},
        rest,
        wait::SOON,
    },
    for_every_backend, for_one_backend, for_redis, for_two_nodes,
};

for_every_backend!(every_node_reports_the_backlog_and_the_counts);
for_redis!(an_unreachable_broker_is_an_error_and_not_an_empty_backlog);
for_two_nodes!(
    back_to_back_intervals_count_each_message_once,
    the_last_traffic_of_a_stopped_node_is_counted,
    the_backlogs_are_read_again_after_a_node_has_failed
);
for_one_backend!(
    the_first_query_and_a_new_subscription_get_a_current_point,
    time_before_the_first_sample_is_neither_empty_nor_part_of_a_rate,
    descriptors_describe_the_metrics,
    query_languages_get_an_error_that_names_kedas_remedy,
    unsupported_requests_get_an_error_that_names_the_cause,
);

const PUBLISHED: &str = "topic/send_message_operation_count";
const ACKS: &str = "subscription/ack_message_count";

fn time(text: &Value) -> SystemTime {
    humantime::parse_rfc3339(text.as_str().unwrap()).unwrap()
}

fn with(mut request: Value, fields: Value) -> Value {
    request.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    request
}

fn aggregated(metric: &str, aligner: &str, reducer: &str) -> Value {
    let aggregation = json!({"alignmentPeriod": "300s", "perSeriesAligner": aligner, "crossSeriesReducer": reducer});
    with(request(metric, ""), json!({"aggregation": aggregation}))
}

/// The count of one resource up to the newest sample.
async fn total(client: &Monitoring, metric: &str, condition: &str) -> f64 {
    let aggregation = json!({"alignmentPeriod": "300s", "perSeriesAligner": "ALIGN_DELTA"});
    client.values(with(request(metric, condition), json!({"aggregation": aggregation}))).await[0][0]
}

fn subscription_ids(response: &Value) -> Vec<&str> {
    elements(&response["timeSeries"]).map(|series| series["resource"]["labels"]["subscription_id"].as_str().unwrap()).collect()
}

/// Creates subscriptions with 6, 3 and 0 messages.
async fn create_backlogs(api: &Api) -> String {
    let topic = api.create_topic("orders").await;
    for id in ["audit", "billing"] {
        api.create_subscription(id, &topic).await;
        api.publish_texts(&topic, &["a", "b", "c"]).await;
    }
    api.create_subscription("billing-eu", &topic).await;
    topic
}

async fn every_node_reports_the_backlog_and_the_counts(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let apis = fixture.apis().await;
    let started = SystemTime::now();

    for api in &apis {
        let dead_letter_topic = api.create_topic("dead").await;
        api.create_subscription("graveyard", &dead_letter_topic).await;
        let topic = api.create_topic("orders").await;
        let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
        let subscription = api
            .create_subscription_with("billing", &topic, |subscription| {
                subscription.dead_letter_policy = Some(policy);
                subscription.ack_deadline_seconds = 600;
            })
            .await;

        api.publish_texts(&topic, &["poison"]).await;
        for _ in 0..5 {
            api.nack(&subscription, &api.pull(&subscription, 1).await).await;
        }
        api.publish_texts(&topic, &[&*"x".repeat(1000); 7]).await;
        api.ack(&subscription, &api.pull(&subscription, 5).await[..3]).await;
    }

    let billing = "resource.labels.subscription_id=billing";
    for (api, node) in apis.iter().flat_map(|api| fixture.nodes.iter().map(move |node| (api, node))) {
        let client = Monitoring::like(api, node.address);

        for (metric, expected) in [
            (BACKLOG, 4.0..=4.0),
            ("subscription/num_unacked_messages_by_region", 4.0..=4.0),
            ("subscription/num_outstanding_messages", 2.0..=2.0),
            ("subscription/backlog_bytes", 4000.0..=4400.0),
            ("subscription/unacked_bytes_by_region", 4000.0..=4400.0),
            ("subscription/oldest_unacked_message_age", 1.0..=600.0),
            ("subscription/oldest_unacked_message_age_by_region", 1.0..=600.0),
        ] {
            eventually(metric, SOON, async || expected.contains(&client.values(request(metric, billing)).await[0][0])).await;
        }

        for (metric, condition, expected) in [
            (PUBLISHED, "resource.labels.topic_id=orders", 8.0),
            ("subscription/sent_message_count", billing, 10.0),
            ("subscription/ack_message_count", billing, 3.0),
            ("subscription/dead_letter_message_count", billing, 1.0),
        ] {
            eventually(metric, SOON, async || total(&client, metric, condition).await == expected).await;
        }

        let age = client.values(request("subscription/oldest_unacked_message_age", billing)).await[0][0];
        assert!(age <= started.elapsed().unwrap().as_secs_f64(), "{age}");
    }
}

/// Returns a client of the first node, which has sampled the empty subscriptions, and a client of the second node.
async fn observe_idle_subscriptions(fixture: &Fixture, count: usize) -> (Monitoring, Api) {
    let api = fixture.api().await;
    let topic = api.create_topic("orders").await;
    for number in 0..count {
        api.create_subscription(&format!("billing-{number}"), &topic).await;
    }

    // This ends just after a sample, so the caller's traffic comes well before the second node's next report.
    let other = fixture.api_of_node(1, &api).await;
    let client = Monitoring::like(&api, fixture.nodes[0].address);
    let probe = api.create_topic("probe").await;
    eventually("a report", SOON, async || {
        other.publish_texts(&probe, &["a"]).await;
        total(&client, PUBLISHED, "resource.labels.topic_id=probe").await > 0.0
    })
    .await;
    (client, other)
}

async fn back_to_back_intervals_count_each_message_once(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let (first, other) = observe_idle_subscriptions(&fixture, 0).await;
    let second = Monitoring { transport: Transport::Rest, ..Monitoring::like(&other, fixture.nodes[1].address) };
    let started = SystemTime::now();
    other.publish_texts(&other.topic("orders"), &["a"; 7]).await;

    let points = async |client: &Monitoring, end, seconds| {
        let query = with(request(PUBLISHED, "resource.labels.topic_id=orders"), json!({"interval": interval(end, seconds)}));
        Vec::from_iter(elements(&client.list(query).await.unwrap()["timeSeries"][0]["points"]).cloned())
    };
    let count = |point: &Value| point["value"]["int64Value"].as_str().unwrap().parse::<u64>().unwrap();

    // No point changes while the nodes wait for the end of the minute.
    let mut seen = BTreeMap::new();
    for client in [&first, &second] {
        eventually("the minute of the publish", SOON, async || {
            let points = points(client, SystemTime::now(), 600).await;
            for point in &points {
                let end = time(&point["interval"]["endTime"]);
                assert_eq!(end.duration_since(UNIX_EPOCH).unwrap().as_millis() % 60_000, 0, "{point}");
                assert_eq!(*seen.entry((client.address, end)).or_insert(count(point)), count(point));
            }
            points.iter().map(count).sum::<u64>() == 7
        })
        .await;
    }

    for client in [&first, &second] {
        // A node that samples late can count the publish in a minute that has just ended.
        let mut collected: u64 = points(client, started, 600).await.iter().map(count).sum();
        for step in 1..=started.elapsed().unwrap().as_secs() / 7 + 1 {
            collected += points(client, started + Duration::from_secs(7 * step), 7).await.iter().map(count).sum::<u64>();
        }
        assert_eq!(collected, 7);
        assert_eq!(points(client, SystemTime::now(), 0).await.len(), 1);
    }
}

async fn the_last_traffic_of_a_stopped_node_is_counted(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let (client, other) = observe_idle_subscriptions(&fixture, 1).await;

    other.publish_texts(&other.topic("orders"), &["a", "b", "c"]).await;
    fixture.nodes[1].terminate();
    fixture.nodes[1].wait(SOON).unwrap();

    eventually("the count", SOON, async || total(&client, PUBLISHED, "resource.labels.topic_id=orders").await == 3.0).await;
    assert_eq!(client.values(request(BACKLOG, "")).await[0][0], 3.0);
}

/// The regular sweep reads 20 idle backlogs a minute.
async fn the_backlogs_are_read_again_after_a_node_has_failed(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let (client, other) = observe_idle_subscriptions(&fixture, 50).await;

    other.publish_texts(&other.topic("orders"), &["a"]).await;
    fixture.nodes[1].kill();

    let total = async || client.values(request(BACKLOG, "")).await.iter().map(|series| series[0]).sum::<f64>();
    eventually("every backlog", SOON, async || total().await == 50.0).await;
}

async fn an_unreachable_broker_is_an_error_and_not_an_empty_backlog(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    create_backlogs(&api).await;
    let client = Monitoring::like(&api, api.address());
    let backlog = || request(BACKLOG, "resource.labels.subscription_id=audit");
    eventually("a sample", SOON, async || client.values(backlog()).await[0][0] == 6.0).await;

    drop(fixture.redis.take());

    eventually("the error", SOON, async || match client.list(backlog()).await {
        Ok(response) => {
            assert_eq!(values(&response)[0][0], 6.0);
            false
        }
        Err(failure) => failure.code == Code::Unavailable,
    })
    .await;
}

/// The node has no admin port, so it does not sample before the first query.
async fn the_first_query_and_a_new_subscription_get_a_current_point(backend: Backend) {
    let fixture = Fixture::start(backend).await;

    for api in fixture.apis().await {
        create_backlogs(&api).await;
        let end = SystemTime::now();
        let instant = with(request(BACKLOG, ""), json!({"interval": interval(end, 0)}));
        let response = Monitoring::like(&api, api.address()).list(instant).await.unwrap();

        assert_eq!(subscription_ids(&response), ["audit", "billing", "billing-eu"]);
        for series in elements(&response["timeSeries"]) {
            let age = end.duration_since(time(&series["points"][0]["interval"]["endTime"])).unwrap();
            assert!(age <= Duration::from_secs(15), "{series}");
        }
    }
}

async fn time_before_the_first_sample_is_neither_empty_nor_part_of_a_rate(backend: Backend) {
    let before = SystemTime::now() - Duration::from_secs(30);
    let fixture = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;

    for api in fixture.apis().await {
        create_backlogs(&api).await;
        let client = Monitoring::like(&api, api.address());

        for metric in [BACKLOG, PUBLISHED] {
            let failure = client.list(with(request(metric, ""), json!({"interval": interval(before, 300)}))).await.unwrap_err();
            assert!(failure.code == Code::OutOfRange && failure.message.contains("no sample"), "{failure:?}");
        }

        // Both queries end at the same sample.
        let counted = async || client.list(aggregated(PUBLISHED, "ALIGN_DELTA", "REDUCE_NONE")).await.unwrap();
        eventually("the count", SOON, async || values(&counted().await) == [[6.0]]).await;
        let observed = counted().await["timeSeries"][0]["points"][0]["interval"].clone();
        let rate = with(aggregated(PUBLISHED, "ALIGN_RATE", "REDUCE_NONE"), json!({"interval": observed}));

        assert!(time(&observed["startTime"]) > before, "{observed}");
        let seconds = time(&observed["endTime"]).duration_since(time(&observed["startTime"])).unwrap().as_secs_f64();
        assert!((client.values(rate).await[0][0] * seconds - 6.0).abs() < 1e-9);
    }
}

async fn descriptors_describe_the_metrics(backend: Backend) {
    let fixture = Fixture::start(backend).await;

    for api in fixture.apis().await {
        let client = Monitoring::like(&api, api.address());
        let name = "/metricDescriptors/pubsub.googleapis.com/subscription/unacked_bytes_by_region";
        let descriptor = client.call("GetMetricDescriptor", name, json!({})).await.unwrap();
        let expected = json!({
            "name": format!("{}{name}", api.parent()),
            "type": "pubsub.googleapis.com/subscription/unacked_bytes_by_region",
            "labels": [{"key": "region"}],
            "metricKind": "GAUGE",
            "valueType": "INT64",
            "unit": "By",
            "description": descriptor["description"],
            "metadata": {"samplePeriod": "60s", "ingestDelay": "30s"},
            "monitoredResourceTypes": ["pubsub_subscription"],
        });
        assert_eq!(descriptor, expected);

        let list = async |request| client.call("ListMetricDescriptors", "", request).await;
        let filter =
            format!(r#"project = "{}" AND metric.type = starts_with("pubsub.googleapis.com/subscription")"#, api.project);
        let first = list(json!({"filter": filter, "pageSize": 7})).await.unwrap();
        let second = list(json!({"filter": filter, "pageToken": first["nextPageToken"]})).await.unwrap();
        let topics = list(json!({"filter": "resource.type = pubsub_topic"})).await.unwrap();
        assert_eq!(topics["metricDescriptors"][0]["metricKind"], "DELTA");

        let pages = [&first, &second, &topics].map(|page| Vec::from_iter(elements(&page["metricDescriptors"]).cloned()));
        assert_eq!(pages.each_ref().map(Vec::len), [7, 3, 1]);
        assert_eq!(list(json!({})).await.unwrap(), json!({"metricDescriptors": pages.concat()}));

        for (metric, code) in
            [("pubsub.googleapis.com/topic/byte_cost", Code::NotFound), ("custom.googleapis.com/a", Code::PermissionDenied)]
        {
            let got = client.call("GetMetricDescriptor", &format!("/metricDescriptors/{metric}"), json!({})).await;
            assert_eq!(got.unwrap_err().code, code, "{metric}");
            let listed = list(json!({"filter": format!("metric.type = starts_with(\"{metric}\")")})).await;
            assert_eq!(listed.unwrap(), json!({}), "{metric}");
        }
        assert_eq!(list(json!({"filter": "resource.type = pubsub_snapshot"})).await.unwrap(), json!({}));
    }
}

async fn unsupported_requests_get_an_error_that_names_the_cause(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let backlog = |fields| with(request(BACKLOG, ""), fields);
    let period = |period| backlog(json!({"aggregation": {"alignmentPeriod": period, "perSeriesAligner": "ALIGN_MAX"}}));
    let twice = |second| with(aggregated(BACKLOG, "ALIGN_MAX", "REDUCE_SUM"), json!({"secondaryAggregation": second}));
    let mut grouped = aggregated(BACKLOG, "ALIGN_MAX", "REDUCE_SUM");
    grouped["aggregation"]["groupByFields"] = json!(["resource.labels.zone"]);
    let hours = Duration::from_secs(7200);

    let invalid = [
        (backlog(json!({"filter": ""})), "exactly one metric"),
        (backlog(json!({"filter": r#"metric.type = starts_with("pubsub.googleapis.com/")"#})), "exactly one metric"),
        (
            backlog(json!({"filter": "fetch pubsub_subscription | metric 'pubsub.googleapis.com/x'"})),
            "expected = or != at byte 6",
        ),
        (request(BACKLOG, "AND resource.labels.subscription_id > 3"), "expected = or !="),
        (request(BACKLOG, r#"AND resource.labels.subscription_id = "open"#), "unterminated string"),
        (request(BACKLOG, r#"AND resource.labels.subscription_id = monitoring.regex.full_match("[")"#), "regular expression"),
        (request(BACKLOG, r#"AND resource.labels.subscription_id = sounds_like("a")"#), "expected one_of"),
        (request(BACKLOG, ")"), "unexpected )"),
        (request(BACKLOG, &"(".repeat(1000)), "levels of nesting"),
        (request(BACKLOG, &" ".repeat(2048)), "more than 2048 bytes"),
        (request(BACKLOG, "AND metadata.user_labels.team = a"), "metadata.user_labels.team is not supported"),
        (request(BACKLOG, "AND resource.labels.topic_id = a"), "topic_id is not supported"),
        (request(BACKLOG, "AND resource.type = pubsub_topic"), "cannot match"),
        (request(BACKLOG, "AND project = other"), "cannot match"),
        (request(BACKLOG, "AND resource.type != pubsub_subscription AND resource.labels.subscription_id = a"), "cannot match"),
        (request("subscription/unacked_bytes_by_region", r#"metric.labels.region = starts_with("europe")"#), "cannot match"),
        (backlog(json!({"interval": {}})), "interval.end_time"),
        (backlog(json!({"interval": interval(SystemTime::now() - hours, 60)})), "only the last hour"),
        (backlog(json!({"interval": interval(SystemTime::now() + hours, 60)})), "in the future"),
        (aggregated(BACKLOG, "ALIGN_RATE", "REDUCE_NONE"), "ALIGN_RATE is not supported for a GAUGE"),
        (aggregated(PUBLISHED, "ALIGN_NEXT_OLDER", "REDUCE_NONE"), "ALIGN_NEXT_OLDER is not supported for a DELTA"),
        (aggregated(BACKLOG, "ALIGN_MAX", "REDUCE_PERCENTILE_99"), "REDUCE_PERCENTILE_99 is not supported"),
        (aggregated(BACKLOG, "ALIGN_NONE", "REDUCE_SUM"), "requires an aligner"),
        (grouped, "resource.labels.zone is not supported"),
        (period("0s"), "from 60 seconds to one hour"),
        (period("-60s"), "from 60 seconds to one hour"),
        (period("86400s"), "from 60 seconds to one hour"),
        (backlog(json!({"secondaryAggregation": {"perSeriesAligner": "ALIGN_MAX"}})), "secondary_aggregation.alignment_period"),
        (twice(json!({"perSeriesAligner": "ALIGN_MAX", "alignmentPeriod": "400s"})), "must be a multiple"),
        (
            twice(json!({"crossSeriesReducer": "REDUCE_MAX", "groupByFields": ["resource.subscription_id"]})),
            "subscription_id is not",
        ),
        (aggregated(PUBLISHED, "ALIGN_INTERPOLATE", "REDUCE_NONE"), "ALIGN_INTERPOLATE is not supported for a DELTA"),
        (request(PUBLISHED, "metadata.system_labels.topic_id = a"), "topic_id is not supported"),
        (request(ACKS, "metric.labels.delivery_type = mail"), "one of pull, push"),
        (backlog(json!({"orderBy": "value"})), "order_by"),
        (backlog(json!({"pageSize": -1})), "page_size"),
        (backlog(json!({"pageToken": "?"})), "page_token"),
    ];
    let others = [
        (request("subscription/ack_latencies", ""), Code::NotFound, "subscription/backlog_bytes"),
        (backlog(json!({"filter": r#"metric.type = "custom.googleapis.com/a""#})), Code::PermissionDenied, "serves only"),
        (
            backlog(json!({"filter": r#"metric.type = "custom.googleapis.com/a" metric.label.n > 1"#})),
            Code::PermissionDenied,
            "serves only",
        ),
    ];
    let cases: Vec<_> =
        invalid.into_iter().map(|(request, cause)| (request, Code::InvalidArgument, cause)).chain(others).collect();

    for api in fixture.apis().await {
        let client = Monitoring::like(&api, api.address());
        for (request, code, cause) in &cases {
            let failure = client.list(request.clone()).await.unwrap_err();
            assert!(failure.code == *code && failure.message.contains(cause), "{request}: {failure:?}");
        }
    }

    let address = fixture.nodes[0].address;
    assert_eq!(reject(address, &format!("/{SERVICE}/CreateTimeSeries")).await.code(), Code::PermissionDenied);
    assert_eq!(rest::json(address, "POST", "/v3/projects/shop/timeSeries", json!({})).await.status, 404);
}

/// The error of a gRPC method that has no descriptor.
async fn reject(address: SocketAddr, method: &str) -> tonic::Status {
    let mut grpc = tonic::client::Grpc::new(channel(address));
    grpc.ready().await.unwrap();
    grpc.unary(tonic::Request::new(bytes::Bytes::new()), method.parse().unwrap(), Raw).await.unwrap_err()
}

async fn query_languages_get_an_error_that_names_kedas_remedy(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let address = fixture.nodes[0].address;
    let has_remedy = |message: &str| message.contains("gcp-pubsub") && message.contains("type external");

    let status = reject(address, "/google.monitoring.v3.QueryService/QueryTimeSeries").await;
    assert!(status.code() == Code::Unimplemented && has_remedy(status.message()), "{status}");

    for path in ["/v3/projects/shop/timeSeries:query", "/v1/projects/shop/location/global/prometheus/api/v1/query"] {
        let failure = rest::failure(&rest::json(address, "POST", path, json!({})).await);
        assert!(failure.code == Code::NotFound && has_remedy(&failure.message), "{failure:?}");
    }
}

#[tokio::test]
async fn a_period_may_have_a_plus_sign() {
    let emulator = Emulator::start();
    let [api, _] = emulator.apis().await;
    create_backlogs(&api).await;

    let mut query = Vec::new();
    rest::flatten("", &request(BACKLOG, ""), &mut query);
    let path = format!("/v3/{}/timeSeries?{}&aggregation.perSeriesAligner=ALIGN_MEAN", api.parent(), query.join("&"));

    for (period, status) in [("%2B60s", 200), ("+60s", 200), ("%2B60.500s", 200), ("%2B%2B60s", 400), ("%2B-60s", 400)] {
        let answer = rest::get(api.address(), &format!("{path}&aggregation.alignmentPeriod={period}")).await;
        assert_eq!(answer.status, status, "{period}");
        assert!(status != 200 || values(&answer.json())[0][0] == 6.0, "{}", answer.json());
    }
}

#[tokio::test]
async fn series_are_selected_and_grouped_by_topic_and_delivery_type() {
    const TOPIC: &str = "metadata.system_labels.topic_id";
    let emulator = Emulator::start();

    for api in emulator.apis().await {
        create_backlogs(&api).await;
        let refunds = api.create_topic("refunds").await;
        let ledger = api.create_subscription("ledger", &refunds).await;
        api.publish_texts(&refunds, &["a", "b", "c"]).await;
        api.ack(&ledger, &api.pull(&ledger, 1).await).await;
        let push = PushConfig { push_endpoint: format!("http://{}/", api.address()), ..Default::default() };
        api.create_subscription_with("hook", &refunds, |subscription| subscription.push_config = Some(push)).await;

        let client = Monitoring::like(&api, api.address());
        let selected =
            async |metric, condition: &str| subscription_ids(&client.list(request(metric, condition)).await.unwrap()).join(" ");
        assert_eq!(selected(BACKLOG, &format!("{TOPIC} = refunds")).await, "hook ledger");
        assert_eq!(selected(ACKS, "metric.label.delivery_type = push").await, "hook");

        let mut by_type = aggregated(ACKS, "ALIGN_DELTA", "REDUCE_SUM");
        by_type["aggregation"]["groupByFields"] = json!(["metric.label.delivery_type"]);
        let response = client.list(by_type).await.unwrap();
        assert_eq!(values(&response), [[1.0], [0.0]]);
        assert_eq!(response["timeSeries"][1]["metric"]["labels"], json!({"delivery_type": "push"}));

        let mut by_topic = aggregated(BACKLOG, "ALIGN_NEXT_OLDER", "REDUCE_SUM");
        by_topic["aggregation"]["groupByFields"] = json!([TOPIC]);
        let page = client.list(with(by_topic.clone(), json!({"pageSize": 1}))).await.unwrap();
        let next = client.list(with(by_topic.clone(), json!({"pageToken": page["nextPageToken"]}))).await.unwrap();
        assert_eq!([values(&page), values(&next)], [[[9.0]], [[2.0]]]);
        assert_eq!(next["timeSeries"][0]["metadata"], json!({"systemLabels": {"topic_id": "refunds"}}));

        let mean =
            client.list(with(by_topic, json!({"secondaryAggregation": {"crossSeriesReducer": "REDUCE_MEAN"}}))).await.unwrap();
        assert_eq!(values(&mean), [[5.5]]);
        assert_eq!(mean["timeSeries"][0]["metadata"], Value::Null);

        // GetSubscription does not show the name of a deleted topic either.
        api.delete_topic(&refunds).await;
        assert_eq!(selected(BACKLOG, &format!("{TOPIC} = refunds")).await, "");
        assert_eq!(selected(BACKLOG, &format!("{TOPIC} = _deleted-topic_")).await, "hook ledger");

        let mut interpolated = aggregated(BACKLOG, "ALIGN_INTERPOLATE", "REDUCE_MAX");
        interpolated["aggregation"]["alignmentPeriod"] = json!("90s");
        assert_eq!(client.values(interpolated).await[0][0], 6.0);
    }
}

#[tokio::test]
async fn filters_select_series() {
    let emulator = Emulator::start();

    for api in emulator.apis().await {
        create_backlogs(&api).await;
        let client = Monitoring::like(&api, api.address());

        for (condition, expected) in [
            (r#"AND resource.label.ID = "billing""#, "billing"),
            (r#"resource.type="pubsub_subscription" resource.label."ID"="audit""#, "audit"),
            ("AND resource.labels.ID != billing-eu", "audit billing"),
            (r#"AND NOT resource.labels.ID = one_of("audit","billing")"#, "billing-eu"),
            (r#"AND (resource.labels.ID = starts_with("bill"))"#, "billing billing-eu"),
            (r#"AND resource.labels.ID = ends_with("ing")"#, "billing"),
            (r#"AND resource.labels.ID = has_substring("ng-")"#, "billing-eu"),
            (r#"AND resource.labels.ID = monitoring.regex.full_match("a\\w+|billing")"#, "audit billing"),
            ("AND resource.ID = audit OR resource.ID = billing AND resource.ID != audit", "billing"),
            (r#"AND resource.labels.ID = "missing""#, ""),
        ] {
            let response = client.list(request(BACKLOG, &condition.replace("ID", "subscription_id"))).await.unwrap();
            assert_eq!(subscription_ids(&response).join(" "), expected, "{condition}");
        }

        let metric = "subscription/num_unacked_messages_by_region";
        for (condition, region) in [("", "global"), ("metric.labels.region = europe-west1", "europe-west1")] {
            let response = client.list(with(request(metric, condition), json!({"view": "HEADERS"}))).await.unwrap();
            let expected = json!({
                "metric": {"type": format!("pubsub.googleapis.com/{metric}"), "labels": {"region": region}},
                "resource": {"type": "pubsub_subscription", "labels": {"project_id": api.project, "subscription_id": "audit"}},
                "metricKind": "GAUGE",
                "valueType": "INT64",
            });
            assert_eq!(response["timeSeries"][0], expected);
        }
    }
}

#[tokio::test]
async fn reducers_combine_series() {
    let emulator = Emulator::start();

    for api in emulator.apis().await {
        create_backlogs(&api).await;
        let client = Monitoring::like(&api, api.address());

        for (reducer, expected, value_type) in [
            ("REDUCE_SUM", 9.0, "INT64"),
            ("REDUCE_MIN", 0.0, "INT64"),
            ("REDUCE_MAX", 6.0, "INT64"),
            ("REDUCE_COUNT", 3.0, "INT64"),
            ("REDUCE_MEAN", 3.0, "DOUBLE"),
            ("REDUCE_STDDEV", 6f64.sqrt(), "DOUBLE"),
        ] {
            let response = client.list(aggregated(BACKLOG, "ALIGN_NEXT_OLDER", reducer)).await.unwrap();
            let [series] = &values(&response)[..] else { panic!("{response}") };
            assert!((series[0] - expected).abs() < 1e-9, "{reducer}: {response}");
            assert_eq!(response["timeSeries"][0]["valueType"], value_type);
            assert_eq!(response["timeSeries"][0]["resource"]["labels"], json!({"project_id": api.project}));
        }

        let mut grouped = aggregated(BACKLOG, "ALIGN_NEXT_OLDER", "REDUCE_SUM");
        grouped["aggregation"]["groupByFields"] = json!(["resource.label.subscription_id"]);
        let response = client.list(grouped).await.unwrap();
        assert_eq!(subscription_ids(&response), ["audit", "billing", "billing-eu"]);
        assert_eq!(values(&response), [[6.0], [3.0], [0.0]]);
    }
}

#[tokio::test]
async fn aligners_combine_minutes_and_pages_return_every_point() {
    let emulator = Emulator::start();
    let apis = emulator.apis().await;

    for (minute, messages) in [6, 0, 3].into_iter().enumerate() {
        for api in &apis {
            for id in ["orders", "refunds"] {
                let topic = if minute == 0 { api.create_topic(id).await } else { api.topic(id) };
                if messages > 0 {
                    api.publish_texts(&topic, &vec!["a"; messages]).await;
                }
            }
        }
        if minute < 2 {
            emulator.advance("60s").await;
        }
    }

    for api in &apis {
        let client = Monitoring::like(api, api.address());
        let raw = client.list(request(PUBLISHED, "")).await.unwrap();
        assert_eq!(values(&raw), [[3.0, 0.0, 6.0]; 2]);
        let [newest, older] = [0, 1].map(|index| &raw["timeSeries"][0]["points"][index]["interval"]);
        assert_eq!(time(&newest["startTime"]) + Duration::from_secs(60), time(&newest["endTime"]));
        assert_eq!(newest["startTime"], older["endTime"]);

        for (aligner, expected, kind) in [
            ("ALIGN_DELTA", 9.0, "DELTA"),
            ("ALIGN_SUM", 9.0, "DELTA"),
            ("ALIGN_MIN", 0.0, "DELTA"),
            ("ALIGN_MAX", 6.0, "DELTA"),
            ("ALIGN_COUNT", 3.0, "DELTA"),
            ("ALIGN_MEAN", 3.0, "DELTA"),
            ("ALIGN_STDDEV", 6f64.sqrt(), "DELTA"),
            ("ALIGN_RATE", 0.05, "GAUGE"),
        ] {
            let response = client.list(aggregated(PUBLISHED, aligner, "REDUCE_NONE")).await.unwrap();
            assert!((values(&response)[0][0] - expected).abs() < 1e-9, "{aligner}: {response}");
            assert_eq!(response["timeSeries"][0]["metricKind"], kind);
        }

        let mut halves = aggregated(PUBLISHED, "ALIGN_DELTA", "REDUCE_SUM");
        halves["aggregation"]["alignmentPeriod"] = json!("120s");
        assert_eq!(client.values(halves.clone()).await, [[6.0, 12.0]]);
        halves["aggregation"]["alignmentPeriod"] = json!("90s");
        assert_eq!(client.values(halves).await, [[6.0, 12.0]]);

        let rate = json!({"alignmentPeriod": "60s", "perSeriesAligner": "ALIGN_RATE"});
        let peak = json!({"alignmentPeriod": "120s", "perSeriesAligner": "ALIGN_MAX", "crossSeriesReducer": "REDUCE_SUM"});
        let both = with(request(PUBLISHED, ""), json!({"aggregation": rate, "secondaryAggregation": peak}));
        let response = client.list(both).await.unwrap();
        assert_eq!((values(&response), &response["unit"]), (vec![vec![0.1, 0.2]], &json!("1/s")));
        assert_eq!(client.values(with(request(PUBLISHED, ""), json!({"secondaryAggregation": peak}))).await, [[6.0, 12.0]]);

        for (fields, expected) in [
            (json!({"pageSize": 2}), json!([[[3.0, 0.0]], [[6.0]], [[3.0, 0.0]], [[6.0]]])),
            (json!({"pageSize": 5}), json!([[[3.0, 0.0, 6.0]], [[3.0, 0.0, 6.0]]])),
            (json!({"pageSize": 6}), json!([[[3.0, 0.0, 6.0], [3.0, 0.0, 6.0]]])),
            (json!({"pageSize": 1, "view": "HEADERS"}), json!([[[]], [[]]])),
        ] {
            let mut request = with(request(PUBLISHED, ""), fields);
            let mut pages = Vec::new();
            while pages.is_empty() || request["pageToken"].is_string() && pages.len() < 10 {
                let page = client.list(request.clone()).await.unwrap();
                pages.push(values(&page));
                request["pageToken"] = page["nextPageToken"].clone();
            }
            assert_eq!(json!(pages), expected);
        }
    }
}

#[tokio::test]
async fn the_emulator_is_exact_and_follows_its_clock() {
    let emulator = Emulator::start();

    for api in emulator.apis().await {
        let client = Monitoring::like(&api, api.address());
        let newest = async |metric| client.values(request(metric, "")).await[0][0];
        let (topic, subscription) = api.pair().await;

        for count in [1.0, 2.0, 3.0] {
            api.publish_texts(&topic, &["a"]).await;
            assert_eq!([newest(BACKLOG).await, newest(PUBLISHED).await], [count; 2]);
        }
        api.ack(&subscription, &api.pull(&subscription, 1).await).await;
        assert_eq!([newest(BACKLOG).await, newest("subscription/ack_message_count").await], [2.0, 1.0]);

        emulator.advance("3h").await;
        let now = time(&emulator.get("/emulator/clock").await["now"]);
        for end in [now, SystemTime::now()] {
            let age = with(request("subscription/oldest_unacked_message_age", ""), json!({"interval": interval(end, 60)}));
            let response = client.list(age).await.unwrap();
            assert!((10_800.0..11_400.0).contains(&values(&response)[0][0]), "{response}");
        }
        assert_eq!(newest(PUBLISHED).await, 0.0);

        let skipped = with(request(BACKLOG, ""), json!({"interval": interval(now - Duration::from_secs(600), 60)}));
        assert_eq!(client.list(skipped).await.unwrap_err().code, Code::OutOfRange);

        // The next round shows that the figures are exact again after the clock has been set back.
        assert!(emulator.post("/reset", json!({})).await.status.is_success());
        assert!(client.values(request(BACKLOG, "")).await.is_empty());
    }
}
