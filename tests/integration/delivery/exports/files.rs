//! Cloud Storage subscriptions that write to a directory.

use apache_avro::{Reader, types::Value as Avro};

use super::*;

for_every_backend!(
    #[before_commit(Embedded, TwoNodes)]
    files_respect_their_limits_and_survive_an_outage,
    avro_files_follow_the_topics_schema,
    a_purged_message_is_not_written,
    a_delay_and_a_pause_apply_to_an_export,
    a_file_is_written_at_the_limit_of_outstanding_messages,
);

async fn a_delay_and_a_pause_apply_to_an_export(backend: Backend) {
    use crate::delivery::controls::{DELAYED, HOUR_MS, PAUSED, due_in, now_ms, set_labels};
    let site = Site::start(backend, None).await;
    let (api, topic) = (&site.api, site.api.create_topic("orders").await);
    for (id, (label, value)) in [("delayed", DELAYED), ("paused", PAUSED)] {
        let settings = json!({"cloudStorageConfig": small_files(&format!("{id}/")), "labels": {label: value}});
        site.create(id, &topic, settings).await.success();
    }
    let due_ms = now_ms() + 1500;
    api.publish(&topic, [due_in(HOUR_MS, filling("later").data), filling("soon").attribute("due", &due_ms.to_string())]).await;
    site.wait_for_lines("delayed", &["soon"]).await;
    assert!(now_ms() >= due_ms, "exported early");
    site.wait_until_drained("delayed").await;
    assert!(files_in(&site.bucket().join("paused")).is_empty());

    for id in ["delayed", "paused"] {
        set_labels(api, &api.subscription(id), &[]).await;
        site.wait_for_lines(id, &["later", "soon"]).await;
    }
}

async fn a_file_is_written_at_the_limit_of_outstanding_messages(backend: Backend) {
    let site = Site::start(backend, None).await;
    let topic = site.api.create_topic("orders").await;
    let config = json!({"bucket": "archive", "filenamePrefix": "a/", "maxDuration": "600s"});
    site.create("export", &topic, json!({"cloudStorageConfig": config, "labels": {"landline-max-outstanding": "1"}}))
        .await
        .success();
    site.api.publish(&topic, ["1", "2", "3"].map(message)).await;
    site.wait_for_lines("a", &["1", "2", "3"]).await;
}

async fn files_respect_their_limits_and_survive_an_outage(backend: Backend) {
    let site = Site::start(backend, None).await;
    let (api, (policy, dead)) = (&site.api, site.dead_letters().await);
    let (topic, counted) = (api.create_topic("orders").await, api.create_topic("counted").await);
    let config = json!({"bucket": "archive", "filenamePrefix": "counted/", "maxMessages": 1000});
    site.create("counted", &counted, json!({"cloudStorageConfig": config})).await.success();
    site.create("export", &topic, json!({"cloudStorageConfig": small_files("a/"), "deadLetterPolicy": policy})).await.success();

    // A file in the directory's place breaks one subscription.
    fs::write(site.bucket().join("a"), "").unwrap();
    api.publish(&topic, ["1", "2", "3"].map(|text| message(format!("{text:400}"))).into_iter().chain([filling("4")])).await;
    site.wait_for_state("export", "NOT_FOUND").await;
    let findings = site.diagnosis("export").await["findings"].to_string();
    assert!(findings.contains("export_destination") && !findings.contains("no_consumer"), "{findings}");
    let page = site.admin(&format!("/subscriptions/{}/export", api.project)).await;
    assert!(String::from_utf8_lossy(&page.body).contains("Export to archive is paused"), "{}", page.status);
    for without_password in [&*findings, &String::from_utf8_lossy(&page.body)] {
        assert!(!without_password.contains(site.directory.path().file_name().unwrap().to_str().unwrap()), "{without_password}");
    }
    for batch in [0..700, 700..1000] {
        api.publish(&counted, batch.map(|number| message(number.to_string()))).await;
    }
    site.wait_until_drained("counted").await;
    let text = String::from_utf8(files_in(&site.bucket().join("counted")).concat()).unwrap();
    let mut numbers: Vec<u32> = text.split_terminator('\n').map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers, Vec::from_iter(0..1000));

    fs::remove_file(site.bucket().join("a")).unwrap();
    site.wait_for_lines("a", &["1", "2", "3", "4"]).await;
    site.wait_for_state("export", "ACTIVE").await;
    let is_within_limit = |file: &Vec<u8>| [401, 802, 1001].contains(&file.len());
    assert!(files_in(&site.bucket().join("a")).iter().all(is_within_limit));
    assert!(api.pull_now(&dead, 1).await.is_empty());
}

async fn avro_files_follow_the_topics_schema(backend: Backend) {
    let site = Site::start(backend, None).await;
    let (api, (policy, dead)) = (&site.api, site.dead_letters().await);
    let schema = |extra: &str| {
        let fields = r#"{"name": "id", "type": "long"}, {"name": "note", "type": ["null", "string"]}"#;
        format!(r#"{{"type": "record", "name": "Order", "fields": [{fields}{extra}]}}"#)
    };
    let topic = site.typed_topic("orders", "AVRO", &schema(""), "JSON").await;
    let config = json!({
        "bucket": "archive", "filenamePrefix": "a/", "maxBytes": 1000, "avroConfig": {"useTopicSchema": true, "writeMetadata": true},
    });
    let code = "function f(message) { if (message.attributes.corrupt) { message.data = '{}'; } return message; }";
    let subscription = json!({
        "cloudStorageConfig": config, "deadLetterPolicy": policy, "enableMessageOrdering": true,
        "messageTransforms": [{"javascriptUdf": {"functionName": "f", "code": code}}],
    });
    site.create("export", &topic, subscription).await.success();
    let note = "n".repeat(1000);
    let order = |id: u32, extra: &str| message(format!(r#"{{"note": {{"string": "{note}"}}, "id": {id}{extra}}}"#)).key("k");
    let mut ids = api.publish(&topic, [order(1, "").attribute("a", "b"), order(2, "").attribute("corrupt", "yes")]).await;
    let revision =
        json!({"schema": {"type": "AVRO", "definition": schema(r#", {"name": "total", "type": "double", "default": 0}"#)}});
    site.send("POST", "schemas/orders:commit", revision).await.success();
    ids.extend(api.publish(&topic, [order(3, r#", "total": 1.5"#)]).await);
    site.wait_until_drained("export").await;

    let letter = api.take(&dead).await.message;
    assert_eq!(letter.data, order(2, "").data, "the message before its transform");
    assert!(letter.attributes[REASON].contains("does not follow the topic's schema"), "{:?}", letter.attributes);
    let files = files_in(&site.bucket().join("a"));
    let records = files.iter().flat_map(|file| Reader::new(&file[..]).unwrap().map(Result::<Avro, _>::unwrap));
    let mut records: Vec<Value> = records.map(|record| record.try_into().unwrap()).collect();
    records.sort_by_key(|record| record["id"].as_i64());
    records.dedup();
    let [first, third] = &records[..] else { panic!("{records:?}") };
    assert_eq!([&first["note"], &first["message_id"], &third["message_id"]], [&json!(note), &json!(ids[0]), &json!(ids[2])]);
    assert_eq!((first.get("total"), &third["total"]), (None, &json!(1.5)));
    assert_eq!(first["subscription_name"], api.subscription("export"));
    assert_eq!([&first["attributes"]["a"], &first["attributes"]["ordering_key"]], ["b", "k"]);
}

async fn a_purged_message_is_not_written(backend: Backend) {
    let site = Site::start(backend, None).await;
    let topic = site.api.create_topic("orders").await;
    site.create("export", &topic, json!({"cloudStorageConfig": small_files("a/")})).await.success();
    site.api.publish_texts(&topic, &["purged"]).await;
    eventually("the message is in an open file", SOON, async || site.diagnosis("export").await["backlog"]["in_flight"] == 1)
        .await;
    let now = humantime::format_rfc3339(std::time::SystemTime::now()).to_string();
    site.send("POST", "subscriptions/export:seek", json!({"time": now})).await.success();
    site.api.publish(&topic, [filling("kept")]).await;
    site.wait_until_drained("export").await;
    site.wait_for_lines("a", &["kept"]).await;
}
