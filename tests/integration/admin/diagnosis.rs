//! Stages each cause of a stuck subscription.

use std::time::Instant;

use landline::api::proto::pubsub::{
    DeadLetterPolicy, DetachSubscriptionRequest, ExpirationPolicy, JavaScriptUdf, ListSubscriptionsRequest, MessageTransform,
    PushConfig, RetryPolicy, Subscription, Topic, UpdateTopicRequest, message_transform::Transform,
};
use rustix::process::Signal;
use serde_json::json;

use super::*;
use crate::{
    fixture::{Stream, eventually, mask, message, message::Build, ports, seconds, sink::Sink},
    for_one_backend, for_two_nodes,
};

for_each_broker!(
    #[before_commit(Embedded)]
    delivery_failures_are_diagnosed,
    consumer_problems_are_diagnosed,
    unread_messages_are_shown,
    settings_are_diagnosed,
    the_source_of_dead_letters_is_flagged_and_their_holder_offers_a_redrive,
    all_subscriptions_are_checked_at_once,
);
for_two_nodes!(
    #[before_commit()]
    a_node_that_does_not_reply_is_reported_and_rejoins
);
for_one_backend!(a_denied_push_endpoint_is_diagnosed, contents_need_the_password, advice_fits_the_installation);
for_one_backend!(
    #[ignore = "needs libfaketime; run tests/run"]
    a_source_of_dead_letters_recovers,
    stalled_and_slow_consumers_are_diagnosed,
    a_stuck_key_is_told_from_a_busy_one,
    viewing_does_not_count_as_use
);

impl Site {
    /// Creates a topic and a subscription, and publishes `count` messages with one ordering key.
    async fn stage(&self, id: &str, count: usize, set: impl FnOnce(&mut Subscription)) -> String {
        let topic = self.api.create_topic(id).await;
        let configure = |subscription: &mut Subscription| {
            subscription.ack_deadline_seconds = 600;
            set(subscription);
        };
        let subscription = self.api.create_subscription_with(id, &topic, configure).await;
        self.api.publish(&topic, vec![message("secret-data").key("secret-key").attribute("region", "secret-place"); count]).await;
        subscription
    }

    /// Opens a stream and receives `count` messages without acknowledging them.
    async fn hold(&self, subscription: &str, limit: i64, count: usize) -> Stream {
        let opening = self.api.stream_with(subscription, |request| {
            (request.stream_ack_deadline_seconds, request.max_outstanding_messages) = (600, limit);
            request.client_id = format!("holder-{count}");
        });
        let mut stream = opening.await;
        stream.messages(count).await;
        stream
    }

    /// Waits until all nodes reply with exactly these causes, and the findings mention each part of `evidence`.
    pub(super) async fn expect(&self, subscription: &str, causes: &[&str], evidence: &[&str]) -> Value {
        let began = Instant::now();
        loop {
            let diagnosis = self.get(subscription, "diagnosis").await;
            let findings = diagnosis["findings"].to_string().replace("\\\"", "'");
            if diagnosis["nodes"].as_array().unwrap().len() == self.fixture.nodes.len()
                && column(&diagnosis["findings"], "cause") == causes
                && evidence.iter().all(|part| findings.contains(part))
            {
                return diagnosis;
            }
            assert!(began.elapsed() < SOON, "expected {causes:?} with {evidence:?}: {diagnosis:#}");
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    }

    /// Waits until a page of the console mentions each of `parts`.
    pub(super) async fn expect_page(&self, path: &str, parts: &[&str]) -> String {
        let (began, bearer) = (Instant::now(), format!("Bearer {PASSWORD}"));
        loop {
            let html = String::from_utf8(self.send("GET", path, &[("authorization", &bearer)], "").await.body.to_vec()).unwrap();
            if parts.iter().all(|part| html.contains(part)) {
                return html;
            }
            assert!(began.elapsed() < SOON, "expected {parts:?} in {path}: {html}");
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    }

    /// The largest value that any node reports.
    pub(super) async fn metric(&self, name: &str, id: &str) -> f64 {
        let sample = format!("landline_subscription_{name}{{project_id=\"{}\",subscription_id=\"{id}\"}} ", self.api.project);
        let mut largest = 0f64;
        for admin in &self.fixture.admins {
            let body = rest::get(admin.parse().unwrap(), "/metrics").await.body;
            let value = str::from_utf8(&body).unwrap().lines().find_map(|line| line.strip_prefix(&sample)).expect(&sample);
            largest = largest.max(value.parse().unwrap());
        }
        largest
    }
}

fn throwing(subscription: &mut Subscription) {
    let udf = JavaScriptUdf { function_name: "enrich".into(), code: "function enrich(m) { throw new Error(m.data); }".into() };
    subscription.message_transforms =
        vec![MessageTransform { transform: Some(Transform::JavascriptUdf(udf)), ..Default::default() }];
}

fn backing_off(ordered: bool) -> impl FnOnce(&mut Subscription) {
    move |subscription| {
        subscription.enable_message_ordering = ordered;
        subscription.retry_policy =
            Some(RetryPolicy { minimum_backoff: Some(seconds(600)), maximum_backoff: Some(seconds(600)) });
    }
}

fn pushing(push_endpoint: String) -> impl FnOnce(&mut Subscription) {
    |subscription| {
        subscription.push_config = Some(PushConfig { push_endpoint, ..Default::default() });
        subscription.ack_deadline_seconds = 10;
    }
}

impl Site {
    /// Creates the subscriptions `source` and `holder`, and dead-letters three messages.
    async fn stage_dead_letters(&self) -> [String; 2] {
        let dead = self.api.create_topic("dead").await;
        let holder = self.api.create_subscription("holder", &dead).await;
        let policy = DeadLetterPolicy { dead_letter_topic: dead, max_delivery_attempts: 5 };
        let source = self.stage("source", 3, |s| s.dead_letter_policy = Some(policy)).await;
        for _ in 0..5 {
            self.api.nack(&source, &self.api.pull(&source, 3).await).await;
        }
        [source, holder]
    }
}

async fn the_source_of_dead_letters_is_flagged_and_their_holder_offers_a_redrive(backend: Backend) {
    let site = Site::start(backend).await;
    let [source, holder] = site.stage_dead_letters().await;
    site.expect(&source, &["messages_dead_lettered"], &["error", "3 messages went to"]).await;
    site.expect(&holder, &["dead_letters_waiting"], &["warning", &source, "landline peek", "landline redrive"]).await;
    site.expect_page("/subscriptions?state=error", &[">source</a>", "of 1 match"]).await;
    site.expect_page("/subscriptions?state=warning", &[">holder</a>", "Dead letters are waiting"]).await;
    site.expect_page(&format!("/subscriptions/{}", short(&holder)), &["messages?redrive\">Search and redrive"]).await;
}

async fn a_source_of_dead_letters_recovers(backend: Backend) {
    let site = Site::launch(backend, &[], true).await;
    let [source, holder] = site.stage_dead_letters().await;
    site.expect(&source, &["messages_dead_lettered"], &["error"]).await;
    site.api.publish_texts(&site.api.topic("source"), &["good"]).await;
    site.api.ack(&source, &site.api.pull(&source, 1).await).await;
    site.expect(&source, &["messages_dead_lettered"], &["warning", "Some messages"]).await;
    site.set_clock(90);
    site.expect(&source, &[], &[]).await;
    // A topic can receive both kinds of messages.
    site.api.publish_texts(&site.api.topic("dead"), &["ordinary"; 4]).await;
    site.expect(&holder, &["no_consumer"], &[]).await;
}

async fn delivery_failures_are_diagnosed(backend: Backend) {
    let site = Site::launch(backend, &[("MIN_ACK_EXTENSION_SECONDS", "1")], false).await;
    let api = &site.api;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let timing_out = site.stage("timeout", 1, pushing(format!("http://{}/", silent.local_addr().unwrap()))).await;
    // The handshake gets no response, as behind a firewall. The ack deadline expires together with the connection timeout.
    let blocked = site.stage("blocked", 1, pushing(format!("https://{}/", silent.local_addr().unwrap()))).await;

    let transformed = site.stage("transform", 1, throwing).await;
    let mut stream = site.hold(&transformed, 10, 0).await;
    site.expect(&transformed, &["transform_failing"], &["enrich", "secret-data"]).await;
    assert!(site.metric("transform_failures_total", "transform").await >= 1.0);
    assert_mentions(&site.fixture.nodes.last().unwrap().log_tail(), &["a message transform fails"]);
    api.update_subscription(&transformed, &["message_transforms"], |_| {}).await.unwrap();
    api.ack(&transformed, [&stream.message().await]).await;
    site.expect(&transformed, &[], &[]).await;

    let ordered = site.stage("ordered", 900, backing_off(true)).await;
    let first = api.pull(&ordered, 1).await;
    api.nack(&ordered, &first).await;
    let _waiting = site.hold(&ordered, 1, 0).await;
    site.expect(&ordered, &["ordering_key_in_backoff"], &[first[0].id(), "'secret-key'", "blocks 899 later messages"]).await;
    assert_eq!(site.metric("num_delayed_messages", "ordered").await, 1.0);
    assert_eq!(site.metric("num_blocked_ordering_keys", "ordered").await, 1.0);
    let outcome = site.run(&["diagnose", &short(&ordered)]).await;
    assert_mentions(&outcome.stdout, &["900 unacknowledged", "1 in backoff", "ERROR ordering_key_in_backoff", "Remedy: "]);
    assert_eq!(outcome.code, 2);
    api.update_subscription(&ordered, &["retry_policy"], |_| {}).await.unwrap();
    assert_eq!(site.metric("num_delayed_messages", "ordered").await, 0.0);

    let nacked = site.stage("nacked", 2, backing_off(false)).await;
    api.nack(&nacked, &api.pull(&nacked, 2).await).await;
    site.expect(&nacked, &["messages_nacked"], &["2 messages in retry backoff"]).await;

    let expiring = site.stage("expiring", 2, |_| {}).await;
    api.extend(&expiring, &api.pull(&expiring, 2).await, 1).await;
    site.expect(&expiring, &["ack_deadlines_expiring"], &["2 ack deadlines expired"]).await;
    api.ack(&expiring, &api.pull(&expiring, 2).await).await;
    site.expect(&expiring, &[], &[]).await;

    let sink = Sink::start().await;
    sink.answer_all(403);
    let forbidden = site.stage("forbidden", 1, pushing(sink.url("/"))).await;
    site.expect(&forbidden, &["push_rejected"], &["HTTP 403", "audience"]).await;
    sink.answer_all(204);
    site.expect(&forbidden, &[], &[]).await;

    let refused = site.stage("refused", 1, pushing(format!("http://127.0.0.1:{}/?token=secret-token", ports::reserve()))).await;
    let diagnosis = site.expect(&refused, &["push_unreachable"], &["Connection refused"]).await;
    assert!(!diagnosis.to_string().contains("secret-token"), "{diagnosis}");
    site.expect(&timing_out, &["push_timeout"], &["10 seconds"]).await;
    site.expect(&blocked, &["push_unreachable"], &["the attempt to connect timed out", "network policy"]).await;
}

async fn consumer_problems_are_diagnosed(backend: Backend) {
    let site = Site::launch(backend, &[("MAX_INFLIGHT_PER_SUBSCRIPTION", "50")], false).await;
    let healthy = site.stage("healthy", 3, |_| {}).await;
    let _working = (site.hold(&healthy, 10, 3).await, site.hold(&healthy, 10, 0).await);
    let abandoned = site.stage("abandoned", 3, |_| {}).await;
    drop(site.hold(&abandoned, 1, 1).await);
    let limited = site.stage("limited", 20, |_| {}).await;
    let _limited = site.hold(&limited, 5, 5).await;
    let capped = site.stage("capped", 60, |_| {}).await;
    let _capped = site.hold(&capped, 100, 50).await;
    let hoarded = site.stage("hoarded", 40, |_| {}).await;
    let _hoarder = site.hold(&hoarded, 100, 40).await;
    let _idle = site.fixture.api_of_node(0, &site.api).await.stream(&hoarded).await;
    let hot = site.stage("hot", 40, |s| s.enable_message_ordering = true).await;
    let _hot = (site.hold(&hot, 20, 10).await, site.hold(&hot, 20, 0).await);
    let keyed = site.stage("keyed", 20, |s| s.enable_message_ordering = true).await;
    site.api.publish(&site.api.topic("keyed"), vec![message("m").key("other"); 20]).await;
    let _keyed = site.hold(&keyed, 16, 10).await;

    site.expect(&abandoned, &["no_consumer"], &["3 messages"]).await;
    site.expect(&limited, &["flow_control_limit"], &["'holder-5'", "5 of 5 messages"]).await;
    site.expect(&keyed, &["flow_control_limit"], &["of 16 messages"]).await;
    site.expect(&capped, &["in_flight_limit"], &["50 messages"]).await;
    site.expect(&hoarded, &["consumer_hoarding"], &["'holder-40'", "1 other stream"]).await;
    site.expect(&hot, &["hot_ordering_key"], &["40 of the 40", "'secret-key'"]).await;
    assert_eq!(site.metric("inflight_limit_ratio", "capped").await, 1.0);
    assert_eq!(site.metric("max_stream_outstanding_messages", "hoarded").await, 40.0);
    assert_eq!(site.json(0, &["diagnose", &healthy]).await[0]["findings"], json!([]));

    let consumers = site.get(&limited, "consumers").await["consumers"].take();
    assert_eq!(column(&consumers, "client_id"), ["holder-5"]);
    assert_mentions(&consumers.to_string(), &[r#""address":"127.0.0.1:"#, "tonic", r#""at_limit":true"#]);
    site.api.pull(&abandoned, 1).await;
    assert_eq!(column(&site.expect(&abandoned, &[], &[]).await["consumers"], "kind"), ["pull"]);
}

async fn unread_messages_are_shown(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair().await;
    let mut stream = crate::streams::unread_messages::open(&site.api, &subscription, 0).await;
    site.api.publish_texts(&topic, &["running"]).await;
    crate::streams::replaced_streams::read(&site.api, &subscription, &mut stream).await;
    site.api.publish_texts(&topic, &["waiting"]).await;
    let waiting = stream.message().await;

    let id = subscription.rsplit('/').next().unwrap();
    eventually("the metric counts it", SOON, async || site.metric("num_unread_messages", id).await == 1.0).await;
    let diagnosis = site.run(&["diagnose", &subscription]).await.stdout;
    assert_mentions(&diagnosis, &["Unread:       1 in flight", "library Go, 2 of 1000 outstanding, 1 unread"]);
    site.expect(&subscription, &[], &[]).await;

    let _idle = site.fixture.api_of_node(0, &site.api).await.stream(&subscription).await;
    let diagnosis =
        site.expect(&subscription, &["messages_unread"], &["The Go client at 127.0.0.1:", "set NumGoroutines to 1"]).await;
    assert_mentions(&diagnosis["consumers"].to_string(), &[r#""library":"Go""#, r#""library":"other""#]);

    site.api.extend(&subscription, [&waiting], 600).await;
    eventually("it is read", SOON, async || site.metric("num_unread_messages", id).await == 0.0).await;
    site.expect(&subscription, &[], &[]).await;
}

async fn settings_are_diagnosed(backend: Backend) {
    let site = Site::launch(backend, &[], backend == Backend::Embedded).await;
    let api = &site.api;
    let key = site.stage("key", 7, |s| s.filter = "attributes:regoin".into()).await;
    site.expect(&key, &["filter_matches_nothing"], &["7 messages", "the filter has 'regoin', the message 'region'"]).await;
    assert_eq!(site.metric("filtered_messages_total", "key").await, 7.0);
    let value = site.stage("value", 1, |s| s.filter = r#"attributes.region = "Secret-Place""#.into()).await;
    site.expect(&value, &["filter_matches_nothing"], &["the filter has 'Secret-Place'"]).await;
    // A match on any node shows that the filter is only selective.
    site.fixture.api_of_node(0, api).await.publish(&api.topic("key"), [message("m").attribute("regoin", "")]).await;
    api.take(&key).await;
    site.expect(&key, &[], &[]).await;

    let dead = api.create_topic("dead").await;
    let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
    let source = site.stage("source", 1, |s| s.dead_letter_policy = Some(policy)).await;
    for _ in 0..5 {
        api.nack(&source, &api.pull(&source, 1).await).await;
    }
    site.expect(&source, &["dead_letter_topic_unsubscribed"], &[&dead]).await;
    assert_eq!(site.metric("unsubscribed_dead_letters_total", "source").await, 1.0);
    let letters = api.create_subscription("letters", &dead).await;
    site.expect(&source, &[], &[]).await;
    api.delete_topic(&dead).await;
    site.expect(&source, &["dead_letter_topic_missing"], &[&dead]).await;
    site.expect(&letters, &["topic_deleted"], &[&dead]).await;
    api.ok(DetachSubscriptionRequest { subscription: key.clone() }).await;
    site.expect(&key, &["detached"], &[]).await;

    let old = site.stage("old", 1, |s| s.message_retention_duration = Some(seconds(3600))).await;
    site.expect(&old, &["no_consumer"], &[]).await;
    // Redis and PostgreSQL have their own clocks, so their record gets a retention period below the API's minimum.
    if let Some(redis) = &site.fixture.redis {
        let script =
            "redis.call('HSET', KEYS[1], ARGV[1], (redis.call('HGET', KEYS[1], ARGV[1]):gsub(':3600000,', ':1000,'))) return 1";
        redis.command(&["EVAL", script, "1", "gcp.catalog.{landline}:b:s", &old]).unwrap();
    } else if let Some(postgres) = &site.fixture.postgres {
        let sql =
            "UPDATE landline.records SET body = convert_to(replace(convert_from(body, 'UTF8'), ':3600000,', ':1000,'), 'UTF8')
                   WHERE kind = 'subscription'";
        postgres.connect("landline").await.batch_execute(sql).await.unwrap();
    } else {
        site.set_clock(3000);
        assert!((0.8..0.9).contains(&site.metric("retention_used_ratio", "old").await));
    }
    site.expect(&old, &["no_consumer", "backlog_near_retention"], &["will be deleted in"]).await;

    let topic = Topic { name: api.topic("old"), message_retention_duration: Some(seconds(36_000)), ..Topic::default() };
    api.ok(UpdateTopicRequest { topic: Some(topic), update_mask: Some(mask(&["message_retention_duration"])) }).await;
    site.expect(&old, &["no_consumer"], &[]).await;
    eventually("the ratio follows the topic", SOON, async || site.metric("retention_used_ratio", "old").await < 0.1).await;
}

async fn all_subscriptions_are_checked_at_once(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let healthy = site.stage("healthy", 1, |_| {}).await;
    let first_node = site.fixture.api_of_node(0, api).await;
    let _holding = site.hold(&healthy, 10, 1).await;
    let _other = first_node.stream_with(&healthy, |request| request.stream_ack_deadline_seconds = 600).await;
    let outcome = site.run(&["diagnose"]).await;
    assert_mentions(&outcome.stdout, &["Subscriptions checked: 1.", "No problems found."]);
    assert_eq!(outcome.code, 0);

    let abandoned = api.create_subscription("abandoned", &api.topic("healthy")).await;
    api.publish(&api.topic("healthy"), [message("m")]).await;
    let transformed = site.stage("transform", 1, throwing).await;
    let _stream = site.hold(&transformed, 10, 0).await;
    let filtered = site.stage("filtered", 1, |s| s.filter = "attributes:regoin".into()).await;
    // Only this subscription's messages show its problem.
    let nacked = site.stage("nacked", 2, backing_off(false)).await;
    api.nack(&nacked, &api.pull(&nacked, 2).await).await;
    let _waiting = site.hold(&nacked, 10, 0).await;

    let summaries =
        ["4 of 5 subscriptions", ">2 in error<", ">2 with warnings<", "transform enrich fails", "Consumers nack messages."];
    let overview = site.expect_page("/", &summaries).await;
    assert_eq!(overview.matches(&format!("<td>{}</td>", env!("CARGO_PKG_VERSION"))).count(), site.fixture.nodes.len());
    let list = site.expect_page("/subscriptions?state=error", &[">abandoned</a>", ">transform</a>", "of 2 matches"]).await;
    assert!(!list.contains(">nacked</a>"), "{list}");
    site.expect_page("/subscriptions?state=ok", &["ok</span></td><td>pull</td><td class=\"n\">2</td>", "of 1 match"]).await;
    let topic = format!("/topics/{}/healthy", api.project);
    site.expect_page(&topic, &["ok</span> 2 consumers", "error</span> 0 consumers"]).await;
    assert!(!site.expect_page(&format!("{topic}?state=ok"), &["2 consumers"]).await.contains("abandoned"));

    let all = site.json(2, &["diagnose"]).await[0].take();
    assert_eq!(column(&all["subscriptions"], "subscription"), [abandoned.as_str(), &transformed, &filtered, &nacked]);
    for entry in all["subscriptions"].as_array().unwrap() {
        let one = site.get(entry["subscription"].as_str().unwrap(), "diagnosis").await;
        assert_eq!(column(&entry["findings"], "cause"), column(&one["findings"], "cause"));
    }
    assert!(!all.to_string().contains("secret"), "{all}");
    assert_mentions(&site.run(&["diagnose"]).await.stdout, &["ERROR no_consumer", "In error: 2. With warnings: 2."]);

    api.delete_subscription(&transformed).await;
    api.ack(&abandoned, &api.pull(&abandoned, 1).await).await;
    site.expect_page("/subscriptions?state=error", &["No subscription is in this state."]).await;
}

async fn a_node_that_does_not_reply_is_reported_and_rejoins(backend: Backend) {
    let mut site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    let counts = |reply: Value| ["nodes", "unreachable_nodes"].map(|field| reply[field].as_array().unwrap().len());
    site.expect(&subscription, &[], &[]).await;
    site.fixture.nodes[1].signal(Signal::STOP);
    assert_eq!(counts(site.get(&subscription, "diagnosis").await), [1, 1]);
    assert_eq!(counts(site.get(&subscription, "diagnosis").await), [1, 0]);
    site.fixture.nodes[1].signal(Signal::CONT);
    site.expect(&subscription, &[], &[]).await;
    site.fixture.nodes[1].kill();
    site.expect_page("/", &["did not respond.", ">unreachable<"]).await;
    site.fixture.nodes[1].restart();
    site.expect(&subscription, &[], &[]).await;
    let is_clean = async || match (&site.fixture.redis, &site.fixture.postgres) {
        (Some(redis), _) => {
            let count = redis.command(&["ZLEXCOUNT", "gcp.catalog.{landline}:n:y", "[peers/nodes", "(peers/s"]).unwrap();
            count.trim().trim_start_matches(':') == "2"
        }
        (_, postgres) => {
            let sql = "SELECT FROM landline.records WHERE name BETWEEN 'peers/nodes' AND 'peers/s'";
            postgres.as_ref().unwrap().connect("landline").await.query(sql, &[]).await.unwrap().len() == 2
        }
    };
    eventually("only the two registrations remain", SOON, is_clean).await;
}

async fn a_denied_push_endpoint_is_diagnosed(backend: Backend) {
    let site = Site::launch(backend, &[("PUSH_INTERNAL_NETWORKS", "deny")], false).await;
    let sink = Sink::start().await;
    let denied = site.stage("denied", 1, pushing(sink.url("/"))).await;
    site.expect(&denied, &["push_not_sent"], &["127.0.0.1"]).await;
}

async fn advice_fits_the_installation(backend: Backend) {
    for (window, has_undo) in [("1h", true), ("0", false)] {
        let site = Site::launch(backend, &[("UNDO_WINDOW", window)], false).await;
        let expect = async |subscription: &str, cause: &str, evidence: &str| {
            let diagnosis = site.expect(subscription, &[cause], &[evidence]).await.to_string();
            assert_eq!(diagnosis.contains("landline undo"), has_undo, "{diagnosis}");
        };

        let dead = site.api.create_topic("dead").await;
        let letters = site.api.create_subscription("letters", &dead).await;
        let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
        let source = site.stage("source", 1, |s| s.dead_letter_policy = Some(policy)).await;
        site.api.take(&source).await;

        site.api.delete_topic(&dead).await;
        expect(&source, "dead_letter_topic_missing", "landline restore").await;
        expect(&letters, "topic_deleted", "has no topic").await;

        site.api.create_topic("dead").await;
        expect(&letters, "topic_deleted", "was deleted and created again").await;

        let (_, detached) = site.api.pair().await;
        site.api.ok(DetachSubscriptionRequest { subscription: detached.clone() }).await;
        expect(&detached, "detached", "It was detached").await;
    }
}

async fn contents_need_the_password(backend: Backend) {
    let site = Site::launch(backend, &[("ADMIN_PASSWORD_FILE", ""), ("ADMIN_HOSTS", "console.example")], false).await;
    let transformed = site.stage("transform", 1, throwing).await;
    let _stream = site.hold(&transformed, 1, 0).await;
    let ordered = site.stage("ordered", 2, backing_off(true)).await;
    site.api.nack(&ordered, &site.api.pull(&ordered, 1).await).await;
    let filtered = site.stage("filtered", 1, |s| s.filter = "attributes:regoin".into()).await;
    for (name, cause) in
        [(&ordered, "ordering_key_in_backoff"), (&transformed, "transform_failing"), (&filtered, "filter_matches_nothing")]
    {
        let diagnosis = site.expect(name, &[cause], &[]).await.to_string();
        assert!(!diagnosis.contains("secret") && !diagnosis.contains("region"), "{diagnosis}");
    }
    for (method, route) in [("GET", "messages"), ("GET", "tail"), ("POST", "redrive")] {
        assert_eq!(site.call(method, &ordered, route, "{}").await.status, 403, "{route}");
    }
}

async fn stalled_and_slow_consumers_are_diagnosed(backend: Backend) {
    let site = Site::launch(backend, &[("MAX_INFLIGHT_PER_SUBSCRIPTION", "4")], true).await;
    let stalled = site.stage("stalled", 2, |s| s.ack_deadline_seconds = 10).await;
    let _stream = site.hold(&stalled, 10, 2).await;
    let slow = site.stage("slow", 2, |_| {}).await;
    let at_limits = site.stage("at-limits", 8, |s| s.ack_deadline_seconds = 10).await;
    let _full = site.hold(&at_limits, 4, 4).await;
    let redelivered = site.stage("redelivered", 2, |s| s.ack_deadline_seconds = 10).await;
    site.api.nack(&redelivered, &site.api.pull(&redelivered, 2).await).await;
    let _successor = site.hold(&redelivered, 10, 2).await;
    site.set_clock(400);
    site.expect(&redelivered, &["consumer_hoarding"], &["without acknowledging"]).await;
    site.expect(&stalled, &["consumer_hoarding"], &["without acknowledging"]).await;
    // The flow control and in-flight limits are reached too, but raising them would not help.
    site.expect(&at_limits, &["consumer_hoarding"], &["4 of 4 messages"]).await;
    site.api.take(&slow).await;
    site.expect(&slow, &["slow_consumers"], &["behind"]).await;
}

async fn a_stuck_key_is_told_from_a_busy_one(backend: Backend) {
    let site = Site::launch(backend, &[], true).await;
    let ordered = |s: &mut Subscription| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 10);
    let (stuck, busy) = (site.stage("stuck", 30, ordered).await, site.stage("busy", 30, ordered).await);
    let (mut hung, mut slow) = (site.hold(&stuck, 1000, 0).await, site.hold(&busy, 1000, 0).await);
    let (held, buffered) = (hung.messages(30).await, slow.messages(30).await);
    site.set_clock(100);

    // The other keys of the subscription flow.
    site.api.publish(&site.api.topic("stuck"), [message("other").key("other")]).await;
    site.api.ack(&busy, &buffered[..1]).await;
    site.expect(&busy, &["hot_ordering_key"], &["29 of the 29"]).await;

    let causes = ["ordering_key_stuck"];
    site.api.ack(&stuck, [&hung.message().await]).await;
    site.expect(&stuck, &causes, &[held[0].id(), "'secret-key'", "29 later messages", "'holder-0'", "outstanding for 1"]).await;
}

async fn viewing_does_not_count_as_use(backend: Backend) {
    let mut site = Site::launch(backend, &[], true).await;
    let expiring = |s: &mut Subscription| s.expiration_policy = Some(ExpirationPolicy { ttl: Some(seconds(86_400)) });
    let (viewed, used) = (site.stage("viewed", 1, expiring).await, site.stage("used", 1, expiring).await);
    site.set_clock(23 * 3600);
    for route in ["diagnosis", "consumers", "messages"] {
        site.get(&viewed, route).await;
    }
    drop(site.tail(&[&viewed]).await);
    let bearer = format!("Bearer {PASSWORD}");
    assert_eq!(
        site.send("GET", &format!("/subscriptions/{}", short(&viewed)), &[("authorization", &bearer)], "").await.status,
        200
    );
    site.api.pull(&used, 1).await;
    site.set_clock(25 * 3600);
    // A node removes expired subscriptions soon after it starts.
    site.fixture.crash_and_restart();
    let api = site.fixture.api_of_node(0, &site.api).await;
    eventually("only the used subscription remains", SOON, async || {
        let listed = api.ok(ListSubscriptionsRequest { project: api.parent(), ..Default::default() }).await;
        listed.subscriptions.iter().map(|subscription| &subscription.name).eq([&used])
    })
    .await;
}
