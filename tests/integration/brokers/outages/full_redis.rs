//! What clients see when Redis has reached `maxmemory`.

use landline::api::proto::pubsub::{DeadLetterPolicy, SeekRequest, Topic, seek_request::Target};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    fixture::{Backend, Fixture, api::publish_request, message, rest, timestamp},
    for_redis, tests_on,
};

tests_on! { [redis_cluster RedisCluster, two_nodes TwoNodes]
    a_new_build_starts_and_drains_the_backlog
    a_purge_fails_while_dead_letters_wait_unless_their_policy_or_topic_is_removed
}
for_redis!(the_largest_backlog_is_named_only_to_callers_who_may_see_it);

fn on_every_server(fixture: &Fixture, command: &[&str]) {
    for server in fixture.redis.iter().chain(fixture.cluster.iter().flat_map(|cluster| &cluster.nodes)) {
        assert!(server.command(command).unwrap().starts_with("+OK"));
    }
}

async fn a_new_build_starts_and_drains_the_backlog(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["first", "second"]).await;
    on_every_server(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
    on_every_server(&fixture, &["FUNCTION", "FLUSH"]);
    fixture.crash_and_restart();
    let apis = fixture.apis().await;
    for api in &apis {
        let failure = api.failure(publish_request(&topic, [message("third")])).await;
        assert_eq!(failure.code, Code::ResourceExhausted);
        assert!(failure.message.ends_with(&format!("The largest backlog is in {subscription}.")), "{failure:?}");
        assert_eq!(api.fails(Topic { name: topic.clone(), ..Default::default() }).await, Code::AlreadyExists);
        api.take(&subscription).await;
    }
    on_every_server(&fixture, &["CONFIG", "SET", "maxmemory", "0"]);
    apis[0].assert_drained(&topic, &subscription).await;
}

async fn a_purge_fails_while_dead_letters_wait_unless_their_policy_or_topic_is_removed(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for (api, clears_policy) in fixture.apis().await.into_iter().zip([true, false]) {
        let dead = api.create_topic("dead").await;
        api.create_subscription("letters", &dead).await;
        let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
        let (topic, subscription) = api.pair_with(|s| (s.dead_letter_policy, s.ack_deadline_seconds) = (Some(policy), 600)).await;

        api.publish_texts(&topic, &["poison"]).await;
        for _ in 0..4 {
            api.nack(&subscription, &api.pull(&subscription, 1).await).await;
        }
        let last = api.pull(&subscription, 1).await;
        api.publish_texts(&topic, &["kept", "purged"]).await;

        on_every_server(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
        api.nack(&subscription, &last).await;
        let purge = SeekRequest { subscription: subscription.clone(), target: Some(Target::Time(timestamp(600))) };
        let failure = api.failure(purge.clone()).await;
        assert!(failure.code == Code::ResourceExhausted && failure.message.contains("--clear-dead-letter-policy"), "{failure:?}");
        assert_eq!(api.take(&subscription).await.text(), "kept");

        if clears_policy {
            api.update_subscription(&subscription, &["dead_letter_policy"], |_| {}).await.unwrap();
        } else {
            api.delete_topic(&dead).await;
        }
        api.ok(purge).await;

        on_every_server(&fixture, &["CONFIG", "SET", "maxmemory", "0"]);
        api.assert_drained(&topic, &subscription).await;
    }
}

async fn the_largest_backlog_is_named_only_to_callers_who_may_see_it(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let (keys, policy) = (directory.path().join("keys.json"), directory.path().join("policy.json"));
    let editor =
        |project: &str| json!([{"role": "roles/pubsub.editor", "members": [format!("serviceAccount:{project}@example.com")]}]);
    std::fs::write(&policy, json!({"projects": {"shop": editor("shop"), "bank": editor("bank")}}).to_string()).unwrap();
    let [shop, bank] = ["shop", "bank"].map(|project| {
        let file = crate::fixture::keys::KeyFile::new(&format!("{project}@example.com"), project);
        file.register(&keys);
        (project, format!("Bearer {}", file.sign("https://pubsub.googleapis.com/")))
    });
    let settings =
        [("AUTH", "enforce"), ("AUTH_KEYS_FILE", keys.to_str().unwrap()), ("AUTH_POLICY_FILE", policy.to_str().unwrap())];
    let fixture = Fixture::start_with(backend, &settings).await;
    let call = async |caller: &(&str, String), method: &str, path: &str, body: Value| {
        let headers = [("authorization", caller.1.as_str()), ("content-type", "application/json")];
        rest::send(fixture.nodes[0].address, method, &format!("/v1/projects/{}/{path}", caller.0), &headers, body.to_string())
            .await
    };
    let messages = json!({"messages": [{"data": "bQ=="}]});
    call(&shop, "PUT", "topics/events", json!({})).await.success();
    call(&bank, "PUT", "topics/events", json!({})).await.success();
    call(&bank, "PUT", "subscriptions/merger", json!({"topic": "projects/bank/topics/events"})).await.success();
    call(&bank, "POST", "topics/events:publish", messages.clone()).await.success();
    on_every_server(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
    for (caller, named) in [(&bank, true), (&shop, false)] {
        let response = call(caller, "POST", "topics/events:publish", messages.clone()).await;
        assert_eq!(response.error_status(), "RESOURCE_EXHAUSTED");
        assert_eq!(response.json().to_string().contains("merger"), named, "{}", caller.0);
    }
}
