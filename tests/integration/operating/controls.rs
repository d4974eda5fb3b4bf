//! What operators see of delayed delivery, pause and limits.

use landline::api::proto::pubsub::{DeadLetterPolicy, PushConfig, SeekRequest, seek_request::Target};
use prost_types::Timestamp;

use super::*;
use crate::{
    controls::{DELAYED, HOUR_MS, PAUSED, due_in, label, set_labels},
    fixture::{
        eventually, message,
        message::{Build, texts},
        sink::Sink,
        timestamp,
    },
};

for_each_broker!(
    scheduled_messages_are_no_backlog,
    a_pause_or_a_limit_is_named_as_the_cause,
    a_purge_warns_of_the_dead_letters_of_a_paused_subscription,
    a_seek_delivers_the_later_dead_letters_of_a_paused_subscription_again,
    an_undo_restores_the_dead_letters_of_a_paused_subscription
);
crate::for_one_backend!(
    the_cli_and_the_console_pause_and_resume,
    a_purge_says_how_many_scheduled_messages_it_removes,
    a_misspelled_label_is_reported
);

async fn scheduled_messages_are_no_backlog(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.enable_message_ordering = true;
        })
        .await;
    // No consumer has read them.
    api.publish(&topic, [due_in(HOUR_MS, "alone"), due_in(HOUR_MS, "first").key("k"), message("behind").key("k")]).await;
    let backlog = &site.expect(&subscription, &[], &[]).await["backlog"];
    assert_eq!(["messages", "scheduled", "in_backoff", "oldest_age_seconds"].map(|field| &backlog[field]), [0, 3, 0, 0]);
    for (name, value) in [
        ("num_scheduled_messages", 3.0),
        ("num_undelivered_messages", 0.0),
        ("num_delayed_messages", 0.0),
        ("num_blocked_ordering_keys", 0.0),
        ("oldest_unacked_message_age_seconds", 0.0),
    ] {
        assert_eq!(site.metric(name, "billing").await, value, "{name}");
    }
    let waited = site.run(&["wait", &subscription]).await;
    assert_eq!(waited.code, 0);
    assert_mentions(&waited.stderr, &["scheduled messages remain: 3"]);
    assert_eq!(site.run(&["diagnose"]).await.code, 0);
    assert_mentions(&site.run(&["diagnose", &subscription]).await.stdout, &["Scheduled:    3 "]);
    let messages = site.get(&subscription, "messages").await;
    assert_eq!(column(&messages["messages"], "state"), ["scheduled", "scheduled", "waiting_for_ordering_key"]);
    let page = format!("/subscriptions/{}", short(&subscription));
    site.expect_page(&page, &["<b>3</b><span>scheduled", "No delivery problems found"]).await;
    site.expect_page(&format!("{page}/messages"), &["scheduled for 20"]).await;
    site.expect_page("/subscriptions", &["+ 3 scheduled", "badge ok"]).await;

    api.publish(&topic, [message("unreadable").attribute("due", "<i>\u{1b}[2Jsoon")]).await;
    site.expect(&subscription, &["no_consumer"], &["has 1 message,"]).await;
    assert_eq!(site.run(&["wait", &subscription, "--timeout-seconds", "0"]).await.code, 1);
    api.take(&subscription).await;
    site.expect(&subscription, &["delivery_time_unreadable"], &["affected 1 message,", "[2Jsoon"]).await;
    assert!(!site.expect_page(&page, &["[2Jsoon"]).await.contains("<i>\\u"));
    assert!(!site.run(&["diagnose", &subscription]).await.stdout.contains('\u{1b}'));
}

async fn a_pause_or_a_limit_is_named_as_the_cause(backend: Backend) {
    let (site, sink) = (Site::start(backend).await, Sink::start().await);
    let api = &site.api;
    let (topic, paused) = api.pair_with(|s| label(s, &[PAUSED])).await;
    let capped = api.create_subscription_with("capped", &topic, |s| label(s, &[("landline-max-outstanding", "2")])).await;
    let paced = api
        .create_subscription_with("paced", &topic, |s| {
            label(s, &[("landline-push-rate", "1")]);
            s.push_config = Some(PushConfig { push_endpoint: sink.url("/"), ..Default::default() });
        })
        .await;
    api.publish(&topic, vec![message("m"); 700]).await;
    let mut stream = api.stream_with(&capped, |request| request.stream_ack_deadline_seconds = 600).await;
    stream.messages(2).await;

    site.expect(&paused, &["paused"], &["700 messages"]).await;
    site.expect(&capped, &["max_outstanding_limit"], &["landline-max-outstanding=2"]).await;
    site.expect(&paced, &["push_rate_limit"], &["landline-push-rate=1"]).await;
    assert_eq!([site.metric("paused", "billing").await, site.metric("paused", "capped").await], [1.0, 0.0]);
    assert_eq!(site.metric("inflight_limit_ratio", "capped").await, 1.0);
    site.expect_page("/subscriptions", &["The subscription is paused.", "Push is limited to 1 request per second."]).await;

    set_labels(api, &paused, &[]).await;
    site.expect(&paused, &["no_consumer"], &[]).await;
}

async fn the_cli_and_the_console_pause_and_resume(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let (_, subscription) = api.pair_with(|s| label(s, &[("team", "shop")])).await;
    let labels = async || serde_json::json!(api.get_subscription(&subscription).await.unwrap().labels);
    let steps = [
        ("pause", serde_json::json!({"landline-paused": "true", "team": "shop"}), "Resume delivery"),
        ("resume", serde_json::json!({"team": "shop"}), "Pause delivery"),
    ];
    let endpoint = api.address().to_string();
    for (verb, expected, _) in &steps {
        let outcome = site.run(&["subscriptions", verb, &short(&subscription), "--endpoint", &endpoint]).await;
        assert_eq!(outcome.code, 0, "{}", outcome.stderr);
        assert_eq!(labels().await, *expected);
    }
    let missing = site.run(&["subscriptions", "pause", "shop/missing", "--endpoint", &endpoint]).await;
    assert_eq!(missing.code, 1);

    let (page, bearer) = (format!("/subscriptions/{}", short(&subscription)), format!("Bearer {PASSWORD}"));
    let form = ("content-type", "application/x-www-form-urlencoded");
    for (verb, expected, button) in &steps {
        let before = labels().await;
        site.send("POST", &format!("{page}/{verb}"), &[form], "").await;
        assert_eq!(labels().await, before, "without the password");
        assert_eq!(site.send("POST", &format!("{page}/{verb}"), &[form, ("authorization", &bearer)], "").await.status, 200);
        assert_eq!(labels().await, *expected);
        site.expect_page(&page, &[button]).await;
    }
}

async fn a_purge_says_how_many_scheduled_messages_it_removes(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair_with(|s| label(s, &[DELAYED])).await;
    site.api.publish(&topic, [due_in(HOUR_MS, "first"), due_in(HOUR_MS, "second"), message("now")]).await;
    site.expect_page(&format!("/subscriptions/{}", short(&subscription)), &["including 2 scheduled"]).await;

    let endpoint = site.api.address().to_string();
    let mut seek = std::process::Command::new(crate::fixture::node::binary());
    let output =
        seek.args(["subscriptions", "seek", &subscription, "--time", "+PT1M", "--endpoint", &endpoint]).output().unwrap();
    assert_mentions(&String::from_utf8_lossy(&output.stderr), &["Removed scheduled messages: 2."]);
}

/// Returns a new subscription that is paused. "first" and "second" wait in it for the dead-letter topic, and "third" is backlog.
/// The time is the publish time of "second", which is later than that of "first".
async fn paused_with_dead_letters(site: &Site, id: &str, dead_letter_topic: &str) -> (String, Timestamp) {
    let api = &site.api;
    let topic = api.create_topic(id).await;
    let policy = DeadLetterPolicy { dead_letter_topic: dead_letter_topic.into(), max_delivery_attempts: 5 };
    let subscription =
        api.create_subscription_with(id, &topic, |s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600)).await;

    api.publish_texts(&topic, &["first"]).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    api.publish_texts(&topic, &["second"]).await;
    for _ in 0..4 {
        api.nack(&subscription, &api.pull(&subscription, 2).await).await;
    }
    let last = api.pull(&subscription, 2).await;

    set_labels(api, &subscription, &[PAUSED]).await;
    api.nack(&subscription, &last).await;
    api.publish_texts(&topic, &["third"]).await;
    let wait = async || site.get(&subscription, "diagnosis").await["backlog"]["dead_letters"] == 2;
    eventually("the dead letters wait", PATIENCE, wait).await;

    let second = last.iter().find(|received| received.text() == "second").unwrap();
    (subscription, second.message.publish_time.unwrap())
}

async fn seek_to(site: &Site, subscription: &str, time: Timestamp) {
    site.api.ok(SeekRequest { subscription: subscription.into(), target: Some(Target::Time(time)) }).await;
}

async fn assert_delivers(site: &Site, subscription: &str, expected: &[&str]) {
    set_labels(&site.api, subscription, &[]).await;
    let received = site.api.pull(subscription, expected.len()).await;
    let mut delivered = texts(&received);
    delivered.sort_unstable();
    assert_eq!(delivered, expected);

    site.api.ack(subscription, &received).await;
    assert_eq!(site.backlog(subscription).await, [""; 0]);
}

async fn a_purge_warns_of_the_dead_letters_of_a_paused_subscription(backend: Backend) {
    let site = Site::start(backend).await;
    let dead = site.api.create_topic("dead").await;
    let (jobs, _) = paused_with_dead_letters(&site, "jobs", &dead).await;
    let endpoint = site.api.address().to_string();
    let purge = ["subscriptions", "seek", &jobs, "--time", "+PT1M", "--endpoint", &endpoint];

    site.expect_page(&format!("/subscriptions/{}", short(&jobs)), &["removes waiting dead letters without forwarding"]).await;
    let paused = site.run(&purge).await;
    assert_eq!(paused.code, 0, "{}", paused.stderr);
    assert_mentions(&paused.stderr, &["is paused", "does not forward them"]);
    assert_eq!(site.backlog(&jobs).await, [""; 0]);

    set_labels(&site.api, &jobs, &[]).await;
    let resumed = site.run(&purge).await;
    assert_eq!((resumed.code, resumed.stderr.as_str()), (0, ""));
}

async fn a_seek_delivers_the_later_dead_letters_of_a_paused_subscription_again(backend: Backend) {
    let site = Site::start(backend).await;
    let dead = site.api.create_topic("dead").await;
    let letters = site.api.create_subscription("letters", &dead).await;

    let (jobs, _) = paused_with_dead_letters(&site, "jobs", &dead).await;
    seek_to(&site, &jobs, timestamp(-600)).await;
    assert_delivers(&site, &jobs, &["first", "second", "third"]).await;

    let (tasks, second_published) = paused_with_dead_letters(&site, "tasks", &dead).await;
    seek_to(&site, &tasks, second_published).await;
    assert_delivers(&site, &tasks, &["second", "third"]).await;
    assert_eq!(site.backlog(&letters).await, [""; 0]);
}

async fn an_undo_restores_the_dead_letters_of_a_paused_subscription(backend: Backend) {
    let site = Site::launch(backend, &[("UNDO_WINDOW", "1h")], false).await;
    let unsubscribed = site.api.create_topic("dead").await;
    let (jobs, _) = paused_with_dead_letters(&site, "jobs", &unsubscribed).await;

    seek_to(&site, &jobs, timestamp(5)).await;
    assert_eq!(site.json(0, &["undo", &short(&jobs)]).await[0]["messages"], 3);
    assert_delivers(&site, &jobs, &["first", "second", "third"]).await;
}

async fn a_misspelled_label_is_reported(backend: Backend) {
    let site = Site::start(backend).await;
    let (topic, subscription) = site.api.pair().await;
    let endpoint = site.api.address().to_string();
    let warning = "the label landline-deliver_at has no effect; did you mean landline-deliver-at?";

    let label = "--update-labels=landline-deliver_at=private";
    let updated = site.run(&["subscriptions", "update", &subscription, label, "--endpoint", &endpoint]).await;
    site.expect(&subscription, &["label_misspelled"], &[warning]).await;

    let file = site.fixture.folder.path().join("resources.json");
    let labels = serde_json::json!({"landline-deliver_at": "private"});
    let resources =
        serde_json::json!({"subscriptions": [{"name": site.api.subscription("new"), "topic": topic, "labels": labels}]});
    fs::write(&file, resources.to_string()).unwrap();
    let planned = site.run(&["apply", "-f", file.to_str().unwrap(), "--dry-run", "--endpoint", &endpoint]).await;

    for text in [updated.stderr, planned.stderr, site.fixture.nodes[0].log_tail()] {
        let line = text.lines().find(|line| line.contains(warning)).unwrap_or_else(|| panic!("no warning in: {text}"));
        assert!(!line.contains("private"), "{line}");
    }
}
