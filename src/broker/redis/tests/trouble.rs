//! Lost connections, lost data, and servers that are not fit.

use super::{proxy::Proxy, server::Server, *};
use crate::broker::{AckOrder, Urgency, conformance::Shorthand};

async fn start(url: &str) -> Result<Arc<Redis>, EngineError> {
    Redis::start(url, Options::default()).await
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn calls_fail_while_a_server_is_unreachable_and_succeed_when_it_is_back() {
    let mut server = Server::start(&["--appendonly", "yes", "--appendfsync", "always"]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b"]).await;
    let session = rig.session(&queue);
    let leased = rig.lease(&queue, &session, 1).await;
    let mut events = rig.broker.events();
    server.kill();
    // The server returns only afterwards, so a call that waited for it would hang.
    assert!(matches!(expect("a failure", rig.broker.stats(&queue)).await, Err(EngineError::Unavailable(_))));
    assert!(matches!(rig.broker.ready().await, Err(EngineError::Unavailable(_))));
    server.start_again();
    eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
    while events.recv().await.unwrap() != Event::Reset {}
    assert_eq!(session.outstanding_messages(), 1, "nothing was lost, so the lease is still good");
    assert_eq!(rig.ack(&queue, &leased).await, [Outcome::Done]);
    eventually("the credit", async || session.outstanding_messages() == 0).await;
    assert_eq!(rig.texts(&queue, 5).await, ["b"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_a_crash_cut_short_does_not_displace_a_later_one() {
    let mut server = Server::start(&["--appendonly", "yes", "--appendfsync", "always"]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["cut short"]).await;
    server.kill();
    let files = std::fs::read_dir(format!("{}/appendonlydir", server.option("--dir").unwrap())).unwrap();
    let file = files.map(|file| file.unwrap().path()).find(|path| path.to_string_lossy().ends_with(".incr.aof")).unwrap();
    let written = std::fs::read(&file).unwrap();
    let find = |text: &[u8], from: usize| from + written[from..].windows(text.len()).position(|part| part == text).unwrap();
    std::fs::write(&file, &written[..find(b"\r\nEXEC\r\n", find(b"cut short", 0)) + 4]).unwrap();

    server.start_again();
    eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
    rig.publish(&["confirmed"]).await;
    eventually("the rewrite", async || server.info("persistence").contains("aof_rewrite_in_progress:0")).await;
    server.kill();
    server.start_again();
    eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
    assert_eq!(rig.texts(&queue, 5).await, ["confirmed"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn leases_are_given_back_when_the_server_lost_data() {
    let mut server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |c| c.exactly_once = true).await;
    rig.publish(&["a", "b"]).await;
    let session = rig.session(&queue);
    let leased = rig.lease(&queue, &session, 1).await;
    let _: String = server.command(0, &["SAVE"]);
    let lost = rig.lease(&queue, &session, 1).await;
    assert_eq!(lost.len(), 1);
    server.kill();
    server.start_again();
    eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
    let mut again = Vec::new();
    eventually("both messages", async || {
        again.extend(rig.broker.leased(lease_request(&queue, &Session::new(next_session_id()), 5)).await.unwrap_or_default());
        again.len() == 2
    })
    .await;
    assert_eq!(rig.ack(&queue, &leased).await, [Outcome::Invalid]);
    assert_eq!(rig.ack(&queue, &lost).await, [Outcome::Invalid]);
    assert!(again.iter().all(|l| l.token.lease > lost[0].token.lease));
    assert_eq!(rig.ack(&queue, &again).await, [Outcome::Done; 2]);
    eventually("the credit", async || session.outstanding_messages() == 0).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_acknowledgement_counts_though_the_server_lost_the_lease() {
    for (ordered, retained) in [(false, false), (true, false), (false, true)] {
        let mut server = Server::start(&[]);
        let mut rig = Rig::on(&server.url(0), None).await;
        let config = |c: &mut QueueConfig| (c.ordered, c.retain_acked) = (ordered, retained);
        let queue = rig.queue(1, config).await;
        let published = rig.now_ms();
        rig.publish_keyed(&[("a", "k"), ("b", ""), ("c", "k"), ("d", "")]).await;
        rig.publish_keyed(&[("e", "k"), ("f", "l")]).await;
        let _: String = server.command(0, &["SAVE"]);
        let lost = rig.pull(&queue, 6).await;
        assert_eq!(lost.len(), 6);
        let by = |name: &str| lost.iter().find(|l| text(l) == name).unwrap().clone();
        server.kill();
        server.start_again();
        eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
        // Given to nobody, as far as the server knows.
        assert_eq!(rig.ack(&queue, &[by("b"), by("f"), by("b")]).await, [Outcome::Done; 3]);
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 4);
        // Given to another by now, and still there.
        let first = rig.pull(&queue, 1).await;
        assert_eq!(text(&first[0]), "a");
        assert_eq!(rig.ack(&queue, &[by("a"), by("c")]).await, [Outcome::Done; 2]);
        rig.modify(&queue, &first, 0).await;
        let mut rest = rig.texts(&queue, 10).await;
        rest.sort();
        assert_eq!(rest, ["d", "e"]);
        rig.ack(&queue, &[by("d"), by("e")]).await;
        rig.pass(20_000);
        assert!(rig.pull(&queue, 10).await.is_empty());
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
        rig.broker.seek(&queue, SeekTarget::Time(published), None).await.unwrap();
        assert_eq!(rig.pull(&queue, 10).await.len(), if retained { 6 } else { 0 });
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_acknowledgement_of_a_message_that_the_server_lost_removes_no_other() {
    let mut server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let _: String = server.command(0, &["SAVE"]);
    rig.publish(&["lost"]).await;
    let lost = rig.pull(&queue, 1).await;
    server.kill();
    server.start_again();
    eventually("recovery", async || rig.broker.ready().await.is_ok()).await;
    for text in ["one", "two", "three"] {
        rig.publish(&[text]).await;
    }
    rig.ack(&queue, &lost).await;
    assert_eq!(rig.texts(&queue, 5).await, ["one", "two", "three"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_during_a_short_stop_is_stored_once() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    server.pause(true);
    let publishes = futures::future::join_all((0..20).map(|n| {
        let append = Append::new(
            rig.topic.clone(),
            vec![EncodedMessage::encode(format!("m{n:02}").as_bytes(), [], "")],
            vec![Target { queue: queue.clone(), filtered: Vec::new() }],
            2,
        );
        rig.broker.append(append)
    }));
    let resume = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        // Connections break while the server stands still: what was sent may have arrived.
        server.pause(false);
        let _: i64 = server.command(0, &["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    };
    let (results, ()) = tokio::join!(publishes, resume);
    let stored = results.iter().filter(|r| r.is_ok()).count();
    let mut texts = Vec::new();
    eventually("the messages", async || {
        texts.extend(
            rig.broker
                .leased(lease_request(&queue, &Session::new(next_session_id()), 50))
                .await
                .unwrap_or_default()
                .iter()
                .map(text),
        );
        texts.len() >= stored
    })
    .await;
    let count = texts.len();
    texts.sort();
    texts.dedup();
    assert_eq!(texts.len(), count, "nothing is stored twice");
    assert!(count >= stored);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_lease_that_nobody_received_comes_again_uncounted() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |c| c.max_delivery_attempts = Some(5)).await;
    rig.publish(&["m"]).await;
    let session = rig.session(&queue);
    server.pause(true);
    let dropped = tokio::time::timeout(Duration::from_millis(50), rig.lease(&queue, &session, 1)).await;
    assert!(dropped.is_err());
    server.pause(false);
    let mut again = Vec::new();
    eventually("the message", async || {
        again = rig.pull(&queue, 1).await;
        !again.is_empty()
    })
    .await;
    assert_eq!((again[0].token.attempt, again[0].delivery_attempt), (1, 1));
    assert_eq!(session.outstanding_messages(), 0);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_server_refuses_messages_and_still_settles() {
    let server = Server::start(&["--maxmemory", "8mb"]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let big = EncodedMessage::encode(&vec![b'x'; 500_000], [], "");
    let mut refused = None;
    for _ in 0..40 {
        if let Err(e) = rig.append(vec![big.clone()], Vec::new()).await {
            refused = Some(e);
            break;
        }
    }
    assert!(matches!(refused, Some(EngineError::Full(_))), "{refused:?}");
    let leased = rig.pull(&queue, 100).await;
    assert!(rig.ack(&queue, &leased).await.iter().all(|o| *o == Outcome::Done));
    rig.append(vec![big], Vec::new()).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_unfit_server_is_refused_at_the_start_with_the_reason() {
    let evicting = Server::start(&["--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]);
    let refused = start(&evicting.url(0)).await.err().unwrap().to_string();
    assert!(refused.contains("must be noeviction"), "{refused}");
    let server = Server::start(&[]);
    let options = Options { durability: Durability::Fsync, ..Options::default() };
    let refused = Redis::start(&server.url(0), options).await.err().unwrap().to_string();
    assert!(refused.contains("needs appendonly yes and appendfsync always"), "{refused}");
    let options = Options { durability: Durability::Replicas(2), ..Options::default() };
    let refused = Redis::start(&server.url(0), options).await.err().unwrap().to_string();
    assert!(refused.contains("replicas:2 needs 2 connected replicas; found 0"), "{refused}");
    let nobody = format!("redis://127.0.0.1:{}", server::free_port());
    assert!(matches!(start(&nobody).await, Err(EngineError::Unavailable(_))));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_user_needs_the_rights_that_are_documented_and_each_of_them() {
    let server = Server::start(&[]);
    let allow = |rights: &[&str]| {
        let _: String = server.command(0, &[&["ACL", "SETUSER", "app", "reset", "on", ">pw", "-@all"], rights].concat());
    };
    let url = server.url(0).replace("redis://", "redis://app:pw@");
    let documented = conformance::redis_process::documented_permissions();
    allow(&documented);
    start(&url).await.unwrap().ready().await.unwrap();
    let mut rig = Rig::notified_on(&url).await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    session.woken().await;
    assert!(rig.lease(&queue, &session, 5).await.is_empty());
    rig.publish(&["m"]).await;
    expect("a wakeup", session.woken()).await;
    drop(rig);
    // Only replication needs EVAL.
    allow(&[&documented[..], &["-eval", "-evalsha"]].concat());
    start(&url).await.unwrap().ready().await.unwrap();
    for lacking in ["&gcp.*", "+@read", "+@pubsub", "+@transaction", "+@scripting", "+time", "+info"] {
        allow(&documented.iter().copied().filter(|right| *right != lacking).collect::<Vec<_>>());
        let refused = start(&url).await.err().unwrap_or_else(|| panic!("{lacking}")).to_string();
        assert!(refused.contains("permission"), "{lacking}: {refused}");
    }
}

#[test]
#[ignore = "needs Redis; run tests/run"]
fn the_documented_user_cannot_harm_other_users_of_the_server() {
    let server = Server::start(&[]);
    let rules = conformance::redis_process::documented_permissions();
    server.command::<()>(0, &[&["ACL", "SETUSER", "app", "on", ">pw"][..], &rules].concat());
    let allows = |command: &str| {
        let words: Vec<_> = ["ACL", "DRYRUN", "app"].into_iter().chain(command.split(' ')).collect();
        server.command::<String>(0, &words) == "OK"
    };

    assert!(allows("DEL gcp.key"));
    let harmful = "FLUSHALL,FLUSHDB,SWAPDB 0 1,KEYS *,DEL other,CLIENT KILL TYPE normal,CLIENT PAUSE 1,CLIENT LIST,FUNCTION FLUSH,\
                   FUNCTION RESTORE x,FUNCTION KILL,SCRIPT FLUSH,SCRIPT KILL,CONFIG GET requirepass";
    for command in harmful.split(',') {
        assert!(!allows(command), "{command}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_server_that_takes_no_writes_is_not_ready() {
    let server = Server::start(&[]);
    let broker = start(&server.url(0)).await.unwrap();
    broker.ready().await.unwrap();
    let _: String = server.command(0, &["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert!(matches!(broker.ready().await, Err(EngineError::Unavailable(text)) if text.contains("NOREPLICAS")));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_server_lets_resources_be_deleted() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let (one, two) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
    let _: String = server.command(0, &["CONFIG", "SET", "maxmemory", "1mb"]);
    for (name, effect, present) in [("s1", Effect::CloseQueue(one), false), ("s2", Effect::DetachQueue(two), true)] {
        let version = rig.versions[&name[1..].parse().unwrap()];
        rig.change(change(Kind::Subscription, name, Expect::Version(version), present, effect)).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_removed_function_library_is_loaded_again() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let _: String = server.command(0, &["FUNCTION", "FLUSH"]);
    rig.publish(&["m"]).await;
    let _: String = server.command(0, &["FUNCTION", "FLUSH"]);
    let leased = rig.pull(&queue, 5).await;
    let _: String = server.command(0, &["FUNCTION", "FLUSH"]);
    assert_eq!(rig.ack(&queue, &leased).await, [Outcome::Done]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_slow_server_is_waited_for() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["first"]).await;
    let leased = rig.pull(&queue, 1).await;
    let route_version = rig.broker.route(&rig.topic).await.unwrap().version;
    server.pause(true);
    let publishes = futures::future::join_all((0..10).map(|n| {
        let message = EncodedMessage::encode(format!("m{n}").as_bytes(), [], "");
        let targets = vec![Target { queue: queue.clone(), filtered: Vec::new() }];
        rig.broker.append(Append::new(rig.topic.clone(), vec![message], targets, route_version))
    }));
    let tokens = [leased[0].token];
    let acknowledged = rig.broker.acknowledge(&queue, &tokens, AckOrder::Any, Urgency::Now);
    let resumed = async {
        // Less than the time after which a server is given up.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        server.pause(false);
    };
    let (published, acknowledged, ()) = tokio::join!(publishes, acknowledged, resumed);
    assert!(published.iter().all(Result::is_ok), "{published:?}");
    assert_eq!(acknowledged, Ok(vec![Outcome::Done]));
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 10);
}

/// Calls of functions that a server has carried out.
fn calls(server: &Server) -> u64 {
    let info = server.info("commandstats");
    let line = info.lines().find_map(|line| line.strip_prefix("cmdstat_fcall:calls="));
    line.and_then(|line| line.split(',').next()?.parse().ok()).unwrap_or(0)
}

/// Lets a call be carried out, cuts the link before the answer comes, and answers what the call says in the end.
async fn cut_off<T>(server: &Server, proxy: &Proxy, call: impl Future<Output = T>) -> T {
    let before = calls(server);
    proxy.swallow_answers(true);
    let cut = async {
        eventually("the call", async || calls(server) > before).await;
        proxy.cut();
        proxy.swallow_answers(false);
    };
    tokio::join!(call, cut).0
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn calls_cut_off_before_their_answer_are_carried_out_once() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.port);
    let mut rig = Rig::on(&proxy.url(), None).await;
    let config = |c: &mut QueueConfig| {
        c.exactly_once = true;
        c.max_delivery_attempts = Some(5);
    };
    let queue = rig.queue(1, config).await;
    let session = rig.session(&queue);
    let append = Append::new(
        rig.topic.clone(),
        ["a", "b"].map(|text| EncodedMessage::encode(text.as_bytes(), [], "")).into(),
        vec![Target { queue: queue.clone(), filtered: Vec::new() }],
        rig.broker.route(&rig.topic).await.unwrap().version,
    );
    let ids = cut_off(&server, &proxy, rig.broker.append(append)).await.unwrap().message_ids;
    assert_eq!(ids.len(), 2);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 2);

    // Nobody has what was leased: it comes again, uncounted.
    let lost = cut_off(&server, &proxy, rig.broker.leased(lease_request(&queue, &session, 2))).await;
    assert!(matches!(lost, Err(EngineError::Unavailable(_))), "{lost:?}");
    let mut leased = Vec::new();
    eventually("the lease", async || {
        leased.extend(rig.broker.leased(lease_request(&queue, &session, 2)).await.unwrap_or_default());
        leased.len() == 2
    })
    .await;
    assert!(leased.iter().all(|l| l.token.attempt == 1), "{leased:?}");

    let nack =
        DeadlineChange { token: leased[0].token, deadline_ms: 0, backoff: Backoff::None, max_life_ms: 0, order: AckOrder::Any };
    assert_eq!(
        cut_off(&server, &proxy, rig.broker.modify_deadlines(&queue, &[nack], Urgency::Now)).await,
        Ok(vec![Outcome::Done])
    );
    let acked = cut_off(&server, &proxy, rig.broker.acknowledge(&queue, &[leased[1].token], AckOrder::Any, Urgency::Now)).await;
    assert_eq!(acked, Ok(vec![Outcome::Done]));
    let again = rig.lease(&queue, &session, 5).await;
    assert_eq!(again.iter().map(|l| l.token.attempt).collect::<Vec<_>>(), [2]);
    assert_eq!(rig.ack(&queue, &again).await, [Outcome::Done]);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
    eventually("the credit", async || session.outstanding_messages() == 0).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_expiry_is_noticed_within_a_quarter_second_without_any_call() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let (first, second) = (rig.session(&queue), rig.session(&queue));
    let request = Demand { deadline_ms: 400, ..lease_request(&queue, &first, 1) };
    let leased = rig.broker.leased(request).await.unwrap();
    second.woken().await;
    assert!(rig.lease(&queue, &second, 1).await.is_empty());
    let (deadline, timers) = (leased[0].deadline_at_ms, &rig.broker.node.queues.timers);
    let is_armed = || timers.next().is_some_and(|at| (deadline..=deadline + 250).contains(&at));
    eventually("a timer for the deadline", async || is_armed()).await;
    rig.pass(deadline + 250 - rig.now_ms());
    expect("a wakeup", second.woken()).await;
    assert!(!is_armed(), "a periodic round noticed the expiry, not the timer");
    assert_eq!(first.outstanding_messages(), 0);
    assert_eq!(rig.lease(&queue, &second, 1).await[0].token.attempt, 2);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn what_a_dead_seek_kept_goes_in_time() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let payloads = || server.payloads().len();
    for n in 0..1000 {
        rig.publish(&[&n.to_string()]).await;
    }
    // A seek begins like this, and its node dies.
    let node = &rig.broker.node;
    node.seeking.pin_index(&node.queues.view(&queue).await.unwrap(), "seek", None, None).await.unwrap();
    let leased = rig.pull(&queue, 999).await;
    rig.ack(&queue, &leased).await;
    assert_eq!(payloads(), 1000);
    rig.pass(600_000);
    eventually("the rest is gone", async || {
        rig.broker.stats(&queue).await.unwrap();
        payloads() == 1
    })
    .await;
    assert_eq!(rig.texts(&queue, 5).await, ["999"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_change_that_a_dead_node_left_behind_is_completed() {
    let server = Server::start(&[]);
    let rig = Rig::on(&server.url(0), None).await;
    // What a node leaves that dies right after it noted the change.
    let node = &rig.broker.node;
    let config = rig.config(1);
    let first = change(Kind::Subscription, "s1", Expect::Absent, true, Effect::OpenQueue(config.clone()));
    let note = catalog::notes::Note { effect: first.effect.clone(), creates: true, topic: None };
    node.executor.durably(async |writer| node.catalog.begin(writer, &first, &note, None).await).await.unwrap();
    assert_eq!(rig.broker.get(Kind::Subscription, "s1").await.unwrap(), None);
    let late = change(Kind::Subscription, "s1", Expect::Absent, true, Effect::OpenQueue(config.clone()));
    assert!(matches!(rig.change(late).await, Err(EngineError::Conflict(_))));
    assert!(rig.broker.get(Kind::Subscription, "s1").await.unwrap().is_some());
    rig.publish(&["m"]).await;
    assert_eq!(rig.texts(&config.queue, 5).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_deletion_that_a_concurrent_attempt_gave_up_is_not_reported_as_done() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;
    // No intent with the next version exists, as after another attempt has ended it without deleting the record.
    let node = &rig.broker.node;
    let intent = permits::Intent { kind: "s", name: "s1", version: version + 1 };
    let note = catalog::notes::Note { effect: Effect::CloseQueue(queue), creates: false, topic: None };
    let completed = node.executor.durably(async |writer| node.catalog.complete(writer, intent, &note).await).await;
    assert!(matches!(completed, Err(EngineError::Gone)), "{completed:?}");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_deletion_whose_queue_is_already_purged_is_completed_and_not_reopened() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    let key = crate::broker::redis::keys::queue_key(&queue);
    server.command::<()>(0, &["DEL", &key]);
    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;
    rig.change(change(Kind::Subscription, "s1", Expect::Version(version), false, Effect::CloseQueue(queue))).await.unwrap();
    assert!(!rig.broker.node.queues.reopen(&key).await.unwrap());
    assert_eq!(rig.broker.get(Kind::Subscription, "s1").await.unwrap(), None);
    assert!(rig.broker.route(&rig.topic).await.unwrap().subscriptions.is_empty());
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_subscription_whose_queue_is_lost_can_be_detached() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    server.command::<()>(0, &["DEL", &crate::broker::redis::keys::queue_key(&queue)]);
    let detach = change(Kind::Subscription, "s1", Expect::Version(rig.versions[&1]), true, Effect::DetachQueue(queue));
    rig.change(detach).await.unwrap();
    assert!(rig.broker.route(&rig.topic).await.unwrap().subscriptions.is_empty());
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_lost_queue_of_a_deleted_subscription_does_not_replace_that_of_its_successor() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let key = crate::broker::redis::keys::queue_key(&rig.queue(1, |_| {}).await);
    server.command::<()>(0, &["DEL", &key]);
    // Release 0.3.0 deletes the subscription of a lost queue in this way.
    let version = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap().version;
    rig.change(change(Kind::Subscription, "s1", Expect::Version(version), false, Effect::None)).await.unwrap();
    let mut successor = change(Kind::Subscription, "s1", Expect::Absent, true, Effect::OpenQueue(rig.config(2)));
    successor.body = Some(r#"{"format":1,"resource":{"incarnation":2}}"#.into());
    rig.change(successor).await.unwrap();

    assert!(!rig.broker.node.queues.reopen(&key).await.unwrap());
    assert_eq!(rig.broker.route(&rig.topic).await.unwrap().subscriptions[0].incarnation, 2);
    assert!(!rig.broker.node.catalog.registered().await.unwrap().contains(&key));
}
