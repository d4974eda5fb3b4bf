//! Operations on a whole queue run in bounded calls, and read a bounded number of bytes at once.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use super::{proxy::Proxy, server::Server, *};
use crate::broker::Deferral;

/// Several times what one call handles.
const KEYS: usize = 6000;

/// Returns the beginning of each line that `MONITOR` reports during an operation.
async fn monitor(server: &Server, operation: impl Future<Output = ()>) -> Vec<String> {
    let mut connection = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
    connection.write_all(b"MONITOR\r\n").unwrap();
    let mut lines = BufReader::new(connection).lines().map(|line| line.unwrap().chars().take(100).collect::<String>());
    assert_eq!(lines.next().unwrap(), "+OK");

    operation.await;
    server.command::<String>(0, &["ECHO", "done"]);
    lines.take_while(|line| !line.contains("\"ECHO\"")).collect()
}

async fn assert_short_calls(server: &Server, operation: impl Future<Output = ()>) {
    let lines = monitor(server, operation).await;
    let commands = lines.split(|line| !line.contains(" lua] ")).map(<[_]>::len).max().unwrap();
    assert!((1..KEYS / 2).contains(&commands), "one call ran {commands} commands");
}

/// A queue in which every key has a deferred message, and every chunk an acknowledged one. Returns the texts of the former too.
async fn waiting_keys(rig: &mut Rig) -> (QueueRef, Vec<String>) {
    let queue = rig.queue(1, |config| config.ordered = true).await;
    let texts: Vec<_> = (0..KEYS).map(|number| number.to_string()).collect();
    for texts in texts.chunks(100) {
        let keyed = texts.iter().map(|text| (text.as_str(), text.as_str()));
        rig.publish_keyed(&keyed.chain([("acked", "acked")]).collect::<Vec<_>>()).await;

        let leased = rig.pull(&queue, 101).await;
        let deferral = |leased: &Leased| Deferral { token: leased.token, until_ms: rig.now_ms() + 60_000 };
        rig.broker.defer(&queue, &leased[..100].iter().map(deferral).collect::<Vec<_>>(), 0).await.unwrap();
        rig.ack(&queue, &leased[100..]).await;
    }
    rig.pass(1);
    (queue, texts)
}

fn lines(server: &Server) -> usize {
    server.command::<Vec<String>>(0, &["KEYS", "*:kl:*"]).len()
}

async fn seek(rig: &Rig, queue: &QueueRef, target: SeekTarget) {
    rig.broker.seek(queue, target, None).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_rewind_and_the_start_of_retention_take_short_calls() {
    for retain_acked in [false, true] {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let (queue, texts) = waiting_keys(&mut rig).await;

        assert_short_calls(&server, async {
            rig.queue(1, |config| (config.ordered, config.retain_acked) = (true, retain_acked)).await;
            seek(&rig, &queue, SeekTarget::Time(0)).await;
        })
        .await;

        let leased = rig.pull(&queue, 2 * KEYS).await;
        assert!(leased.iter().map(text).eq(texts));

        rig.ack(&queue, &leased).await;
        seek(&rig, &queue, SeekTarget::Time(0)).await;
        assert_eq!(rig.pull(&queue, 2 * KEYS).await.len(), if retain_acked { KEYS } else { 0 });
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_snapshot_and_a_deletion_take_short_calls() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let (queue, texts) = waiting_keys(&mut rig).await;
    let other = rig.queue(2, |_| {}).await;
    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;

    assert_short_calls(&server, async {
        rig.snapshot(9, &queue).await;
        let delete = change(Kind::Subscription, "s1", Expect::Version(version), false, Effect::CloseQueue(queue));
        rig.change(delete).await.unwrap();
        seek(&rig, &other, SeekTarget::Snapshot(9)).await;
    })
    .await;

    assert_eq!(lines(&server), 0);
    assert!(rig.texts(&other, 2 * KEYS).await == texts);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_detach_removes_the_lines_in_several_calls() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let (queue, _) = waiting_keys(&mut rig).await;
    let proxy = Proxy::start(server.port);
    let slow = quiet_node(&proxy.url(), &rig.clock).await;

    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;
    let detach = change(Kind::Subscription, "s1", Expect::Version(version), true, Effect::DetachQueue(queue.clone()));
    let meanwhile = async { assert!(lines(&server) > 0) };
    proxy.overtake("landline_continue_scans", slow.change(detach), meanwhile).await.unwrap();

    assert_eq!(lines(&server), 0);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn consumers_finish_a_purge_whose_node_has_stopped() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let (queue, _) = waiting_keys(&mut rig).await;
    let proxy = Proxy::start(server.port);
    let stopped = quiet_node(&proxy.url(), &rig.clock).await;

    let purge = stopped.seek(&queue, SeekTarget::Time(rig.now_ms()), None);
    let meanwhile = async {
        assert!(lines(&server) > KEYS / 2);
        assert_eq!(rig.broker.stats(&queue).await.unwrap().outstanding_messages, 0);

        rig.publish_keyed(&[("1", "1"), ("2", "2")]).await;
        eventually("the new messages arrive", async || rig.texts(&queue, 10).await == ["1", "2"]).await;
        assert_eq!(lines(&server), 0);
    };
    // The stopped node may time out.
    let _ = proxy.overtake("landline_continue_scans", purge, meanwhile).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn snapshots_and_seeks_copy_few_large_payloads_at_once() {
    let server = Server::without_sharing();
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    for _ in 0..6 {
        rig.publish(&[&"x".repeat(1 << 20)]).await;
    }
    let other = rig.queue(2, |_| {}).await;

    server.command::<()>(0, &["CONFIG", "RESETSTAT"]);
    rig.snapshot(9, &queue).await;
    seek(&rig, &other, SeekTarget::Snapshot(9)).await;

    // Each transaction has the copies of one page.
    let calls = server.info("commandstats");
    assert!(calls.contains("cmdstat_exec:calls=6,"), "{calls}");
    assert_eq!(rig.broker.stats(&other).await.unwrap().undelivered_messages, 6);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_purge_ends_a_seek_in_progress_and_its_copies_are_removed() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    rig.snapshot(9, &queue).await;
    rig.ack(&queue, &rig.pull(&queue, 1).await).await;
    let proxy = Proxy::start(server.port);
    let slow = quiet_node(&proxy.url(), &rig.clock).await;

    let restore = slow.seek(&queue, SeekTarget::Snapshot(9), None);
    let purge = seek(&rig, &queue, SeekTarget::Time(rig.now_ms() + 1));
    let restored = proxy.overtake("landline_seek_switch", restore, purge).await;

    assert!(matches!(restored, Err(EngineError::Unavailable(_))), "{restored:?}");
    assert_eq!(rig.texts(&queue, 1).await, [""; 0]);
    assert_eq!(server.queued_payloads(), [""; 0]);
}
