//! Publishes whose filtered copies are large enough to be staged.

use super::{proxy::Proxy, server::Server, *};

const QUEUES: u32 = 4;

/// Publishes one message of a megabyte for each queue, and excludes it from that queue.
async fn publish_overlapping(rig: &mut Rig) -> (Vec<QueueRef>, Result<Appended, EngineError>) {
    let mut targets = Vec::new();
    for number in 0..QUEUES {
        targets.push(Target { queue: rig.queue(u64::from(number) + 1, |_| {}).await, filtered: vec![number] });
    }
    let messages = (0..QUEUES).map(|number| EncodedMessage::encode(data(number).as_bytes(), [], "")).collect();
    (targets.iter().map(|target| target.queue.clone()).collect(), rig.append(messages, targets).await)
}

fn data(number: u32) -> String {
    number.to_string().repeat(1 << 20)
}

async fn assert_nothing_stored(server: &Server, rig: &Rig, queues: &[QueueRef]) {
    eventually("every copy is removed", async || server.payloads().is_empty()).await;
    for queue in queues {
        assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 0);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn published_copies_are_complete_and_do_not_expire() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let (queues, published) = publish_overlapping(&mut rig).await;
    published.unwrap();
    let expiries: Vec<i64> = server.payloads().iter().map(|key| server.command(0, &["PTTL", key])).collect();
    assert_eq!(expiries, [-1; QUEUES as usize]);
    for (excluded, queue) in (0..).zip(&queues) {
        for number in (0..QUEUES).filter(|number| *number != excluded) {
            assert!(rig.texts(queue, 1).await == [data(number)], "message {number} of queue {excluded}");
        }
        assert!(rig.pull(queue, 1).await.is_empty());
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_fails_whole_if_a_staged_copy_is_missing() {
    let server = Server::start(&[]);
    // With XX in place of NX, staging succeeds and stores nothing.
    let proxy = Proxy::renaming(server.port, "NX\r\n$2\r\nPX".into(), "XX\r\n$2\r\nPX".into());
    let mut rig = Rig::on(&proxy.url(), None).await;
    let (queues, published) = publish_overlapping(&mut rig).await;
    assert!(matches!(&published, Err(EngineError::Unavailable(text)) if text.contains("LLSTAGED")), "{published:?}");
    assert_nothing_stored(&server, &rig, &queues).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_does_not_fit_frees_its_staged_copies() {
    // The first two copies fit, and the last two do not.
    let server = Server::start(&["--maxmemory", "14mb"]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let (queues, published) = publish_overlapping(&mut rig).await;
    assert!(matches!(published, Err(EngineError::Full(_))), "{published:?}");
    assert_nothing_stored(&server, &rig, &queues).await;
    assert!(server.info("commandstats").contains("cmdstat_pexpire:"), "nothing was staged");
}
