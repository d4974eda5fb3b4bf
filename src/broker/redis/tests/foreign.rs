//! Another program wrote to one of Landline's keys.

use super::{server::Server, *};
use crate::broker::conformance::Shorthand;

/// Reads a record, publishes, leases and seeks.
async fn exercise(rig: &Rig, queue: &QueueRef) -> Result<(), EngineError> {
    rig.broker.get(Kind::Topic, "topic").await?;
    rig.append(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await?;
    rig.broker.leased(lease_request(queue, &Session::new(next_session_id()), 5)).await?;
    rig.pass(60_000);
    rig.broker.stats(queue).await?;
    rig.broker.seek(queue, SeekTarget::Time(0), None).await?;
    rig.change(change(Kind::Schema, "new", Expect::Absent, true, Effect::None)).await.map(drop)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_error_names_the_key() {
    let server = Server::start(&[]);
    for command in [
        "XADD gcp.sub.{p/s2}:2:cx * field value",
        "SET gcp.sub.{p/s2}:2:cx text",
        "SET gcp.sub.{p/s2}:2 text",
        "HSET gcp.sub.{p/s2}:2 s text",
        "HSET gcp.sub.{p/s2}:2:ch field value",
        "HSET gcp.sub.{p/s2}:2:rt 1 value",
        "RPUSH gcp.sub.{p/s2}:2:rd text",
        "ZADD gcp.sub.{p/s2}:2:dl 1 text",
        "ZADD gcp.sub.{p/s2}:2:ls 1 text",
        "SET PAYLOAD text",
        "HSET gcp.topic.{p/topic}:1 s text",
        "HSET gcp.topic.{p/topic}:1:rt field value",
        "XADD gcp.topic.{p/topic}:1:cx * field value",
        "HSET gcp.catalog.{landline}:b:t topic text",
        "SET gcp.catalog.{landline}:b:t text",
        "HSET gcp.catalog.{landline}:i cnew text",
    ] {
        let _: String = server.command(0, &["FLUSHALL"]);
        let mut rig = quiet_rig(&server, Some(600_000)).await;
        rig.queue(1, |_| {}).await;
        let queue = rig.queue(2, |_| {}).await;
        rig.publish(&["first"]).await;
        let command = command.replace("PAYLOAD", &server.command::<Vec<String>>(0, &["KEYS", "*:ps:*"])[0]);
        let words: Vec<_> = command.split(' ').collect();
        let _: redis::Value = server.command(0, &words);
        let result = exercise(&rig, &queue).await;
        let named = format!("key {} ", words[1]);
        assert!(matches!(&result, Err(EngineError::Corrupt(text)) if text.contains(&named)), "{command}: {result:?}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_fails_on_a_foreign_entry_leaves_no_payload() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.queue(2, |_| {}).await;
    let _: String = server.command(0, &["XADD", "gcp.sub.{p/s1}:1:cx", "*", "field", "value"]);
    exercise(&rig, &queue).await.unwrap_err();
    assert_eq!(server.payloads(), [""; 0]);
}
