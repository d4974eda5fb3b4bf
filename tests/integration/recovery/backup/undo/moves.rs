//! Restored messages move through a snapshot like any others.

use super::*;

for_every_backend!(
    a_restored_backlog_moves_through_snapshots,
    an_older_subscription_gets_what_was_restored_after_the_snapshot,
    a_move_takes_nothing_that_was_restored_for_others_or_later
);

async fn snapshot_of(api: &Api, id: &str) {
    call(api, "PUT", &format!("snapshots/{id}"), json!({"subscription": api.subscription(id)})).await;
}

async fn seek_to_snapshot(api: &Api, id: &str, source: &str) {
    call(api, "POST", &format!("subscriptions/{id}:seek"), json!({"snapshot": api.snapshot(source)})).await;
}

async fn purge_and_undo(fixture: &Fixture, api: &Api, id: &str) -> u64 {
    seek(api, id, 5).await;
    restored(fixture, &format!("shop/{id}"))
}

async fn a_restored_backlog_moves_through_snapshots(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "undone", "orders", json!({})).await;
    subscribe(&api, "archived", "orders", json!({})).await;
    subscribe(&api, "existing", "orders", json!({})).await;
    api.publish(&orders, [message("plain"), message("urgent").attribute("urgent", "")]).await;
    drain(&api, "existing", 2).await;

    succeeds(&mut landline(&fixture, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]));
    api.delete_subscription(&api.subscription("archived")).await;
    succeeds(&mut landline(&fixture, &["restore", "archive", "--only", "shop/archived"]));
    assert_eq!(purge_and_undo(&fixture, &api, "undone").await, 2);

    for source in ["undone", "archived"] {
        let [first, second] = ["first", "second"].map(|step| format!("{source}-{step}"));
        snapshot_of(&api, source).await;
        // An update must keep what the snapshot knows of its source.
        let labels = json!({"snapshot": {"labels": {"team": "a"}}, "updateMask": "labels"});
        call(&api, "PATCH", &format!("snapshots/{source}"), labels).await;

        subscribe(&api, &first, "orders", json!({})).await;
        seek_to_snapshot(&api, &first, source).await;
        snapshot_of(&api, &first).await;
        subscribe(&api, &second, "orders", json!({"filter": "attributes:urgent"})).await;
        seek_to_snapshot(&api, &second, &first).await;

        drain(&api, &first, 2).await;
        assert_eq!(texts(&drain(&api, &second, 1).await), ["urgent"]);
    }

    let mut stream = api.stream(&api.subscription("existing")).await;
    seek_to_snapshot(&api, "existing", "undone").await;
    stream.messages(2).await;
    drop(stream);

    // A backlog that has moved can be undone in turn.
    seek_to_snapshot(&api, "undone-first", "undone").await;
    assert_eq!(purge_and_undo(&fixture, &api, "undone-first").await, 2);
    drain(&api, "undone-first", 2).await;
}

async fn an_older_subscription_gets_what_was_restored_after_the_snapshot(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "source", "orders", json!({})).await;
    subscribe(&api, "sibling", "orders", json!({})).await;
    subscribe(&api, "filtered", "orders", json!({"filter": "attributes:urgent"})).await;
    subscribe(&api, "ordered", "orders", json!({"enableMessageOrdering": true})).await;
    snapshot_of(&api, "source").await;

    api.publish(&orders, [message("plain"), message("urgent").attribute("urgent", "")]).await;
    assert_eq!(purge_and_undo(&fixture, &api, "source").await, 2);

    // The originals, and the copies for `source`.
    seek_to_snapshot(&api, "sibling", "source").await;
    drain(&api, "sibling", 4).await;

    seek_to_snapshot(&api, "filtered", "source").await;
    assert_eq!(texts(&drain(&api, "filtered", 2).await), ["urgent", "urgent"]);

    // PostgreSQL could only add them behind later messages.
    if fixture.postgres.is_some() {
        let path = format!("/v1/{}:seek", api.subscription("ordered"));
        let rejected = rest::json(api.address(), "POST", &path, json!({"snapshot": api.snapshot("source")})).await;
        assert_eq!(rejected.error_status(), "FAILED_PRECONDITION");
    } else {
        seek_to_snapshot(&api, "ordered", "source").await;
        drain(&api, "ordered", 4).await;
    }
    drain(&api, "source", 2).await;
}

async fn a_move_takes_nothing_that_was_restored_for_others_or_later(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    call(&api, "PUT", "topics/orders", json!({"messageRetentionDuration": "3600s"})).await;
    for id in ["source", "other"] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    snapshot_of(&api, "other").await;
    api.publish_texts(&api.topic("orders"), &["order"]).await;

    purge_and_undo(&fixture, &api, "source").await;
    snapshot_of(&api, "source").await;
    purge_and_undo(&fixture, &api, "other").await;
    subscribe(&api, "target", "orders", json!({})).await;
    seek_to_snapshot(&api, "target", "source").await;
    drain(&api, "target", 1).await;

    // Longer than the allowance for the skew of clocks.
    tokio::time::sleep(Duration::from_secs(2)).await;
    purge_and_undo(&fixture, &api, "source").await;
    drain(&api, "target", 0).await;

    // The original, and the copy that has moved.
    seek(&api, "target", -600).await;
    drain(&api, "target", 2).await;

    // The original, and the copy for `other`.
    seek_to_snapshot(&api, "target", "other").await;
    drain(&api, "target", 2).await;
}
