//! `landline undo`.

mod accidents;
mod interruptions;
mod later;
mod leftovers;
mod moves;
mod shards;

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tonic::Code;

use super::{
    PASSWORD, fails, incompressible, landline,
    partial::{last_node, limit_space},
    sample::{call, drain, get, number, subscribe},
    start, succeeds,
};
use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS,
        api::publish_request,
        eventually, message,
        message::{Build, texts},
        rest,
        sink::Sink,
        timestamp,
        wait::SOON,
    },
    for_durable_backends, for_every_backend, for_one_backend, tests_on,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_deleted_subscription_returns_as_it_was
);
for_every_backend!(
    a_purge_and_a_detach_are_undone,
    a_replacement_under_traffic_loses_nothing,
    a_deleted_topic_returns_with_its_subscriptions,
);
for_durable_backends!(what_is_kept_survives_a_crash_and_holds_no_later_message);
for_one_backend!(
    nothing_is_kept_by_default_or_past_the_deadline,
    a_finished_undo_is_reported_past_the_window_only_by_its_id,
    a_mistaken_undo_changes_nothing,
    only_one_of_two_undos_into_different_names_succeeds,
    the_console_undoes_and_discards
);
for_one_backend!(
    #[ignore = "needs libfaketime; run tests/run"]
    a_topic_does_not_bring_back_an_older_deletion
);
for_one_backend!(
    #[ignore = "needs unshare; run tests/run"]
    a_full_disk_does_not_make_an_undo_select_an_earlier_change
);
tests_on! { [redis Redis] a_change_that_was_not_kept_is_not_reported_as_undone }
tests_on! { [redis Redis, postgres Postgres] the_oldest_change_makes_way_for_publishes }

async fn with_window(backend: Backend, window: &str) -> (Fixture, Api, NamedTempFile) {
    with_settings(backend, &[("UNDO_WINDOW", window)]).await
}

async fn with_settings(backend: Backend, more: &[(&'static str, &str)]) -> (Fixture, Api, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, PASSWORD).unwrap();
    let settings = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", file.path().to_str().unwrap())];

    let fixture = Fixture::start_with(backend, &[&settings[..], more].concat()).await;
    let api = last_node(&fixture).await;
    (fixture, api, file)
}

fn undo(fixture: &Fixture, arguments: &str) -> Command {
    let mut command = landline(fixture, &["undo"]);
    command.args(arguments.split_whitespace());
    command
}

/// Runs the command with `--json`, and returns its lines.
#[track_caller]
fn undo_json(fixture: &Fixture, arguments: &str) -> Vec<Value> {
    let output = undo(fixture, arguments).arg("--json").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[track_caller]
fn restored(fixture: &Fixture, arguments: &str) -> u64 {
    let outcome = undo_json(fixture, arguments).remove(0);
    assert_eq!(outcome["state"], "undone");
    outcome["messages"].as_u64().unwrap()
}

/// The action and the ID of each change that can be undone, newest first.
fn listed(fixture: &Fixture) -> Vec<String> {
    let describe = |change: &Value| {
        format!("{} {}", change["action"].as_str().unwrap(), change["name"].as_str().unwrap().rsplit('/').next().unwrap())
    };
    undo_json(fixture, "").iter().map(describe).collect()
}

async fn seek(api: &Api, id: &str, offset_seconds: i64) {
    call(api, "POST", &format!("subscriptions/{id}:seek"), json!({"time": timestamp(offset_seconds).to_string()})).await;
}

async fn a_deleted_subscription_returns_as_it_was(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let topic = json!({"labels": {"landline-deduplicate-by": "id"}, "messageRetentionDuration": "86400s"});
    call(&api, "PUT", "topics/orders", topic).await;
    let settings = json!({"enableMessageOrdering": true, "filter": "attributes:id", "labels": {"landline-deliver-at": "due"}});
    let billing = subscribe(&api, "billing", "orders", settings).await;
    subscribe(&api, "sibling", "orders", json!({})).await;
    let bindings = json!([{"role": "roles/pubsub.viewer", "members": ["user:ops@example.com"]}]);
    call(&api, "POST", "subscriptions/billing:setIamPolicy", json!({"policy": {"bindings": bindings}})).await;
    let before = get(&api, "subscriptions/billing").await;

    let orders = api.topic("orders");
    let keyed = |text: &str| message(text).key("k").attribute("id", text);
    api.publish(&orders, [keyed("acknowledged")]).await;
    drain(&api, "billing", 1).await;
    let later = message("later").attribute("id", "later").attribute("due", &timestamp(3600).to_string());
    api.publish(&orders, [keyed("a"), message("filtered"), later, keyed("b"), keyed("c")]).await;
    api.pull(&billing, 1).await;

    api.delete_subscription(&billing).await;
    api.publish(&orders, [keyed("afterwards")]).await;
    assert_eq!(get(&api, "snapshots").await, json!({}));
    assert_eq!(get(&api, "topics/orders/snapshots").await, json!({}));
    assert_eq!(get(&api, "topics/orders/subscriptions").await["subscriptions"], json!([api.subscription("sibling")]));

    let change = undo_json(&fixture, "").remove(0);
    assert_eq!((&change["actor"], &change["messages"]), (&json!("anonymous"), &json!(4)), "{change}");
    assert!(succeeds(&mut undo(&fixture, "shop/billing --dry-run")).contains(" on projects/shop/subscriptions/billing to user:"));
    assert_eq!(restored(&fixture, "shop/billing"), 4);
    assert_eq!(undo_json(&fixture, "shop/billing")[0]["state"], "already_undone");
    fails(&mut undo(&fixture, "shop/billing --discard"), "already undone");
    assert_eq!(listed(&fixture), [""; 0]);
    assert!(fixture.nodes[0].log_tail().contains("landline.Undo"));

    assert_eq!(get(&api, "subscriptions/billing").await, before);
    assert_eq!(get(&api, "subscriptions/billing:getIamPolicy").await["bindings"], bindings);
    assert_eq!(texts(&drain(&api, "billing", 3).await), ["a", "b", "c"]);

    // The restored messages are addressed to `billing`, and must still reach a copy of it.
    api.delete_subscription(&billing).await;
    assert_eq!(restored(&fixture, "shop/billing --as copy"), 1);
    assert_eq!(undo_json(&fixture, "shop/billing --as shop/copy")[0]["state"], "already_undone");
    fails(&mut undo(&fixture, "shop/billing --as other/copy"), "in the project shop");
    fails(&mut undo(&fixture, "shop/billing"), "already undone, into projects/shop/subscriptions/copy");
    drain(&api, "copy", 0).await;
    call(&api, "PATCH", "subscriptions/copy", json!({"subscription": {}, "updateMask": "labels"})).await;
    assert_eq!(texts(&drain(&api, "copy", 1).await), ["later"]);

    seek(&api, "sibling", -3600).await;
    drain(&api, "sibling", 7).await;
}

async fn a_purge_and_a_detach_are_undone(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "plain", "orders", json!({"enableExactlyOnceDelivery": true})).await;
    subscribe(&api, "reminders", "orders", json!({"enableMessageOrdering": true, "labels": {"landline-deliver-at": "due"}}))
        .await;
    subscribe(&api, "detached", "orders", json!({})).await;
    api.publish(&orders, [message("scheduled").attribute("due", &timestamp(3600).to_string()), message("old")]).await;
    drain(&api, "reminders", 1).await;

    // The first seek removes nothing, and neither does the last, which is a retry.
    let (past, now) = (timestamp(-3600).to_string(), timestamp(5).to_string());
    for (id, time) in [("plain", &past), ("plain", &now), ("reminders", &now), ("reminders", &now)] {
        call(&api, "POST", &format!("subscriptions/{id}:seek"), json!({"time": time})).await;
    }
    call(&api, "POST", "subscriptions/detached:detach", json!({})).await;
    assert_eq!(listed(&fixture), ["detach detached", "purge reminders", "purge plain"]);
    api.publish_texts(&orders, &["new"]).await;

    assert_eq!(restored(&fixture, "shop/plain"), 2);
    drain(&api, "plain", 3).await;

    assert_eq!(restored(&fixture, "shop/detached"), 2);
    api.publish_texts(&orders, &["newest"]).await;
    drain(&api, "detached", 3).await;

    fails(&mut undo(&fixture, "shop/reminders"), "--append");
    assert_eq!(restored(&fixture, "shop/reminders --append"), 1);
    drain(&api, "reminders", 2).await;
    call(&api, "PATCH", "subscriptions/reminders", json!({"subscription": {}, "updateMask": "labels"})).await;
    assert_eq!(texts(&drain(&api, "reminders", 1).await), ["scheduled"]);
}

/// As Terraform does when a filter changes.
async fn a_replacement_under_traffic_loses_nothing(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    let billing = subscribe(&api, "billing", "orders", json!({"enableMessageOrdering": true, "filter": "attributes:old"})).await;

    // Whatever is confirmed before the deletion returns is in the backlog or was published too late, but there is no gap.
    let (confirmed, counts) = tokio::sync::watch::channel(0);
    let publish = async {
        for count in 1.. {
            api.publish(&orders, [message((count - 1).to_string()).key("k").attribute("old", "")]).await;
            confirmed.send_replace(count);
        }
    };
    let delete = async {
        counts.clone().wait_for(|count| *count >= 30).await.unwrap();
        let before = *counts.borrow();
        api.delete_subscription(&billing).await;
        let after = *counts.borrow();
        counts.clone().wait_for(|count| *count >= after + 10).await.unwrap();
        before..=after + 1
    };
    let possible = tokio::select! { () = publish => unreachable!(), possible = delete => possible };
    subscribe(&api, "billing", "orders", json!({"enableMessageOrdering": true, "filter": "attributes:new"})).await;

    assert_eq!(undo(&fixture, "shop/billing").output().unwrap().status.code(), Some(2));
    let count = restored(&fixture, "shop/billing --as recovered");
    assert!(possible.contains(&count), "{count} is not in {possible:?}");

    let received = api.pull(&api.subscription("recovered"), count as usize).await;
    assert!(received.iter().map(number).eq(0..count as u32));
    drain(&api, "billing", 0).await;
}

async fn a_deleted_topic_returns_with_its_subscriptions(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    call(&api, "PUT", "topics/orders", json!({"labels": {"team": "a"}})).await;
    let (orders, before) = (api.topic("orders"), get(&api, "topics/orders").await);
    for id in ["survivor", "first", "second"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish_texts(&orders, &["old"]).await;

    api.delete_subscription(&api.subscription("first")).await;
    api.delete_topic(&orders).await;
    api.delete_subscription(&api.subscription("second")).await;
    let id = undo_json(&fixture, "")[1]["id"].as_str().unwrap().to_owned();

    api.create_topic("orders").await;
    fails(&mut undo(&fixture, "shop/orders"), &format!("--id {id}"));
    api.delete_topic(&orders).await;
    fails(&mut undo(&fixture, "shop/orders"), &format!("To bring back that topic, add --id {id}"));

    let plan = succeeds(&mut undo(&fixture, &format!("shop/orders --id {id} --dry-run")));
    assert!(plan.contains("attach projects/shop/subscriptions/survivor"), "{plan}");
    assert_eq!(restored(&fixture, &format!("shop/orders --id {id}")), 2);
    assert_eq!(get(&api, "topics/orders").await, before);
    api.publish_texts(&orders, &["new"]).await;
    for id in ["survivor", "first", "second"] {
        drain(&api, id, 2).await;
    }

    // Without a survivor, a subscription brings its topic back, but not its siblings.
    api.publish_texts(&orders, &["last"]).await;
    for id in ["survivor", "first", "second"] {
        api.delete_subscription(&api.subscription(id)).await;
    }
    api.delete_topic(&orders).await;
    assert_eq!(restored(&fixture, "shop/first"), 1);
    assert_eq!(
        undo_json(&fixture, "shop/orders")[0]["still_deleted"],
        json!(["second", "survivor"].map(|id| api.subscription(id)))
    );
    assert_eq!(listed(&fixture), ["delete second", "delete survivor", "delete orders"]);
    assert_eq!(restored(&fixture, "shop/second"), 1);
    api.publish_texts(&orders, &["after"]).await;
    drain(&api, "first", 2).await;
    drain(&api, "second", 2).await;

    subscribe(&api, "survivor", "orders", json!({})).await;
    let repeated = undo_json(&fixture, "shop/orders").remove(0);
    assert_eq!((&repeated["messages"], &repeated["still_deleted"]), (&json!(1), &json!([])));
}

async fn what_is_kept_survives_a_crash_and_holds_no_later_message(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    let billing = subscribe(&api, "billing", "orders", json!({})).await;
    api.publish_texts(&orders, &["a", "b"]).await;
    api.delete_subscription(&billing).await;
    api.publish_texts(&orders, &["later"]).await;

    let api = start(&mut fixture).await;
    eventually("the node serves", SOON, async || api.get_topic(&orders).await.is_ok()).await;
    api.publish_texts(&orders, &["after the crash"]).await;
    if let Some(redis) = &fixture.redis {
        assert_eq!(redis.keys("gcp.topic.*:ps:*").len() + redis.keys("gcp.topic.*:p:*").len(), 1);
        succeeds(&mut landline(&fixture, &["verify"]));
    }

    let report = succeeds(&mut landline(&fixture, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]));
    assert!(report.contains("0 snapshots"), "{report}");

    assert_eq!(restored(&fixture, "shop/billing"), 2);
    assert_eq!(texts(&drain(&api, "billing", 2).await), ["a", "b"]);
}

async fn the_oldest_change_makes_way_for_publishes(backend: Backend) {
    const MEBIBYTE: usize = 1 << 20;
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let publish = async |api: &Api, id: &str, mebibytes: u64| {
        for seed in 0..4 * mebibytes {
            api.publish(&api.topic(id), [incompressible(seed, MEBIBYTE / 4 - 1024)]).await;
        }
    };
    for (id, mebibytes) in [("older", 16), ("newer", 1), ("orders", 0)] {
        api.create_topic(id).await;
        subscribe(&api, id, id, json!({})).await;
        publish(&api, id, mebibytes).await;
    }

    limit_space(&mut fixture, 40).await;
    let api = last_node(&fixture).await;
    api.delete_subscription(&api.subscription("older")).await;
    seek(&api, "newer", 5).await;
    assert_eq!(listed(&fixture), ["purge newer", "delete older"]);

    publish(&api, "orders", 28).await;
    assert_eq!(listed(&fixture), ["purge newer"]);
    fails(&mut undo(&fixture, "shop/older"), "Nothing is kept");
    eventually("the audit record", SOON, async || fixture.nodes[0].log_tail().contains("the broker is near its limit")).await;
}

async fn a_change_that_was_not_kept_is_not_reported_as_undone(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    for id in ["purged", "unrecorded", "deleted", "holder"] {
        subscribe(&api, id, "orders", json!({"filter": "NOT attributes:other"})).await;
    }
    api.delete_subscription(&api.subscription("unrecorded")).await;
    assert_eq!(restored(&fixture, "shop/unrecorded"), 0);

    api.publish_texts(&orders, &["poison"]).await;
    seek(&api, "purged", 5).await;
    seek(&api, "unrecorded", 5).await;

    // A filtered backlog may have to be copied, and there is no room for that.
    for seed in 0..16 {
        api.publish(&orders, [incompressible(seed, 1_000_000)]).await;
    }
    limit_space(&mut fixture, 26).await;
    seek(&api, "purged", 6).await;
    api.delete_subscription(&api.subscription("deleted")).await;

    // Now there is none for a record either.
    limit_space(&mut fixture, 8).await;
    seek(&api, "unrecorded", 6).await;
    limit_space(&mut fixture, 100).await;

    fails(&mut undo(&fixture, "shop/purged"), "Nothing is kept");
    fails(&mut undo(&fixture, "shop/unrecorded"), "or the broker was full");
    drain(&api, "purged", 0).await;
    drain(&api, "unrecorded", 0).await;
    assert_eq!(undo(&fixture, "shop/deleted").output().unwrap().status.code(), Some(2));
    drain(&api, "deleted", 0).await;
}

async fn nothing_is_kept_by_default_or_past_the_deadline(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "").await;
    api.delete_topic(&api.create_topic("orders").await).await;
    fails(&mut undo(&fixture, "shop/orders"), "UNDO_WINDOW is not set");

    let (fixture, api, _password) = with_window(backend, "1s").await;
    api.delete_topic(&api.create_topic("orders").await).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fails(&mut undo(&fixture, "shop/orders"), "the deadline may have passed");
}

async fn a_finished_undo_is_reported_past_the_window_only_by_its_id(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    api.delete_topic(&orders).await;
    let outcome = undo_json(&fixture, "shop/orders").remove(0);
    let id = outcome["change"]["id"].as_str().unwrap();

    fixture.nodes[0].spec.env.push(("CONNECTORS_GCP_UNDO_WINDOW".into(), "1s".into()));
    let api = start(&mut fixture).await;
    eventually("the node serves", SOON, async || api.get_topic(&orders).await.is_ok()).await;
    api.delete_topic(&orders).await;
    tokio::time::sleep(Duration::from_secs(2)).await;

    fails(&mut undo(&fixture, "shop/orders"), "the deadline may have passed");
    assert_eq!(undo_json(&fixture, &format!("shop/orders --id {id}"))[0]["state"], "already_undone");
}

async fn a_mistaken_undo_changes_nothing(backend: Backend) {
    let sink = Sink::start().await;
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    let pushed = subscribe(&api, "orders", "orders", json!({"pushConfig": {"pushEndpoint": sink.url("/")}})).await;
    let purged = subscribe(&api, "purged", "orders", json!({})).await;
    api.delete_subscription(&pushed).await;
    api.publish_texts(&orders, &["a"]).await;
    seek(&api, "purged", 5).await;
    let purge = undo_json(&fixture, "")[0]["id"].as_str().unwrap().to_owned();
    api.delete_subscription(&purged).await;
    api.delete_topic(&orders).await;
    let before = listed(&fixture);

    for (arguments, reason) in [
        ("orders", "must be PROJECT/ID"),
        ("shop/other", "No such change"),
        ("shop/purged --id 0", "No such change"),
        ("shop/orders", "ambiguous"),
        ("projects/shop/topics/orders --as copy", "only to a subscription"),
        ("projects/shop/subscriptions/orders --as other/copy", "in the project shop"),
        ("projects/shop/subscriptions/orders --as copy", "--paused"),
        (&format!("shop/purged --id {purge}"), "Undo the deletion first"),
    ] {
        fails(&mut undo(&fixture, arguments), reason);
    }
    assert_eq!(listed(&fixture), before);
    assert_eq!(api.fails(publish_request(&orders, [message("b")])).await, Code::NotFound);

    restored(&fixture, "projects/shop/subscriptions/orders --as copy --paused");
    assert_eq!(get(&api, "subscriptions/copy").await["labels"]["landline-paused"], "true");
}

async fn only_one_of_two_undos_into_different_names_succeeds(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;
    for _ in 0..20 {
        api.publish_texts(&orders, &["order"; 1000]).await;
    }
    api.delete_subscription(&api.subscription("billing")).await;

    let commands = ["first", "second"].map(|id| (id, undo(&fixture, &format!("shop/billing --as {id}")).spawn()));
    let statuses = commands.map(|(id, child)| (id, child.unwrap().wait().unwrap()));
    let succeeded: Vec<_> = statuses.iter().filter(|(_, status)| status.success()).map(|(id, _)| id).collect();
    assert_eq!(succeeded.len(), 1, "{statuses:?}");
    api.pull(&api.subscription(succeeded[0]), 1).await;
}

async fn a_topic_does_not_bring_back_an_older_deletion(backend: Backend) {
    let (mut fixture, api, _password) = with_window(backend, "1d").await;
    let orders = api.create_topic("orders").await;
    for id in ["billing", "partner"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.delete_subscription(&api.subscription("partner")).await;

    let preload = format!("LD_PRELOAD={}", crate::delivery::clock::library());
    fixture.nodes[0].spec.wrapper = ["env", &preload, "FAKETIME=+1h", "FAKETIME_DONT_FAKE_MONOTONIC=1"].map(str::to_owned).into();
    let api = start(&mut fixture).await;
    eventually("the node serves", SOON, async || api.get_topic(&orders).await.is_ok()).await;
    api.delete_subscription(&api.subscription("billing")).await;
    api.delete_topic(&orders).await;

    assert_eq!(undo_json(&fixture, "shop/orders")[0]["still_deleted"], json!([api.subscription("partner")]));
    assert_eq!(get(&api, "topics/orders/subscriptions").await["subscriptions"], json!([api.subscription("billing")]));
    restored(&fixture, "shop/partner");
}

async fn the_console_undoes_and_discards(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let authorization = format!("Bearer {PASSWORD}");
    let send = async |verb: &str, path: &str, form: &str| {
        let headers = [("authorization", authorization.as_str()), ("content-type", "application/x-www-form-urlencoded")];
        let answer = rest::send(fixture.admins[0].parse().unwrap(), verb, path, &headers, form.to_owned()).await;
        String::from_utf8(answer.body.to_vec()).unwrap()
    };

    let orders = api.create_topic("orders").await;
    for id in ["billing", "unwanted"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish_texts(&orders, &["a"]).await;
    for id in ["billing", "unwanted"] {
        send("POST", &format!("/subscriptions/shop/{id}/delete"), &format!("confirm={id}")).await;
    }

    let page = send("GET", "/undo", "").await;
    assert!(page.contains("Deleted subscription shop/billing") && page.contains("1 message"), "{page}");
    let found = send("GET", "/undo?q=unwanted", "").await;
    assert!(found.contains("shop/unwanted") && !found.contains("shop/billing"), "{found}");

    // The plan changes nothing, and names the console's options instead of the command's.
    let id = undo_json(&fixture, "")[1]["id"].as_str().unwrap().to_owned();
    let path = format!("/undo?name=shop/billing&id={id}");
    assert!(send("GET", &path, "").await.contains("create projects/shop/subscriptions/billing: add 1 message"));
    subscribe(&api, "busy", "orders", json!({})).await;
    api.publish_texts(&orders, &["b"]).await;
    let conflict = send("GET", &format!("{path}&as=busy"), "").await;
    assert!(conflict.contains("accept that with “Add behind its backlog”") && !conflict.contains("--"), "{conflict}");

    let actors: BTreeSet<_> = undo_json(&fixture, "").iter().map(|change| change["actor"].to_string()).collect();
    assert!(actors.len() == 1 && actors.first().unwrap().contains("password"), "{actors:?}");

    assert!(send("POST", "/undo", "name=shop/unwanted&discard=yes").await.contains("checkbox"));
    assert!(send("POST", "/undo", "name=shop/unwanted&discard=yes&sure=yes").await.contains("Nothing is kept"));
    assert!(send("POST", "/undo", "name=shop/billing").await.contains("1 message was restored"));
    assert_eq!(listed(&fixture), [""; 0]);
    drain(&api, "billing", 1).await;
}

async fn a_full_disk_does_not_make_an_undo_select_an_earlier_change(backend: Backend) {
    let password = NamedTempFile::new().unwrap();
    fs::write(&password, PASSWORD).unwrap();
    let path = password.path().to_str().unwrap();
    let settings = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", path), ("UNDO_WINDOW", "1h")];
    let fixture = Fixture::start_on_small_disk(backend, &settings);
    let api = last_node(&fixture).await;

    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;
    api.publish_texts(&orders, &["order"]).await;
    seek(&api, "billing", 5).await;
    assert_eq!(restored(&fixture, "shop/billing"), 1);
    seek(&api, "billing", 6).await;
    assert_eq!(listed(&fixture).len(), 1);

    let filler = api.create_topic("filler").await;
    subscribe(&api, "filler", "filler", json!({})).await;
    let is_full = async || {
        let published = api.call(publish_request(&filler, [message(vec![b'x'; 1_000_000])])).await;
        published.is_err_and(|failure| failure.code == Code::ResourceExhausted)
    };
    let evicts = async || {
        while !is_full().await {}
        listed(&fixture).is_empty()
    };
    eventually("the eviction of the second purge", SOON, evicts).await;

    // The first purge would be reported as already undone.
    assert_eq!(undo(&fixture, "shop/billing").output().unwrap().status.code(), Some(1));
}
