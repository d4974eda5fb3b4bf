//! What days do to messages, snapshots and subscriptions, on a server whose wall clock the test moves.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use landline::api::proto::pubsub::{
    CreateSnapshotRequest, DetachSubscriptionRequest, ExpirationPolicy, GetSnapshotRequest, ListSubscriptionsRequest, Snapshot,
};
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Failure, Fixture, Received, eventually, message,
        message::Build,
        seconds, timestamp,
        wait::{SOON, assert_not_before},
    },
    for_one_backend, tests_on,
};

for_one_backend!(
    #[ignore = "needs libfaketime; run tests/run"]
    messages_past_their_retention_are_gone,
    a_snapshot_lives_as_long_as_its_oldest_message,
    an_idle_subscription_expires_and_a_used_one_does_not,
    a_clock_that_is_set_back_neither_lengthens_leases_nor_turns_time_around,
);

tests_on! { [redis Redis, postgres Postgres]
    steps_of_a_nodes_clock_end_no_lease_and_delete_nothing
}

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

/// A server with a clock of its own.
struct Aging {
    fixture: Fixture,
    clock: PathBuf,
}

impl Aging {
    fn start(backend: Backend) -> Self {
        let fixture = Fixture::try_start_in(backend, &[], with_clock);
        let fixture = fixture.unwrap_or_else(|e| panic!("{e}"));
        let clock = fixture.folder.path().join("clock");
        Self { fixture, clock }
    }

    /// Makes it `seconds` after the start of the test.
    fn now_is(&self, seconds: i64) {
        set_clock(&self.clock, seconds);
    }
}

/// A command prefix that makes a server take its clock offset from the file `clock` in `folder`.
pub fn with_clock(folder: &Path) -> Vec<String> {
    let library = library();
    let clock = folder.join("clock");
    fs::write(&clock, "+0s").unwrap();
    // Time that is waited for passes as ever; only the time of day moves.
    let words = ["FAKETIME_DONT_FAKE_MONOTONIC=1", "DONT_FAKE_MONOTONIC=1", "FAKETIME_NO_CACHE=1"];
    let own = [format!("LD_PRELOAD={library}"), format!("FAKETIME_TIMESTAMP_FILE={}", clock.display())];
    [["env"].map(str::to_owned).to_vec(), words.map(str::to_owned).to_vec(), own.to_vec()].concat()
}

pub fn set_clock(clock: &Path, seconds: i64) {
    let next = clock.with_extension("next");
    fs::write(&next, format!("{seconds:+}s")).unwrap();
    fs::rename(next, clock).unwrap();
}

/// The library that moves a process's clock (Debian package `faketime`).
pub fn library() -> String {
    let folders =
        fs::read_dir("/usr/lib").unwrap().filter_map(|entry| Some(entry.ok()?.path().join("faketime/libfaketimeMT.so.1")));
    let found = folders.into_iter().find(|path| path.exists());
    found.expect("libfaketime: install the package faketime").display().to_string()
}

async fn snapshot(api: &Api, id: &str, subscription: &str) -> Result<Snapshot, Failure> {
    let request = CreateSnapshotRequest { name: api.snapshot(id), subscription: subscription.to_owned(), ..Default::default() };
    api.call(request).await
}

/// With the node's clock set back an hour, a message is still redelivered after its 10 s ack deadline, and publish times do not
/// decrease.
async fn a_clock_that_is_set_back_neither_lengthens_leases_nor_turns_time_around(backend: Backend) {
    let server = Aging::start(backend);
    let api = server.fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 10)).await;
    api.publish(&topic, [message("m1").key("k")]).await;
    let since = Instant::now();
    let first = api.pull(&subscription, 1).await.remove(0);
    server.now_is(-HOUR);
    api.publish(&topic, [message("m2").key("k")]).await;
    let mut stream = api.stream(&subscription).await;
    let again = stream.message().await;
    assert_eq!(again.text(), "m1");
    assert_not_before(since, 9.9, "the lease of 10 s");
    stream.ack(&again);
    let second = stream.message().await;
    assert_eq!(second.text(), "m2");
    let time = |received: &Received| {
        let time = received.message.publish_time.unwrap();
        (time.seconds, time.nanos)
    };
    assert!(time(&second) >= time(&first), "{second:?} was published before {first:?}");
}

/// The broker's clock counts.
async fn steps_of_a_nodes_clock_end_no_lease_and_delete_nothing(backend: Backend) {
    let mut server = Aging::start(backend);
    let api = server.fixture.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            (s.ack_deadline_seconds, s.message_retention_duration) = (600, Some(seconds(HOUR)));
            s.expiration_policy = Some(ExpirationPolicy { ttl: Some(seconds(DAY)) });
        })
        .await;
    let idle = api.create_subscription("idle", &topic).await;
    snapshot(&api, "kept", &idle).await.unwrap();
    api.publish_texts(&topic, &["m"; 200]).await;
    let mut received = api.pull(&subscription, 10).await;
    server.fixture.crash_and_restart();
    let api = server.fixture.api_of_node(0, &api).await;
    eventually("the node is ready", SOON, async || api.get_topic(&topic).await.is_ok()).await;
    // The steps span the node's first cleanup.
    for step in 1..=40 {
        server.now_is(if step % 10 == 0 { -40 * DAY } else { step * 40 * DAY });
        received.extend(api.pull_now(&subscription, 1).await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    server.now_is(0);
    received.extend(api.pull(&subscription, 200 - received.len()).await);
    assert_eq!(received.iter().map(Received::id).collect::<BTreeSet<_>>().len(), 200);
    api.ok(GetSnapshotRequest { snapshot: api.snapshot("kept") }).await;
    assert_eq!(api.pull(&idle, 200).await.len(), 200);
}

/// With a retention of 600 s, messages are delivered at 590 s but not at 601 s; a subscription with the default retention still
/// has them.
async fn messages_past_their_retention_are_gone(backend: Backend) {
    let server = Aging::start(backend);
    let api = server.fixture.api().await;
    let (topic, short) = api.pair_with(|s| s.message_retention_duration = Some(seconds(600))).await;
    let long = api.create_subscription("long", &topic).await;
    api.publish_texts(&topic, &["waiting", "leased"]).await;
    let leased = api.pull(&short, 1).await;
    server.now_is(590);
    // A step of the clock counts as an outage, so the lease lasts until it is nacked.
    assert_eq!(api.pull_now(&short, 2).await.len(), 1);
    api.nack(&short, &leased).await;
    assert_eq!(api.pull(&short, 1).await.len(), 1);
    server.now_is(601);
    api.assert_drained(&topic, &short).await;
    api.extend(&short, &leased, 600).await;
    assert!(api.pull_now(&short, 10).await.is_empty());
    assert_eq!(api.pull(&long, 3).await.len(), 3, "seven days are the default");
}

/// A snapshot expires 7 days after its oldest unacknowledged message was published; creating one with only 30 minutes left
/// returns FAILED_PRECONDITION.
async fn a_snapshot_lives_as_long_as_its_oldest_message(backend: Backend) {
    let server = Aging::start(backend);
    let api = server.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    let started = timestamp(0).seconds;
    let lifetime = |snapshot: &Snapshot, now: i64| snapshot.expire_time.as_ref().unwrap().seconds - started - now;
    let fresh = snapshot(&api, "fresh", &subscription).await.unwrap();
    assert!((7 * DAY - 60..=7 * DAY + 60).contains(&lifetime(&fresh, 0)), "{fresh:?}");
    api.publish_texts(&topic, &["old"]).await;
    server.now_is(3 * DAY);
    let older = snapshot(&api, "older", &subscription).await.unwrap();
    assert!((4 * DAY - 60..=4 * DAY + 60).contains(&lifetime(&older, 3 * DAY)), "{older:?}");
    server.now_is(7 * DAY - HOUR / 2);
    let refused = snapshot(&api, "oldest", &subscription).await.unwrap_err();
    assert_eq!(refused.code, Code::FailedPrecondition, "{refused:?}");
    // Both end at the same moment.
    server.now_is(7 * DAY + 120);
    for name in ["fresh", "older"] {
        let request = GetSnapshotRequest { snapshot: api.snapshot(name) };
        eventually("an expired snapshot vanishes", SOON, async || {
            api.call(request.clone()).await.is_err_and(|failure| failure.code == Code::NotFound)
        })
        .await;
    }
}

/// After 25 hours, unused subscriptions with a `ttl` of one day are deleted; a pull, an open stream or a policy without `ttl`
/// keeps a subscription, even across a restart.
async fn an_idle_subscription_expires_and_a_used_one_does_not(backend: Backend) {
    let mut server = Aging::start(backend);
    let api = server.fixture.api().await;
    let topic = api.create_topic("topic").await;
    let mut subscriptions = Vec::new();
    for id in ["idle", "detached", "pulled", "streamed", "forever"] {
        let expiring = |ttl| Some(ExpirationPolicy { ttl });
        let policy = expiring((id != "forever").then(|| seconds(DAY)));
        subscriptions.push(api.create_subscription_with(id, &topic, |s| s.expiration_policy = policy).await);
    }
    let [idle, detached, pulled, streamed, forever] = &subscriptions[..] else { unreachable!() };
    api.ok(DetachSubscriptionRequest { subscription: detached.clone() }).await;
    let stream = api.stream(streamed).await;
    server.now_is(23 * HOUR);
    api.publish_texts(&topic, &["m"]).await;
    api.pull(pulled, 1).await;
    server.now_is(25 * HOUR);
    server.fixture.crash_and_restart();
    eventually("the idle subscriptions are gone", SOON, async || {
        // Asking for a subscription itself would be a use of it.
        let listed = api.ok(ListSubscriptionsRequest { project: api.parent(), ..Default::default() }).await;
        listed.subscriptions.iter().all(|subscription| ![idle, detached].contains(&&subscription.name))
    })
    .await;
    for gone in [idle, detached] {
        assert_eq!(api.get_subscription(gone).await.unwrap_err().code, Code::NotFound);
    }
    for kept in [pulled, streamed, forever] {
        api.get_subscription(kept).await.unwrap_or_else(|e| panic!("{kept}: {e:?}"));
    }
    api.get_topic(&topic).await.unwrap();
    drop(stream);
}
