use std::time::Duration;

use crate::{
    audit,
    broker::{Effect, Kind},
    connector::{
        ConnectorConfig, ConnectorError,
        draft::{SubscriptionDraft, TopicDraft},
        expiry::Expiry,
        record,
        resources::{Resources, topics::StoredTopic},
        rig::{Rig, ids},
    },
    model::{EncodedMessage, ExpirationPolicy, Subscription, SubscriptionName, TopicName, resource::Labels},
};

type Edit = fn(&mut Subscription);

const ROUND: Duration = Duration::from_secs(10);

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn expiring(after: &str) -> Labels {
    labels(&[("landline-expire-after", after), ("landline-expire-prefix", "pod-")])
}

fn topic() -> TopicName {
    TopicName::new("p1", "topic").unwrap()
}

/// A node that has run for an hour.
struct Node(Rig);

impl Node {
    async fn start() -> Self {
        Self::with(|_| {}).await
    }

    async fn with(adjust: impl FnOnce(&mut ConnectorConfig)) -> Self {
        let node = Self(Rig::with(adjust).await);
        node.run_for(3600).await;
        node
    }

    /// Moves the monotonic time too, so that this is no step of the clock.
    async fn pass(&self, time: Duration) {
        self.0.pass(time);
        tokio::time::advance(time).await;
    }

    /// Replaces the node with another on the same data.
    async fn restart(&mut self, is_clean: bool) {
        if is_clean {
            self.0.connector.drain().await;
        }
        self.0.connector.supervisor.abort_all();
        self.0.connector = self.0.node("n1", |_| {}).await;
    }

    fn resources(&self) -> &Resources {
        &self.0.connector.resources
    }

    fn expiry(&self) -> &Expiry {
        &self.0.connector.expiry
    }

    /// Returns whether the caller was allowed to.
    async fn set_labels(&self, labels: Labels, may_delete: bool) -> Result<bool, ConnectorError> {
        let draft = TopicDraft { name: topic().to_string(), labels, ..TopicDraft::default() };
        Ok(self.resources().topics.update_as(&draft, &["labels".into()], None, may_delete).await?.is_some())
    }

    async fn stored_topic(&self) -> StoredTopic {
        self.resources().records.read_stored_topic(&topic()).await.unwrap().0
    }

    /// As release 0.8.0 does, which keeps the fields that it does not know.
    async fn store_labels_unchecked(&self, labels: Labels) {
        let mut stored = self.stored_topic().await;
        stored.topic.labels = labels;
        self.0.change(Kind::Topic, topic().as_str(), Some(record::encode(&stored).unwrap()), Effect::None).await;
    }

    async fn subscribe(&self, project: &str, id: &str) -> SubscriptionName {
        let name = SubscriptionName::new(project, id).unwrap();
        let draft = SubscriptionDraft { name: name.to_string(), topic: topic().to_string(), ..Default::default() };
        self.resources().subscriptions.create(draft).await.unwrap();
        name
    }

    async fn run_for(&self, seconds: u64) {
        for _ in 0..seconds / ROUND.as_secs() {
            self.pass(ROUND).await;
            self.expiry().remove_leftovers().await.unwrap();
        }
    }

    async fn has(&self, name: &SubscriptionName) -> bool {
        self.resources().records.read_stored_subscription(name).await.is_ok()
    }

    /// Checks that the subscription lasts for this long from now, and less than a minute longer.
    async fn assert_expires_after(&self, name: &SubscriptionName, seconds: u64) {
        self.run_for(seconds - ROUND.as_secs()).await;
        assert!(self.has(name).await, "{name} expired early");

        self.run_for(60).await;
        assert!(!self.has(name).await, "{name} has not expired");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_selected_pull_subscriptions_of_the_project_expire() {
    let node = Node::start().await;
    node.set_labels(expiring("1m"), true).await.unwrap();

    let mut kept = vec![node.subscribe("p1", "billing").await, node.subscribe("p2", "pod-guest").await];
    let exemptions: [(&str, Edit); 4] = [
        ("pod-paused", |kept| kept.labels = labels(&[("landline-paused", "true")])),
        ("pod-pushed", |kept| kept.push_config.endpoint = "http://127.0.0.1:1/".into()),
        ("pod-bridged", |kept| kept.labels = labels(&[("redis-stream", "true")])),
        ("pod-never", |kept| kept.expiration_policy = ExpirationPolicy::Never),
    ];
    for (id, exempt) in exemptions {
        kept.push(node.subscribe("p1", id).await);
        node.0.update(kept.last().unwrap(), exempt).await;
    }

    node.assert_expires_after(&node.subscribe("p1", "POD-1").await, 60).await;
    node.run_for(600).await;
    for name in &kept {
        assert!(node.has(name).await, "{name}");
    }

    let resumed = SubscriptionName::new("p1", "pod-paused").unwrap();
    node.resources().subscriptions.set_paused(&resumed, false).await.unwrap();
    node.assert_expires_after(&resumed, 60).await;
}

#[tokio::test(start_paused = true)]
async fn a_get_a_pull_and_an_idle_stream_are_use() {
    let node = Node::start().await;
    node.set_labels(expiring("1m"), true).await.unwrap();
    let (read, pulled, streamed) = (
        node.subscribe("p1", "pod-read").await,
        node.subscribe("p1", "pod-pulled").await,
        node.subscribe("p1", "pod-open").await,
    );
    let _stream = node.0.open(&streamed, |_| {}).await;

    for _ in 0..10 {
        node.run_for(50).await;
        node.resources().subscriptions.get(&read).await.unwrap();
        node.0.pull(&pulled, 1).await;
    }

    node.assert_expires_after(&read, 60).await;
    assert!(!node.has(&pulled).await && node.has(&streamed).await);
}

#[tokio::test(start_paused = true)]
async fn creating_a_subscription_that_exists_is_use() {
    let node = Node::start().await;
    node.set_labels(expiring("2m"), true).await.unwrap();
    let name = node.subscribe("p1", "pod-1").await;
    node.run_for(110).await;

    let draft = SubscriptionDraft { name: name.to_string(), topic: topic().to_string(), ..Default::default() };
    assert!(matches!(node.resources().subscriptions.create(draft).await, Err(ConnectorError::Exists(_))));
    node.assert_expires_after(&name, 120).await;
}

#[tokio::test(start_paused = true)]
async fn the_period_starts_when_the_last_lease_ends() {
    let node = Node::start().await;
    node.set_labels(expiring("2m"), true).await.unwrap();
    let name = node.subscribe("p1", "pod-1").await;

    node.0.publish(&["long job"]).await;
    let job = node.0.pull(&name, 1).await;
    node.0.connector.modify_ack_deadline(&name, &ids(&job), 600).await.unwrap();

    node.assert_expires_after(&name, 600 + 120).await;
}

#[tokio::test(start_paused = true)]
async fn a_delayed_subscription_stays_while_it_has_messages() {
    let node = Node::start().await;
    node.set_labels(expiring("1m"), true).await.unwrap();
    let name = node.subscribe("p1", "pod-1").await;
    node.0.update(&name, |delayed| delayed.labels = labels(&[("landline-deliver-at", "due")])).await;

    node.run_for(30).await;
    node.0.publish_to("topic", vec![EncodedMessage::encode(b"later", [("due", "2030-01-01T00:00:00Z")], "")]).await;
    node.run_for(600).await;
    assert!(node.has(&name).await);
}

#[tokio::test(start_paused = true)]
async fn only_a_change_of_the_labels_starts_a_period() {
    let node = Node::start().await;
    let name = node.subscribe("p1", "pod-1").await;
    node.set_labels(expiring("1h"), true).await.unwrap();
    node.run_for(600).await;

    node.set_labels(expiring("5m"), true).await.unwrap();
    node.run_for(200).await;
    assert!(node.set_labels(expiring("5m"), false).await.unwrap());

    node.assert_expires_after(&name, 100).await;
}

#[tokio::test(start_paused = true)]
async fn a_disturbance_gives_three_minutes_to_those_that_existed_before() {
    for is_frozen in [false, true] {
        let node = Node::start().await;
        node.set_labels(expiring("1m"), true).await.unwrap();
        let earlier = node.subscribe("p1", "pod-earlier").await;
        node.run_for(50).await;

        if is_frozen {
            node.pass(Duration::from_secs(3600)).await;
            node.expiry().remove_leftovers().await.unwrap();
        } else {
            node.expiry().membership.note_disturbance();
        }

        node.run_for(10).await;
        node.assert_expires_after(&node.subscribe("p1", "pod-later").await, 60).await;
        node.assert_expires_after(&earlier, 60).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_of_the_only_node_gives_thirty_minutes_which_a_clean_restart_does_not_end() {
    for (stops_are_clean, seconds) in [(&[true][..], 180), (&[false], 1800), (&[true, false], 1800), (&[false, true], 1800)] {
        let mut node = Node::start().await;
        node.set_labels(expiring("1m"), true).await.unwrap();
        let name = node.subscribe("p1", "pod-1").await;

        for is_clean in stops_are_clean {
            node.restart(*is_clean).await;
        }
        node.assert_expires_after(&name, seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_clock_gives_thirty_minutes_to_a_job_whose_lease_it_ends() {
    for step_seconds in [40, 900, 86_400] {
        let node = Node::start().await;
        node.set_labels(expiring("1m"), true).await.unwrap();
        let name = node.subscribe("p1", "pod-1").await;
        node.0.publish(&["job"]).await;
        let job = node.0.pull(&name, 1).await;
        node.0.connector.modify_ack_deadline(&name, &ids(&job), 600).await.unwrap();
        node.run_for(30).await;

        node.0.pass(Duration::from_secs(step_seconds));
        node.assert_expires_after(&name, 1800).await;
    }
}

#[tokio::test(start_paused = true)]
async fn setting_the_labels_needs_the_permission_and_removing_them_does_not() {
    let node = Node::start().await;
    assert!(!node.set_labels(expiring("1m"), false).await.unwrap());
    assert!(node.stored_topic().await.topic.labels.is_empty());

    node.set_labels(expiring("1m"), true).await.unwrap();
    assert!(!node.set_labels(expiring("2m"), false).await.unwrap());
    assert!(matches!(node.set_labels(expiring("1s"), true).await, Err(ConnectorError::Argument(_))));

    let name = node.subscribe("p1", "pod-1").await;
    node.run_for(50).await;
    assert!(node.set_labels(Labels::new(), false).await.unwrap());
    node.run_for(600).await;
    assert!(node.has(&name).await);
}

#[tokio::test(start_paused = true)]
async fn labels_that_an_earlier_release_stored_do_nothing_until_they_are_set_again() {
    let node = Node::start().await;
    let name = node.subscribe("p1", "pod-1").await;
    node.set_labels(expiring("1h"), true).await.unwrap();
    node.store_labels_unchecked(expiring("1m")).await;

    let with_team = || expiring("1m").into_iter().chain(labels(&[("team", "shop")])).collect();
    assert!(node.set_labels(with_team(), true).await.unwrap());
    assert!(node.set_labels(with_team(), false).await.unwrap());
    node.run_for(600).await;
    assert!(node.has(&name).await && node.stored_topic().await.has_unchecked_expiry());

    node.set_labels(with_team(), true).await.unwrap();
    node.assert_expires_after(&name, 60).await;
}

#[tokio::test(start_paused = true)]
async fn the_forecast_is_the_time_of_the_deletion_and_is_no_use() {
    let node = Node::start().await;
    node.set_labels(expiring("5m"), true).await.unwrap();
    let name = node.subscribe("p1", "pod-1").await;
    node.run_for(60).await;

    let forecast = node.expiry().forecast_expiry(&node.stored_topic().await).await.unwrap().unwrap();
    let [(listed, _, Some(deadline_ms))] = &forecast.subscriptions[..] else { panic!("it is not listed with a deadline") };
    assert_eq!(*listed, name);

    node.run_for((deadline_ms - node.resources().broker.now_ms()) / 1000 - ROUND.as_secs()).await;
    assert!(node.has(&name).await);
    node.run_for(ROUND.as_secs()).await;
    assert!(!node.has(&name).await);
}

#[tokio::test(start_paused = true)]
async fn undo_tells_an_expired_subscription_from_a_deleted_one() {
    let node = Node::with(|options| options.undo_window = Duration::from_secs(3600)).await;
    node.set_labels(expiring("1m"), true).await.unwrap();
    let deleted = node.subscribe("p1", "pod-deleted").await;
    audit::acting_as("user:ops@example.com", node.resources().subscriptions.delete(&deleted)).await.unwrap();
    node.assert_expires_after(&node.subscribe("p1", "pod-expired").await, 60).await;

    let records = node.resources().undo.list_records().await.unwrap();
    assert_eq!(records.iter().map(|record| record.change.is_leftover()).collect::<Vec<_>>(), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_period_is_not_reported_as_use() {
    let node = Node::start().await;
    node.subscribe("p1", "pod-1").await;
    node.run_for(600).await;

    let labelled_ms = node.resources().broker.now_ms();
    node.set_labels(expiring("5m"), true).await.unwrap();
    node.run_for(60).await;

    let forecast = node.expiry().forecast_expiry(&node.stored_topic().await).await.unwrap().unwrap();
    assert!(forecast.subscriptions[0].1.used_ms <= labelled_ms - 600_000);
}

#[tokio::test(start_paused = true)]
async fn the_target_of_an_interrupted_undo_stays() {
    let node = Node::with(|options| options.undo_window = Duration::from_secs(3600)).await;
    node.set_labels(expiring("1m"), true).await.unwrap();
    node.assert_expires_after(&node.subscribe("p1", "pod-1").await, 60).await;

    let target = node.subscribe("p1", "pod-1").await;
    let record = node.resources().undo.list_records().await.unwrap().remove(0);
    node.resources().undo.begin_undo(record, target.as_str()).await.unwrap().unwrap();

    node.run_for(600).await;
    assert!(node.has(&target).await);
}

#[test]
fn a_topics_record_matches_its_fixture() {
    let fixture = std::fs::read_to_string("tests/formats/topic-expiry.json").unwrap();
    let stored: StoredTopic = serde_json::from_str(&fixture).unwrap();

    assert_eq!(stored.expiry().map(|expiry| expiry.period_ms), Some(600_000));
    assert_eq!(serde_json::to_value(&stored).unwrap(), serde_json::from_str::<serde_json::Value>(&fixture).unwrap());
}
