//! Message transforms of topics and subscriptions.

use landline::api::proto::pubsub::{
    DeadLetterPolicy, JavaScriptUdf, MessageTransform, PushConfig, RetryPolicy, Subscription, Topic, UpdateTopicRequest,
    message_transform::Transform,
};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Fixture, Received, api::publish_request, mask, message, message::Build, message::texts, rest, seconds,
        sink::Sink, wait::SOON,
    },
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_topic_transforms_what_it_stores,
    a_subscription_transforms_what_it_delivers,
    failing_transforms_lead_to_dead_letters_that_say_why,
    illegal_messages_of_transforms_are_not_delivered,
    a_key_waits_for_its_message_that_no_transform_lets_pass,
    pushes_are_transformed,
    binary_data_passes_and_a_missing_return_fails,
    exactly_once_holds_with_a_transform,
    a_disabled_transform_is_compiled_only_when_it_is_enabled,
    enlarged_messages_are_spread_over_several_responses,
);
for_one_backend!(
    hostile_functions_leave_the_server_well,
    looping_functions_run_one_at_a_time_with_pauses,
    transforms_are_checked_when_they_are_set,
    dates_are_in_utc_and_other_zones_are_rejected,
    transforms_can_be_checked_and_tried_over_rest,
);
for_one_backend!(
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    workers_are_stopped_replaced_and_end_with_the_node,
    slow_functions_run_at_the_priority_of_the_node,
);

fn udf(name: &str, code: &str) -> MessageTransform {
    let udf = JavaScriptUdf { function_name: name.into(), code: code.into() };
    MessageTransform { transform: Some(Transform::JavascriptUdf(udf)), ..Default::default() }
}

/// Drops `drop`, throws on `bad`, puts an exclamation mark behind the rest.
const MIXED: &str = "function f(message, metadata) {
    if (message.data === 'drop') return null;
    if (message.data === 'bad') throw new Error('will not');
    return { data: message.data + '!', attributes: { ...message.attributes, id: String(metadata.message_id) } };
}";

async fn shaped_topic(api: &Api, id: &str, transforms: Vec<MessageTransform>) -> String {
    api.ok(Topic { name: api.topic(id), message_transforms: transforms, ..Default::default() }).await.name
}

async fn shaped(api: &Api, set: impl FnOnce(&mut Subscription)) -> (String, String) {
    api.pair_with(|s| {
        s.message_transforms = vec![udf("f", MIXED)];
        set(s);
    })
    .await
}

async fn dates_are_in_utc_and_other_zones_are_rejected(backend: Backend) {
    let fixture = Fixture::try_start_in(backend, &[], |_| vec!["env".to_owned(), "TZ=JST-9".to_owned()]).unwrap();
    let code = "function f(m) {
        const time = new Date(m.data);
        return { data: [time.toISOString(), time.getHours(), time.toLocaleDateString('en-US', { timeZone: 'UTC' })].join(' ') };
    }";

    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| s.message_transforms = vec![udf("f", code)]).await;
        for spelling in ["2026-05-04 10:20:30-07:00", "2026-05-04 10:20:30 -0700", "2026-05-04T17:20:30"] {
            api.publish_texts(&topic, &[spelling]).await;
            assert_eq!(api.take(&subscription).await.text(), "2026-05-04T17:20:30.000Z 17 5/4/2026", "{spelling}");
        }

        let message_transforms = vec![udf("f", &code.replace("UTC", "Asia/Tokyo"))];
        let zoned = Topic { name: api.topic("zoned"), message_transforms: message_transforms.clone(), ..Default::default() };
        let reader = Subscription { name: api.subscription("zoned"), topic, message_transforms, ..Default::default() };
        for failure in [api.failure(zoned).await, api.failure(reader).await] {
            assert!(failure.code == Code::FailedPrecondition && failure.message.contains("timeZone (line 3)"), "{failure:?}");
        }
    }
}

/// It opens no broker, so it cannot know whether the function is stored.
#[test]
fn check_config_only_warns_of_an_unsupported_locale() {
    let directory = tempfile::tempdir().unwrap();
    let function = json!({"functionName": "f", "code": "const f = (m) => ({ data: m.data.toLocaleUpperCase('tr') })"});
    let topic = json!({"name": "projects/shop/topics/orders", "messageTransforms": [{"javascriptUdf": function}]});
    std::fs::write(directory.path().join("preload.json"), json!({"topics": [topic]}).to_string()).unwrap();

    let mut command = std::process::Command::new(crate::fixture::node::binary());
    let output = command.args(["check-config", "--set", "PRELOAD_FILE=preload.json"]).current_dir(&directory).output().unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("toLocaleUpperCase"), "{output:?}");
}

async fn a_topic_transforms_what_it_stores(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let topic = shaped_topic(&api, "shaped", vec![udf("f", MIXED)]).await;
        let one = api.create_subscription("one", &topic).await;
        let filtered = api.create_subscription_with("two", &topic, |s| s.filter = "attributes:id".into()).await;
        let ids = api.publish(&topic, [message("a"), message("drop"), message("b")]).await;
        assert_eq!(ids.len(), 3);
        // The filter sees what the transform made.
        for subscription in [&one, &filtered] {
            let pulled = api.pull(subscription, 2).await;
            assert_eq!(texts(&pulled), ["a!", "b!"]);
            assert_eq!(pulled[0].id(), ids[0]);
            api.ack(subscription, &pulled).await;
        }
        assert_eq!(api.publish(&topic, [message("drop")]).await.len(), 1);
        let refused = api.failure(publish_request(&topic, [message("c"), message("bad")])).await;
        assert_eq!(refused.code, Code::InvalidArgument);
        assert!(refused.message.contains("message transform f: Error: will not"), "{refused:?}");
        let topic_now = Topic { name: topic.clone(), ..Default::default() };
        api.ok(UpdateTopicRequest { topic: Some(topic_now), update_mask: Some(mask(&["message_transforms"])) }).await;
        api.publish_texts(&topic, &["bad"]).await;
        assert_eq!(api.take(&one).await.text(), "bad");
    }
}

async fn a_subscription_transforms_what_it_delivers(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, subscription) = shaped(&api, |s| s.enable_message_ordering = true).await;
        let plain = api.create_subscription("plain", &topic).await;
        let sent = ["a", "drop", "b", "drop"].map(|text| message(text).key("k"));
        let ids = api.publish(&topic, sent).await;
        let first = api.take(&subscription).await;
        assert_eq!((first.text(), first.id(), &first.message.attributes["id"]), ("a!", ids[0].as_str(), &ids[0]));
        assert_eq!(first.message.ordering_key, "k");
        api.ack(&subscription, [&first]).await;
        let second = api.take(&subscription).await;
        assert_eq!(second.text(), "b!");
        api.ack(&subscription, [&second]).await;
        assert_eq!(texts(&api.pull(&plain, 4).await), ["a", "drop", "b", "drop"]);
        let mut stream = api.stream(&subscription).await;
        api.publish(&topic, [message("drop"), message("c")]).await;
        let streamed = stream.message().await;
        assert_eq!(streamed.text(), "c!");
        stream.ack(&streamed);
        // What was dropped is acknowledged: nothing comes but the next message.
        api.publish(&topic, [message("d")]).await;
        assert_eq!(stream.message().await.text(), "d!");
    }
}

/// Publishes "bad" and "good" to a subscription with dead letters: what "bad" becomes, and the text of what is delivered.
async fn bad_and_good(api: &Api, set: impl FnOnce(&mut Subscription)) -> (Received, String) {
    let dead = api.create_topic("dead").await;
    let graveyard = api.create_subscription("graveyard", &dead).await;
    let (topic, subscription) = shaped(api, |s| {
        s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 });
        s.retry_policy = Some(RetryPolicy { minimum_backoff: Some(seconds(0)), maximum_backoff: Some(seconds(0)) });
        set(s);
    })
    .await;
    let mut stream = api.stream(&subscription).await;
    api.publish(&topic, [message("bad"), message("good")]).await;
    let good = stream.message().await;
    stream.ack(&good);
    let letter = api.take(&graveyard).await;
    assert_eq!(letter.text(), "bad");
    (letter, good.text().to_owned())
}

async fn failing_transforms_lead_to_dead_letters_that_say_why(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (letter, delivered) = bad_and_good(&api, |_| {}).await;
    assert_eq!(delivered, "good!");
    let attributes = &letter.message.attributes;
    assert_eq!(attributes["CloudPubSubDeadLetterSourceDeliveryCount"], "5");
    let why = &attributes["CloudPubSubDeadLetterSourceDeliveryErrorMessage"];
    assert!(why.contains("message transform f: Error: will not"), "{why}");
}

async fn illegal_messages_of_transforms_are_not_delivered(backend: Backend) {
    const LONG: &str = "function f(m) { if (m.data === 'bad') m.attributes.a = 'x'.repeat(1025); return m; }";
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (letter, delivered) = bad_and_good(&api, |s| s.message_transforms = vec![udf("f", LONG)]).await;
    assert_eq!(delivered, "good");
    let why = &letter.message.attributes["CloudPubSubDeadLetterSourceDeliveryErrorMessage"];
    assert!(why.contains("The value of attribute 'a' is too long"), "{why}");
}

async fn a_key_waits_for_its_message_that_no_transform_lets_pass(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead = api.create_topic("dead").await;
    let graveyard = api.create_subscription("graveyard", &dead).await;
    let topic = api.create_topic("topic").await;
    for exactly_once in [false, true] {
        let subscription = api
            .create_subscription_with(&format!("sub-{exactly_once}"), &topic, |s| {
                s.message_transforms = vec![udf("f", MIXED)];
                s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 });
                s.enable_message_ordering = true;
                s.enable_exactly_once_delivery = exactly_once;
            })
            .await;
        let mut stream = api.stream(&subscription).await;
        let sent = [message("bad").key("k"), message("behind").key("k"), message("other").key("j")];
        api.publish(&topic, sent).await;
        for expected in ["other!", "behind!"] {
            let received = stream.message().await;
            assert_eq!(received.text(), expected);
            stream.ack(&received);
        }
        assert_eq!(api.take(&graveyard).await.text(), "bad");
        api.delete_subscription(&subscription).await;
    }
}

async fn pushes_are_transformed(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let sink = Sink::start().await;
    let config = PushConfig { push_endpoint: sink.url("/"), ..Default::default() };
    let (topic, _) = shaped(&api, |s| s.push_config = Some(config)).await;
    let ids = api.publish(&topic, [message("drop"), message("a")]).await;
    let pushed = sink.next().await;
    assert_eq!(pushed.text(), "a!");
    assert_eq!(pushed.json()["message"]["messageId"], ids[1].as_str());
    api.publish(&topic, [message("drop"), message("b")]).await;
    assert_eq!(sink.next().await.text(), "b!");
}

async fn exactly_once_holds_with_a_transform(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = shaped(&api, |s| s.enable_exactly_once_delivery = true).await;
    let mut stream = api.stream(&subscription).await;
    api.publish(&topic, [message("drop"), message("a")]).await;
    let received = stream.message().await;
    assert_eq!(received.text(), "a!");
    stream.ack(&received);
    let confirmed = stream.response(SOON).await.unwrap().unwrap().acknowledge_confirmation.unwrap();
    assert_eq!(confirmed.ack_ids, [received.ack_id]);
    api.publish(&topic, [message("b")]).await;
    assert_eq!(stream.message().await.text(), "b!");
}

async fn binary_data_passes_and_a_missing_return_fails(backend: Backend) {
    const DATA: &[u8] = b"\x08\x96\x01";
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let mark = vec![udf(
            "f",
            "function f(m) { if (m.data !== 'forget') { m.attributes.n = (m.attributes.n ?? '') + 'x'; return m; } }",
        )];
        let topic = shaped_topic(&api, "shaped", mark.clone()).await;
        let subscription = api.create_subscription_with("one", &topic, |s| s.message_transforms = mark).await;
        let failure = api.failure(publish_request(&topic, [message("forget")])).await;
        assert!(failure.code == Code::InvalidArgument && failure.message.contains("returned nothing"), "{failure:?}");
        api.publish(&topic, [message(DATA)]).await;
        let received = api.take(&subscription).await.message;
        assert_eq!((&received.data[..], received.attributes["n"].as_str()), (DATA, "xx"));
    }
}

async fn hostile_functions_leave_the_server_well(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (plain, plain_sub) = api.pair().await;
    let before = fixture.nodes[0].resident_bytes();
    for (id, code) in [
        ("loop", "function f() { for (;;) { try { for (;;) {} } finally { continue; } } }"),
        ("memory", "function f() { const a = []; for (;;) a.push(new Uint8Array(1e6)); }"),
        ("depth", "function f() { return f() + 1; }"),
        ("pattern", "function f() { return /^(a+)+$/.test('a'.repeat(40) + 'b'); }"),
        ("getter", "function f() { return { get data() { for (;;) {} } }; }"),
        ("proto", "Object.prototype.then = Array.prototype.push = () => { for (;;) {} }; function f() { return {}; }"),
    ] {
        let topic = shaped_topic(&api, id, vec![udf("f", code)]).await;
        assert_eq!(api.fails(publish_request(&topic, [message("x")])).await, Code::InvalidArgument, "{id}");
    }
    api.publish_texts(&plain, &["fine"]).await;
    assert_eq!(api.take(&plain_sub).await.text(), "fine");
    let grown = fixture.nodes[0].resident_bytes().saturating_sub(before);
    assert!(grown < 256 << 20, "{grown} bytes more");
}

async fn transforms_are_checked_when_they_are_set(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let (topic, _) = api.pair().await;
        let cases = [
            (vec![udf("f", "function f(m) { return m +; }")], "(line 1, column ", Code::FailedPrecondition),
            (vec![udf("g", MIXED)], "no function 'g'", Code::FailedPrecondition),
            (vec![udf("f", MIXED), udf("f", MIXED)], "used twice", Code::InvalidArgument),
            (vec![MessageTransform::default()], "message_transforms[0]", Code::InvalidArgument),
        ];
        for (transforms, part, code) in cases {
            let name = api.topic("refused");
            let failure = api.failure(Topic { name, message_transforms: transforms.clone(), ..Default::default() }).await;
            assert!(failure.code == code && failure.message.contains(part), "{failure:?}");
            let name = api.subscription("refused");
            let request = Subscription { name, topic: topic.clone(), message_transforms: transforms, ..Default::default() };
            assert_eq!(api.fails(request).await, code);
        }
        let mut off = udf("g", "function g() { return null; }");
        off.disabled = true;
        let set = vec![udf("f", MIXED), off];
        let shaped = shaped_topic(&api, "shaped", set.clone()).await;
        assert_eq!(api.get_topic(&shaped).await.unwrap().message_transforms, set);
    }
}

async fn transforms_can_be_checked_and_tried_over_rest(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let transform = |code: &str| json!({ "javascriptUdf": { "functionName": "f", "code": code } });
    let call = async |method: &str, body: Value| {
        rest::json(api.address(), "POST", &format!("/v1/{}:{method}", api.parent()), body).await
    };
    let checked = call("validateMessageTransform", json!({ "messageTransform": transform(MIXED) })).await;
    assert_eq!(checked.success(), json!({}));
    let refused = call("validateMessageTransform", json!({ "messageTransform": transform("function f( {") })).await;
    assert_eq!(refused.error_status(), "FAILED_PRECONDITION");
    let list = json!({ "messageTransforms": [transform(MIXED)] });
    let tried = async |transforms: (&str, Value), data: &str| {
        let mut body = json!({ "message": { "data": data } });
        body[transforms.0] = transforms.1;
        call("testMessageTransforms", body).await.success()["transformedMessages"].clone()
    };
    // a, drop and bad.
    let passed = tried(("messageTransforms", list.clone()), "YQ==").await;
    assert_eq!(passed[0]["transformedMessage"]["data"], "YSE=");
    let filtered = tried(("messageTransforms", list.clone()), "ZHJvcA==").await;
    assert_eq!(filtered, json!([{ "filteredMessage": {} }]));
    let failed = tried(("messageTransforms", list), "YmFk").await;
    assert_eq!(failed[0]["failedMessage"]["error"]["code"], 3);
    assert!(failed[0]["failedMessage"]["error"]["message"].as_str().unwrap().contains("will not"));
    let topic = shaped_topic(&api, "shaped", vec![udf("f", MIXED)]).await;
    assert_eq!(tried(("topic", topic.clone().into()), "ZHJvcA==").await, json!([{ "filteredMessage": {} }]));
    let subscription = api.create_subscription("plain", &topic).await;
    assert_eq!(tried(("subscription", subscription.into()), "YQ==").await, Value::Null);
}

async fn a_disabled_transform_is_compiled_only_when_it_is_enabled(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let placeholder = vec![MessageTransform { disabled: true, ..udf("later", "...") }];
        let name = shaped_topic(&api, "shaped", placeholder.clone()).await;
        let subscription = api.create_subscription_with("one", &name, |s| s.message_transforms = placeholder).await;
        api.publish_texts(&name, &["a"]).await;
        assert_eq!(api.take(&subscription).await.text(), "a");
        let topic = Some(Topic { name, message_transforms: vec![udf("later", "...")], ..Default::default() });
        let failure = api.failure(UpdateTopicRequest { topic, update_mask: Some(mask(&["message_transforms"])) }).await;
        assert!(failure.message.contains("SyntaxError"), "{failure:?}");
    }
}

async fn enlarged_messages_are_spread_over_several_responses(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let enlarge = udf("f", "function f(m) { return { data: m.data.repeat(1.5e6) }; }");
    let (topic, subscription) = api.pair_with(|s| s.message_transforms = vec![enlarge]).await;
    let mut missing = api.publish_texts(&topic, &["a", "b", "c", "d", "e"]).await;
    crate::fixture::eventually("every message", SOON, async || {
        let pulled = api.pull_once(&subscription, 100).await;
        assert!(pulled.len() <= 2, "{} messages of 1.5 MB", pulled.len());
        missing.retain(|id| pulled.iter().all(|received| received.id() != id));
        missing.is_empty()
    })
    .await;
}

/// The parent of a process that is running.
fn parent_of(process: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| *state != "Z").and(fields.next())?.parse().ok()
}

async fn workers_are_stopped_replaced_and_end_with_the_node(backend: Backend) {
    use rustix::process::{Pid, Signal, kill_process};
    let mut fixture = Fixture::start(backend).await;
    let (api, node) = (fixture.api().await, fixture.nodes[0].id());
    let worker = || {
        let mut processes =
            std::fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        processes.find(|process| parent_of(*process) == Some(node))
    };
    let code = "function f(m) { if (m.data === 'spin') Array.prototype.reverse.call({ length: 2 ** 53 - 1 }); return m; }";
    let topic = shaped_topic(&api, "shaped", vec![udf("f", code)]).await;
    assert!(worker().is_some());
    let failure = api.failure(publish_request(&topic, [message("a"), message("spin")])).await;
    assert!(failure.message.contains("message transform f: the function took longer than"), "{failure:?}");
    assert_eq!(worker(), None);

    api.publish_texts(&topic, &["the function still serves other messages"]).await;
    kill_process(Pid::from_raw(worker().unwrap() as i32).unwrap(), Signal::KILL).unwrap();
    api.publish_texts(&topic, &["a killed worker fails no message"]).await;

    let last = worker().unwrap();
    fixture.nodes[0].kill();
    crate::fixture::eventually("the end of the worker", SOON, async || parent_of(last).is_none()).await;
}

const LOOPING: &str = "function f(m) { while (m.data === 'loop') {} return m; }";

/// With a lower priority, they would starve on a busy machine.
async fn slow_functions_run_at_the_priority_of_the_node(backend: Backend) {
    use rustix::process::{Pid, getpriority_process};
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let topic = shaped_topic(&api, "shaped", vec![udf("f", LOOPING)]).await;
    api.failure(publish_request(&topic, [message("loop")])).await;
    api.publish_texts(&topic, &["m"]).await;

    let node = fixture.nodes[0].id();
    let ids_in =
        |path: String| std::fs::read_dir(path).unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let workers = ids_in("/proc".into()).filter(|process| parent_of(*process) == Some(node));
    let threads = workers.flat_map(|worker| ids_in(format!("/proc/{worker}/task")));

    let niceness = |id: u32| getpriority_process(Pid::from_raw(id as i32)).unwrap();
    assert_eq!(threads.map(niceness).max(), Some(niceness(node)));
}

async fn looping_functions_run_one_at_a_time_with_pauses(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let topic = shaped_topic(&api, "shaped", vec![udf("f", LOOPING)]).await;
    let publish = || api.failure(publish_request(&topic, [message("loop")]));
    publish().await;

    let since = std::time::Instant::now();
    tokio::join!(publish(), publish());
    crate::fixture::wait::assert_not_before(since, 1.5, "two calls of 500 ms and a pause");
}
