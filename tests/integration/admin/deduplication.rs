//! What operators see of duplicate detection, and what is exempt from it.

use landline::api::proto::pubsub::publisher_client::PublisherClient;

use super::*;
use crate::{
    delivery::deduplication::{deduplicating, keyed},
    fixture::{api::publish_request, message::Build},
};

crate::for_one_backend!(
    duplicates_are_counted_apart_from_published_messages,
    mirrored_messages_are_checked_and_other_copies_are_not
);

async fn duplicates_are_counted_apart_from_published_messages(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let topic = api.ok(deduplicating(api, "orders")).await.name;
    api.create_subscription_with("billing", &topic, |s| s.filter = "NOT attributes:skip".into()).await;
    let mut tail = site.tail(&[&topic]).await;
    let skipped = keyed("a", "1").attribute("skip", "");
    let first = api.publish(&topic, [skipped.clone(), keyed("again", "1")]).await;
    api.publish(&topic, [keyed("again", "1")]).await;
    let second = api.publish(&topic, [skipped, keyed("b", "2")]).await;
    for (text, id) in [("a", &first[0]), ("b", &second[1])] {
        let shown = tail.message().await;
        assert_eq!([&shown["text"], &shown["message_id"]], [text, id.as_str()], "{shown}");
    }
    api.publish_texts(&api.create_topic("plain").await, &["m"]).await;

    let bearer = format!("Bearer {PASSWORD}");
    let read = async |path: &str| {
        String::from_utf8(site.send("GET", path, &[("authorization", &bearer)], "").await.body.to_vec()).unwrap()
    };
    let (metrics, project) = (read("/metrics").await, &api.project);
    for (name, value) in [("send_messages", 2), ("duplicate_messages", 3), ("forgotten_keys", 0)] {
        assert_mentions(
            &metrics,
            &[&format!("landline_topic_{name}_total{{project_id=\"{project}\",topic_id=\"orders\"}} {value}\n")],
        );
    }
    assert_mentions(&metrics, &[&format!("filtered_messages_total{{project_id=\"{project}\",subscription_id=\"billing\"}} 1\n")]);
    assert_eq!(metrics.matches("landline_topic_duplicate_messages_total{").count(), 1);
    let page = read(&format!("/topics/{project}/orders")).await;
    assert_mentions(&page, &["<b>3</b><span>duplicates detected<", "by id, for 1 d"]);
}

async fn mirrored_messages_are_checked_and_other_copies_are_not(backend: Backend) {
    let site = Site::start(backend).await;
    let api = &site.api;
    let topic = api.ok(deduplicating(api, "orders")).await.name;
    let subscription = api.create_subscription("billing", &topic).await;
    let first = api.publish(&topic, [keyed("first", "1")]).await;
    let mirror = async |text: &str, recipient: Option<&str>| {
        let mut request = tonic::Request::new(publish_request(&topic, [keyed(text, "1")]));
        request.metadata_mut().insert("x-landline-mirror", "1".parse().unwrap());
        if let Some(recipient) = recipient {
            request.metadata_mut().insert("x-landline-subscription", recipient.parse().unwrap());
        }
        PublisherClient::new(api.channel()).publish(request).await.unwrap().into_inner().message_ids
    };
    assert_eq!(mirror("mirrored", None).await, first);
    assert_ne!(mirror("backlog", Some(&subscription)).await, first);

    let dead = api.create_topic("dead").await;
    let letters = api.create_subscription("letters", &dead).await;
    let letter = keyed("redriven", "1")
        .attribute("CloudPubSubDeadLetterSourceSubscription", "billing")
        .attribute("CloudPubSubDeadLetterSourceSubscriptionProject", &api.project);
    for destination in [&[][..], &["--to", "source-topic"], &["--to", &topic]] {
        api.publish(&dead, [letter.clone()]).await;
        site.json(0, &[&["redrive", &letters, "--all"], destination].concat()).await;
    }
    assert_eq!(site.backlog(&subscription).await, ["first", "backlog", "redriven", "redriven", "redriven"]);
}
