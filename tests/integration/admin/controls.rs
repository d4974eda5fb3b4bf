//! What operators see of delayed delivery, pause and limits.

use landline::api::proto::pubsub::{DeadLetterPolicy, PushConfig};

use super::*;
use crate::{
    delivery::controls::{DELAYED, HOUR_MS, PAUSED, due_in, label, set_labels},
    fixture::{
        message,
        message::{Build, texts},
        sink::Sink,
    },
};

for_each_broker!(
    #[before_commit(Embedded)]
    scheduled_messages_are_no_backlog,
    a_pause_or_a_limit_is_named_as_the_cause,
    a_purge_of_a_paused_subscription_removes_no_dead_letter,
    a_deleted_dead_letter_topic_blocks_no_seek,
);
crate::for_one_backend!(the_cli_and_the_console_pause_and_resume, a_purge_says_how_many_scheduled_messages_it_removes);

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

/// Returns a new subscription that is paused. "first" and "second" have just failed their last attempt, and "third" is backlog.
async fn paused_with_dead_letters(api: &Api, dead_letter_topic: &str, before_nack: impl AsyncFnOnce()) -> String {
    let policy = DeadLetterPolicy { dead_letter_topic: dead_letter_topic.into(), max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600)).await;

    api.publish_texts(&topic, &["first", "second"]).await;
    for _ in 0..4 {
        api.nack(&subscription, &api.pull(&subscription, 2).await).await;
    }
    let last = api.pull(&subscription, 2).await;

    set_labels(api, &subscription, &[PAUSED]).await;
    api.publish_texts(&topic, &["third"]).await;
    before_nack().await;
    api.nack(&subscription, &last).await;
    subscription
}

async fn purge(site: &Site, subscription: &str) {
    let endpoint = site.api.address().to_string();
    let purged = site.run(&["subscriptions", "seek", subscription, "--time", "+PT1M", "--endpoint", &endpoint]).await;

    assert_eq!((purged.code, purged.stderr.as_str()), (0, ""));
    assert_eq!(site.backlog(subscription).await, [""; 0]);
}

async fn a_purge_of_a_paused_subscription_removes_no_dead_letter(backend: Backend) {
    let site = Site::start(backend).await;
    let dead = site.api.create_topic("dead").await;
    let letters = site.api.create_subscription("letters", &dead).await;

    purge(&site, &paused_with_dead_letters(&site.api, &dead, async || ()).await).await;

    let forwarded = site.api.pull(&letters, 2).await;
    let mut forwarded = texts(&forwarded);
    forwarded.sort_unstable();
    assert_eq!(forwarded, ["first", "second"]);
}

async fn a_deleted_dead_letter_topic_blocks_no_seek(backend: Backend) {
    let site = Site::start(backend).await;
    let dead = site.api.create_topic("dead").await;

    purge(&site, &paused_with_dead_letters(&site.api, &dead, async || site.api.delete_topic(&dead).await).await).await;
}
