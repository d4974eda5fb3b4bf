//! Labels that are misspelled, or on the wrong kind of resource.

use landline::api::proto::pubsub::{Subscription, Topic};
use serde_json::json;
use tonic::Code;

use super::*;
use crate::delivery::controls::{label, set_labels};

crate::for_one_backend!(a_misspelled_label_is_rejected_when_it_is_added);

const TYPO: &str = "landline-deliver_at";
const REMEDY: &str = "the label landline-deliver_at has no effect; did you mean landline-deliver-at?";

impl Site {
    async fn apply(&self, resources: &Value) -> Outcome {
        let file = self.fixture.folder.path().join("resources.json");
        fs::write(&file, resources.to_string()).unwrap();
        self.run(&["apply", "-f", file.to_str().unwrap(), "--endpoint", &self.api.address().to_string()]).await
    }
}

async fn a_misspelled_label_is_rejected_when_it_is_added(backend: Backend) {
    let site = Site::start(backend).await;
    for api in site.fixture.apis().await {
        let (topic, name) = api.pair_with(|s| label(s, &[("landline-team", "shop")])).await;

        for (key, remedy) in [(TYPO, REMEDY), ("landline-deduplicate-by", "set it on the topic")] {
            let labels = [(key.to_owned(), "private".to_owned())].into();
            let new = Subscription { name: api.subscription("new"), topic: topic.clone(), labels, ..Default::default() };
            let updated = api.update_subscription(&name, &["labels"], |s| label(s, &[(key, "private")])).await;

            for failure in [api.failure(new).await, updated.unwrap_err()] {
                assert_eq!(failure.code, Code::InvalidArgument);
                assert!(failure.message.contains(remedy) && !failure.message.contains("private"), "{failure:?}");
            }
        }

        for (key, remedy) in [("landline-expire_after", "landline-expire-after?"), ("landline-paused", "on a subscription")] {
            let labels = [(key.to_owned(), "true".to_owned())].into();
            let created = api.failure(Topic { name: api.topic("new"), labels, ..Default::default() }).await;
            assert_mentions(&created.message, &[remedy]);

            let update = json!({"topic": {"labels": {key: "true"}}, "updateMask": "labels"});
            let updated = rest::json(api.address(), "PATCH", &format!("/v1/{topic}"), update).await;
            assert_eq!(updated.error_status(), "INVALID_ARGUMENT");
        }
    }

    let topic = site.api.topic("applied");
    let subscription = json!({"name": site.api.subscription("applied"), "topic": topic, "labels": {TYPO: "due"}});
    let applied = site.apply(&json!({"topics": [{"name": topic}], "subscriptions": [subscription]})).await;
    assert_ne!(applied.code, 0);
    assert_mentions(&applied.stderr, &[REMEDY]);
    assert!(site.api.get_topic(&topic).await.is_err(), "a rejected file changes nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn a_stored_misspelled_label_is_reported_and_blocks_nothing() {
    const MISSPELL: &str = "
        for _, key in ipairs(redis.call('KEYS', '*')) do
            local fields = redis.call('TYPE', key).ok == 'hash' and redis.call('HGETALL', key) or {}
            for at = 1, #fields, 2 do
                redis.call('HSET', key, fields[at], (fields[at + 1]:gsub('ordinary_label_name', 'landline-deliver_at')))
            end
        end
        return redis.status_reply('OK')";

    let mut site = Site::launch(Backend::Redis, &[("UNDO_WINDOW", "1h")], false).await;
    let labels = [("ordinary_label_name".to_owned(), "due".to_owned())].into();
    let topic = site.api.ok(Topic { name: site.api.topic("orders"), labels, ..Default::default() }).await.name;
    let name = site.api.create_subscription_with("jobs", &topic, |s| label(s, &[("ordinary_label_name", "due")])).await;

    // As an earlier release would have stored them.
    site.fixture.nodes[0].kill();
    assert!(site.fixture.redis.as_ref().unwrap().command(&["EVAL", MISSPELL, "0"]).unwrap().starts_with("+OK"));
    site.fixture.nodes[0].restart();
    site.api = site.fixture.api_of_node(0, &site.api).await;

    let api = &site.api;
    site.expect(&name, &["label_misspelled"], &[REMEDY]).await;
    assert_mentions(&site.run(&["diagnose", &topic]).await.stdout, &["did you mean landline-deliver-at, on a subscription?"]);

    assert_eq!(api.fails(api.get_topic(&topic).await.unwrap()).await, Code::AlreadyExists);
    assert_eq!(api.fails(api.get_subscription(&name).await.unwrap()).await, Code::AlreadyExists);
    set_labels(api, &name, &[(TYPO, "at"), ("team", "shop")]).await;

    let labels = json!({TYPO: "time", "team": "billing"});
    let subscription = json!({"name": name, "topic": topic, "labels": labels});
    let applied = site.apply(&json!({"topics": [{"name": topic, "labels": labels}], "subscriptions": [subscription]})).await;
    assert_eq!(applied.code, 0, "{}", applied.stderr);

    api.delete_subscription(&name).await;
    let undone = site.run(&["undo", &name]).await;
    assert_eq!(undone.code, 0, "{}", undone.stderr);
    assert_eq!(api.get_subscription(&name).await.unwrap().labels[TYPO], "time");
}
