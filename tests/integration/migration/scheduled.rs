//! A cutover moves scheduled messages, and neither loses them nor delivers them early.

use serde_json::{Value, json};

use super::harness::{Migration, ORDERS, inventory, other_service, subscription, until};
use crate::{
    delivery::controls::{DELAYED, HOUR_MS, PAUSED, due_in, set_labels},
    fixture::{
        Api, Backend, Fixture, message,
        message::{Build, texts},
        rest,
    },
    for_one_backend, tests_on,
};

tests_on! {
    #[before_commit(Embedded)]
    [embedded Embedded, redis Redis, postgres Postgres]
    scheduled_messages_move_there_and_back
}
for_one_backend!(
    an_ordered_or_paused_backlog_moves_with_the_backlog_option,
    a_scheduled_message_can_be_too_old_for_a_snapshot,
    a_side_that_would_deliver_early_is_refused
);

const BILLING: &str = "projects/shop/subscriptions/billing";

fn project(mut billing: Value) -> Value {
    billing["labels"][DELAYED.0] = DELAYED.1.into();
    json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", billing)]})
}

/// Checks that nothing is due, removes the label, and returns the sorted texts of everything that is then delivered.
async fn release(side: &Api) -> Vec<String> {
    assert_eq!(texts(&side.pull_now(BILLING, 100).await), [""; 0]);
    set_labels(side, BILLING, &[]).await;
    let mut all = side.pull_once(BILLING, 100).await;
    all.extend(side.pull_now(BILLING, 100).await);
    let mut all: Vec<_> = texts(&all).into_iter().map(str::to_owned).collect();
    all.sort();
    all
}

async fn scheduled_messages_move_there_and_back(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project(json!({}))).await;
    old.publish(ORDERS, [due_in(HOUR_MS, "before the mirror")]).await;
    let _mirror = migration.mirror("--both-ways").await;
    old.publish(ORDERS, [due_in(HOUR_MS, "mirrored"), message("processed")]).await;
    until(old, "billing", "processed").await;

    migration.across("cutover shop/billing --dry-run").exits(0, "copy the scheduled messages").await;
    migration.cut_over("billing").await;
    new.publish(ORDERS, [due_in(HOUR_MS, "at the destination"), message("end")]).await;
    assert_eq!(texts(&until(new, "billing", "end").await), [""; 0]);

    migration.cut_over("billing --reverse").await;
    assert_eq!(release(old).await, ["at the destination", "before the mirror", "mirrored"]);
    for side in [old, new] {
        assert!(!inventory(side).await.contains("staging"));
    }
}

async fn an_ordered_or_paused_backlog_moves_with_the_backlog_option(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project(json!({"enableMessageOrdering": true}))).await;
    old.publish(ORDERS, [due_in(HOUR_MS, "first").key("k")]).await;
    let _mirror = migration.mirror("--both-ways").await;
    old.publish(ORDERS, [message("second").key("k"), message("other").key("other")]).await;
    migration.across("cutover shop/billing").exits(1, "is ordered and has scheduled messages; add --backlog").await;
    for side in [old, new] {
        set_labels(side, BILLING, &[DELAYED, PAUSED]).await;
    }
    migration.across("cutover shop/billing").exits(1, "is paused, so").await;
    migration.across("cutover shop/billing --backlog --consume").exits(1, "omit --consume").await;

    migration.across("cutover shop/billing --backlog").exits(0, "at the destination is paused").await;
    set_labels(new, BILLING, &[DELAYED]).await;
    old.publish(ORDERS, [message("third").key("k")]).await;
    assert_eq!(new.take(BILLING).await.text(), "other");
    assert!(new.pull_now(BILLING, 100).await.is_empty());
    set_labels(new, BILLING, &[]).await;
    assert_eq!(texts(&until(new, "billing", "third").await), ["first", "second"]);
}

async fn a_scheduled_message_can_be_too_old_for_a_snapshot(backend: Backend) {
    let (migration, _servers) = Migration::from_emulator(backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project(json!({"messageRetentionDuration": "2678400s"}))).await;
    old.publish(ORDERS, [due_in(20 * 24 * HOUR_MS, "old")]).await;
    rest::json(old.address(), "POST", "/emulator/clock", json!({"advance": "10d"})).await.success();
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;
    mirror.terminate();
    mirror.exits(0, "").await;
    migration.finish().exits(0, "finished").await;
    assert_eq!(release(new).await, ["old"]);
}

async fn a_side_that_would_deliver_early_is_refused(backend: Backend) {
    let servers = [Fixture::start(backend).await, Fixture::start(backend).await];
    let migration = Migration::between(other_service(servers[0].nodes[0].address).await, servers[1].nodes[0].address).await;
    migration.import(&project(json!({}))).await;
    let _mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;
    migration.new.publish(ORDERS, [due_in(HOUR_MS, "later")]).await;
    for options in ["--reverse", "--reverse --backlog"] {
        migration.across(&format!("cutover shop/billing {options}")).exits(1, "the source would deliver early").await;
    }
    assert_eq!(release(&migration.new).await, ["later"]);
}
