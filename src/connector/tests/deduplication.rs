use super::*;
use crate::{
    broker::{Change, Effect, Expect, Kind},
    connector::record,
    model::resource::Labels,
};

fn labelled(pairs: &[(&str, &str)]) -> TopicDraft {
    let labels: Labels = pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    TopicDraft { labels, ..topic_draft("t11") }
}

const BY_ID: (&str, &str) = ("landline-deduplicate-by", "id");

async fn is_detecting(connector: &Connector) -> bool {
    let message = EncodedMessage::encode(b"m", [("id", "1")], "").wire().clone();
    let ids = connector.publish(&topic_name("t11"), vec![message; 2]).await.unwrap();
    ids[0] == ids[1]
}

#[tokio::test]
async fn a_topic_with_an_invalid_label_from_an_earlier_release_keeps_working() {
    let rig = Rig::new().await;
    let invalid = [BY_ID, ("landline-deduplicate-for", "forever")];
    let topic = Topic { labels: labelled(&invalid).labels, ..rig.topic("t11").await };
    let (name, body) = (topic.name.to_string(), Some(record::encode(&topic).unwrap()));
    let expect = Expect::Version(rig.broker.get(Kind::Topic, &name).await.unwrap().unwrap().version);
    rig.connector.resources.catalog.change(Change::new(Kind::Topic, name, expect, body, Effect::None)).await.unwrap();
    assert!(!is_detecting(&rig.connector).await);

    let update = async |draft, path| rig.connector.update_topic(draft, &mask(&[path])).await;
    update(topic_draft("t11"), "message_retention_duration").await.unwrap();
    update(labelled(&[invalid[0], invalid[1], ("team", "shop")]), "labels").await.unwrap();
    assert!(matches!(update(labelled(&[BY_ID, (invalid[1].0, "never")]), "labels").await, Err(Error::Argument(_))));
    update(labelled(&[BY_ID]), "labels").await.unwrap();
    assert!(is_detecting(&rig.connector).await);
}

#[tokio::test]
async fn forgotten_keys_are_counted_and_diagnosed() {
    let rig = Rig::new().await;
    rig.broker.limit_keys(3);
    rig.connector.create_topic(labelled(&[BY_ID])).await.unwrap();
    let subscription = rig.subscription("s11", "t11").await;
    let finding = async || {
        let findings = rig.connector.diagnostics.diagnose(&subscription.name, Default::default()).await.unwrap().findings;
        findings
            .into_iter()
            .find(|finding| finding.cause.name == "deduplication_key_limit")
            .map(|finding| finding.evidence.concat())
    };
    let publish = async |keys: &[&str]| {
        let messages = keys.iter().map(|key| EncodedMessage::encode(b"m", [("id", *key)], "").wire().clone()).collect();
        rig.connector.publish(&topic_name("t11"), messages).await.unwrap();
    };
    publish(&["1", "2", "3"]).await;
    assert_eq!(finding().await, None);
    publish(&["4", "5"]).await;
    assert!(finding().await.unwrap().contains("has forgotten 2 keys"));
    assert_eq!(rig.connector.observer.deduplication_meters.existing("p1/t11").unwrap().forgotten_keys.load(Ordering::Relaxed), 2);
    rig.advance_ms(3_600_000);
    assert_eq!(finding().await, None);
}
