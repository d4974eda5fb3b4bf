//! Several nodes on one server behave as one service.

use ledger::Plan;

use super::{proxy::Proxy, server::Server, *};
use crate::broker::conformance::Shorthand;

/// A second node on the same data and clock.
pub async fn second(rig: &Rig, url: &str) -> Rig {
    let options = Options { set_clock: Some(rig.clock.clone()), ..Options::default() };
    let broker = Redis::start(url, options).await.unwrap();
    Rig { broker, clock: rig.clock.clone(), topic: rig.topic.clone(), versions: rig.versions.clone() }
}

async fn pair() -> (Rig, Rig) {
    let url = server::empty_database();
    let a = Rig::on(&url, None).await;
    let b = second(&a, &url).await;
    (a, b)
}

/// Two nodes without periodic rounds, which would make up for a missing notification.
async fn notified_pair() -> (Rig, Rig) {
    let url = server::empty_database();
    let a = Rig::notified_on(&url).await;
    let b = a.notified_peer(&url).await;
    (a, b)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_settlement_on_another_node_frees_the_budget_of_the_session_that_has_the_message() {
    let (mut a, b) = pair().await;
    let queue = a.queue(1, |_| {}).await;
    let session = a.session(&queue);
    a.publish(&["one", "two", "three"]).await;
    let leased = a.lease(&queue, &session, 3).await;
    assert_eq!(session.outstanding_messages(), 3);
    assert_eq!(b.ack(&queue, &leased[..1]).await, [Outcome::Done]);
    eventually("the credit", async || session.outstanding_messages() == 2).await;
    b.modify(&queue, &leased[1..2], 0).await;
    b.broker.release(&queue, &[leased[2].token]).await.unwrap();
    eventually("the credit", async || session.outstanding_messages() == 0 && session.outstanding_bytes() == 0).await;
    let mut again = b.texts(&queue, 5).await;
    again.sort();
    assert_eq!(again, ["three", "two"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_on_one_node_wakes_a_session_on_another_and_no_more_than_needed() {
    let (mut a, b) = notified_pair().await;
    let queue = a.queue(1, |_| {}).await;
    let sessions: Vec<_> = (0..3).map(|_| b.session(&queue)).collect();
    for session in &sessions {
        session.woken().await;
        assert!(b.lease(&queue, session, 5).await.is_empty());
    }
    a.publish(&["m"]).await;
    let wait = sessions.iter().map(|s| Box::pin(s.woken()));
    let ((), first, rest) = expect("a wakeup", futures::future::select_all(wait)).await;
    assert_eq!(b.lease(&queue, &sessions[first], 5).await.len(), 1);
    for other in rest {
        assert!(futures::FutureExt::now_or_never(other).is_none(), "one message wakes one session");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_turn_of_a_node_whose_sessions_have_gone_is_passed_on() {
    let (mut a, b) = notified_pair().await;
    let queue = a.queue(1, |_| {}).await;
    // The publisher's own node waits first, then nobody is there any more.
    let gone = a.session(&queue);
    assert!(a.lease(&queue, &gone, 5).await.is_empty());
    let waits = b.session(&queue);
    waits.woken().await;
    assert!(b.lease(&queue, &waits, 5).await.is_empty());
    a.broker.detach(&queue, &gone);
    a.publish(&["m"]).await;
    expect("a wakeup", waits.woken()).await;
    assert_eq!(b.lease(&queue, &waits, 5).await.len(), 1);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_queue_made_on_one_node_gets_what_is_published_on_another_afterwards() {
    let (mut a, b) = pair().await;
    let stale = b.broker.route(&b.topic).await.unwrap();
    let mut events = b.broker.events();
    let queue = a.queue(1, |_| {}).await;
    let message = EncodedMessage::encode(b"m", [], "");
    let append = Append::new(b.topic.clone(), vec![message.clone()], Vec::new(), stale.version);
    assert_eq!(b.broker.append(append).await, Err(EngineError::Stale));
    b.append(vec![message], Vec::new()).await.unwrap();
    assert_eq!(a.texts(&queue, 5).await, ["m"]);
    let told =
        async { while events.recv().await.unwrap() != (Event::RecordChanged { kind: Kind::Subscription, name: "s1".into() }) {} };
    expect("the event", told).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn ordering_and_the_inflight_cap_hold_over_nodes() {
    let (mut a, b) = pair().await;
    let queue = a.queue(1, |c| c.ordered = true).await;
    a.publish_keyed(&[("k1", "k"), ("k2", "k"), ("free1", ""), ("free2", "")]).await;
    let (here, there) = (a.session(&queue), b.session(&queue));
    assert_eq!(a.lease(&queue, &here, 1).await.iter().map(text).collect::<Vec<_>>(), ["k1"]);
    let request = Demand { max_inflight: 2, ..lease_request(&queue, &there, 5) };
    let leased = b.broker.leased(request.clone()).await.unwrap();
    assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["free1"]);
    assert!(b.broker.leased(request).await.unwrap().is_empty());
    assert_eq!(a.lease(&queue, &here, 1).await.iter().map(text).collect::<Vec<_>>(), ["k2"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_record_is_changed_once_by_whoever_comes_first() {
    let (a, b) = pair().await;
    let make = |rig: &Rig| {
        let broker = rig.broker.clone();
        async move { broker.change(change(Kind::Schema, "schema", Expect::Absent, true, Effect::None)).await }
    };
    let (one, two) = tokio::join!(make(&a), make(&b));
    let version = one.clone().or(two.clone()).unwrap();
    assert!(one == Err(EngineError::Conflict(version)) || two == Err(EngineError::Conflict(version)), "{one:?} {two:?}");
    let drop = change(Kind::Schema, "schema", Expect::Version(version), false, Effect::None);
    let gone = a.change(drop).await.unwrap();
    assert!(gone > version);
    assert_eq!(b.broker.get(Kind::Schema, "schema").await.unwrap(), None);
    assert!(make(&b).await.unwrap() > gone);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn records_are_listed_in_the_order_of_their_names() {
    let (a, b) = pair().await;
    for name in ["projects/a/topics/x1", "projects/a/topics/x2", "projects/a/topics/X3", "projects/b/topics/x1"] {
        a.change(change(Kind::Topic, name, Expect::Absent, true, Effect::None)).await.unwrap();
    }
    let names = |records: Vec<Record>| records.into_iter().map(|r| r.name).collect::<Vec<_>>();
    let list = async |prefix: &str, after: &str, limit| names(b.broker.list(Kind::Topic, prefix, after, limit).await.unwrap());
    let all = ["projects/a/topics/X3", "projects/a/topics/x1", "projects/a/topics/x2"];
    assert_eq!(list("projects/a/", "", 10).await, all);
    assert_eq!(list("projects/a/", "", 2).await, all[..2]);
    assert_eq!(list("projects/a/", all[0], 10).await, all[1..]);
    assert_eq!(list("", all[2], 1).await, ["projects/b/topics/x1"]);
    assert!(b.broker.list(Kind::Snapshot, "", "", 10).await.unwrap().is_empty());
}

/// Two sessions take a publish in small parts: whole runs of it, or the messages of a key among those of others.
async fn take_in_parts(rig: &Rig, queue: &QueueRef, filtered: Vec<u32>) {
    let made: Vec<(String, String)> = (0..60).map(|n| (format!("{n:02} {}", "x".repeat(n)), format!("key{}", n % 5))).collect();
    let messages: Vec<(&str, &str)> = made.iter().map(|(text, key)| (text.as_str(), key.as_str())).collect();
    let target = Target { queue: queue.clone(), filtered: filtered.clone() };
    let ids = rig.publish_filtered(&messages, vec![target]).await;
    let sealed = |n: usize| {
        let mut out = bytes::BytesMut::new();
        EncodedMessage::encode(made[n].0.as_bytes(), [], &made[n].1).seal(ids[n], rig.now_ms(), &mut out);
        out.freeze()
    };
    let sessions = [rig.session(queue), rig.session(queue)];
    let (mut seen, mut held) = (Vec::new(), [Vec::new(), Vec::new()]);
    for _ in 0..100 {
        for (session, held) in sessions.iter().zip(&mut held) {
            let earlier = std::mem::replace(held, rig.lease(queue, session, 7).await);
            rig.ack(queue, &earlier).await;
            seen.extend(held.iter().map(|leased| leased.message.clone()));
        }
    }
    assert_eq!(seen.len(), made.len() - filtered.len());
    for key in 0..5 {
        let of_key = |n: &usize| n % 5 == key && !filtered.contains(&(*n as u32));
        let expected: Vec<_> = (0..60).filter(of_key).map(sealed).collect();
        let got: Vec<_> = seen.iter().filter(|message| expected.contains(message)).cloned().collect();
        assert_eq!(got, expected, "the messages of key {key}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn parts_of_a_publish_are_given_along_as_they_were_published() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    take_in_parts(&rig, &queue, Vec::new()).await;
    take_in_parts(&rig, &queue, vec![0, 7, 8, 30]).await;
}

/// A session whose keys all belong to another one puts what it meets into their lines, and does not do so with a whole backlog
/// in one call.
#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_backlog_of_anothers_key_is_not_put_into_its_line_in_one_call() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let (owner, other) = (rig.session(&queue), rig.session(&queue));
    for _ in 0..5 {
        rig.publish_keyed(&[("m", "key"); 700]).await;
    }
    rig.publish_keyed(&[("free", "other key")]).await;
    let first = rig.lease(&queue, &owner, 1).await;
    let view = rig.broker.node.queues.view(&queue).await.unwrap();
    let before = view.seen();
    let free = rig.lease(&queue, &other, 10).await;
    assert!(view.seen() - before >= 3, "one function call parked the whole backlog");
    assert_eq!((text(&free[0]).as_str(), free.len()), ("free", 1));
    rig.ack(&queue, &first).await;
    assert_eq!(rig.lease(&queue, &owner, 5000).await.len(), 3499);
}

/// While servers are replaced one by one, some have the library of the next version. Here one is called by its names.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs Redis; run tests/run"]
async fn nodes_with_libraries_of_two_versions_break_no_promise() {
    let next = "0123456789abcdef";
    let text = library::text(next);
    for seed in ledger::seeds() {
        let server = Server::start(&[]);
        let _: String = server.command(0, &["FUNCTION", "LOAD", &text]);
        let proxy = Proxy::renaming(server.port, library::HASH.clone(), next.to_owned());
        let mut rig = Rig::on(&server.url(0), None).await;
        let later = second(&rig, &proxy.url()).await;
        ledger::run(&mut rig, std::slice::from_ref(&later.broker), Plan::of(seed, 4, 50), seed, |_| {}).await;
        assert!(proxy.renamed() > 50, "the later library was called {} times", proxy.renamed());

        // What one of them made is the other's too.
        let made = later.config(2).queue;
        let effect = Effect::OpenQueue(later.config(2));
        later.change(change(Kind::Subscription, "s2", Expect::Absent, true, effect)).await.unwrap();
        rig.publish(&["new"]).await;
        later.publish(&["old"]).await;
        let mut texts = rig.texts(&made, 1).await;
        texts.extend(later.texts(&made, 1).await);
        texts.sort();
        assert_eq!(texts, ["new", "old"]);
        let libraries: Vec<Vec<redis::Value>> = server.command(0, &["FUNCTION", "LIST"]);
        assert_eq!(libraries.len(), 2, "each has its own");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn who_acts_on_an_older_record_is_refused() {
    let (mut a, b) = pair().await;
    let queue = a.queue(1, |_| {}).await;
    let session = b.session(&queue);
    a.publish(&["m"]).await;
    let request = |record_version| Demand { record_version, ..lease_request(&queue, &session, 5) };
    let (made, route) = (a.versions[&1], b.broker.route(&b.topic).await.unwrap().version);
    a.queue(1, |c| c.exactly_once = true).await;
    assert_eq!(b.broker.leased(request(made)).await.map(drop), Err(EngineError::Stale));
    let changed = a.versions[&1];
    assert_eq!(b.broker.leased(request(changed)).await.map(|leased| leased.len()), Ok(1));
    let (topic, record) = (TopicConfig { topic: a.topic.clone(), retention_ms: None }, a.broker.get(Kind::Topic, "topic").await);
    let expect = Expect::Version(record.unwrap().unwrap().version);
    a.change(change(Kind::Topic, "topic", expect, true, Effect::OpenTopic(topic))).await.unwrap();
    let targets = vec![Target { queue: queue.clone(), filtered: Vec::new() }];
    let messages = vec![EncodedMessage::encode(b"m", [], "")];
    let append = Append::new(b.topic.clone(), messages, targets, route);
    assert_eq!(b.broker.append(append).await, Err(EngineError::Stale));
    b.publish(&["again"]).await;
    let gone = change(Kind::Subscription, "s1", Expect::Version(changed), false, Effect::CloseQueue(queue.clone()));
    a.change(gone).await.unwrap();
    assert_eq!(b.broker.leased(request(0)).await.map(drop), Err(EngineError::Gone));
}

/// How often a function of the library was called.
pub fn function_calls(server: &Server) -> u64 {
    let info = server.info("commandstats");
    let calls = info.lines().find_map(|line| line.strip_prefix("cmdstat_fcall:calls=")?.split(',').next()?.parse().ok());
    calls.unwrap_or(0)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn sessions_that_ask_at_once_share_one_call_and_get_each_its_own_part() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    for (incarnation, ordered) in [(1, false), (2, true)] {
        let queue = rig.queue(incarnation, |c| c.ordered = ordered).await;
        let sessions: Vec<_> = (0..10).map(|_| rig.session(&queue)).collect();
        let made: Vec<(String, String)> = (0..100).map(|n| (format!("m{n}"), format!("key{}", n % 20))).collect();
        let made: Vec<(&str, &str)> = made.iter().map(|(text, key)| (text.as_str(), key.as_str())).collect();
        rig.publish_keyed(&made).await;
        let before = function_calls(&server);
        let all = futures::future::join_all(sessions.iter().map(|session| rig.lease(&queue, session, 100))).await;
        // The first to ask goes at once, the others together while it is under way.
        let calls = function_calls(&server) - before;
        assert!(calls <= 3, "10 sessions took {calls} calls");
        let mut got: Vec<String> = all.iter().flatten().map(text).collect();
        // What is in the lines of keys comes once the messages before it are acknowledged.
        let mut leased: Vec<Leased> = all.iter().flatten().cloned().collect();
        while !leased.is_empty() {
            rig.ack(&queue, &leased).await;
            leased = rig.pull(&queue, 100).await;
            got.extend(leased.iter().map(text));
        }
        got.sort();
        let mut expected: Vec<&str> = made.iter().map(|(text, _)| *text).collect();
        expected.sort_unstable();
        assert_eq!(got, expected);
        let leases: std::collections::HashSet<u64> = all.iter().flatten().map(|leased| leased.token.lease).collect();
        assert_eq!(leases.len(), all.iter().filter(|leased| !leased.is_empty()).count(), "each has a lease of its own");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn keys_of_sessions_that_ask_together_stay_with_them() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let sessions: Vec<_> = (0..6).map(|_| rig.session(&queue)).collect();
    let keys: Vec<String> = (0..60).map(|n| format!("key{n}")).collect();
    let messages: Vec<(&str, &str)> = keys.iter().map(|key| (key.as_str(), key.as_str())).collect();
    rig.publish_keyed(&messages).await;
    let lease = || futures::future::join_all(sessions.iter().map(|session| rig.lease(&queue, session, 100)));
    let held = lease().await;
    assert!(held.iter().filter(|held| !held.is_empty()).count() > 2, "one session has all keys");
    rig.publish_keyed(&messages).await;
    // The first one's call parks what is the others'; those come for it together with the next.
    let rounds = [lease().await, lease().await];
    for (at, held) in held.iter().enumerate() {
        let sorted = |leased: &mut dyn Iterator<Item = &Leased>| leased.map(text).collect::<std::collections::BTreeSet<_>>();
        let more = sorted(&mut rounds.iter().flat_map(|round| &round[at]));
        assert_eq!(more, sorted(&mut held.iter()), "session {at} keeps its keys");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn of_sessions_that_ask_together_only_those_with_an_older_record_are_refused() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let made = rig.versions[&1];
    rig.queue(1, |c| c.exactly_once = true).await;
    rig.publish(&["a", "b", "c"]).await;
    let sessions: Vec<_> = (0..6).map(|_| rig.session(&queue)).collect();
    let leases = sessions.iter().enumerate().map(|(at, session)| {
        let record_version = if at % 2 == 0 { made } else { 0 };
        rig.broker.leased(Demand { record_version, ..lease_request(&queue, session, 1) })
    });
    for (at, answer) in futures::future::join_all(leases).await.into_iter().enumerate() {
        let expected = if at % 2 == 0 { Err(EngineError::Stale) } else { Ok(1) };
        assert_eq!(answer.map(|leased| leased.len()), expected, "session {at}");
    }
}
