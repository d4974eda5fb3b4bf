//! Random migrations of random projects. Every subscription must deliver every confirmed message, with the contents that it would
//! have had without the migration. A dry run must predict its cutover, and an export must run on exactly one side after either.
//!
//! A seed fixes the project and the sequence of events; their timing varies. `LANDLINE_MIGRATION_SEEDS=FIRST..END` runs other seeds.

mod features;
mod reference;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, Instant},
};

use landline::api::proto::pubsub::PubsubMessage;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::json;

use self::{
    features::{MAX_ATTEMPTS, Project, SUBSCRIPTIONS, TOPICS, is_export, revision},
    reference::{Reference, encode, text_of},
};
use super::{
    harness::{Migration, Process, other_service},
    store::Store,
};
use crate::{
    delivery::controls::{DELAYED, HOUR_MS, assert_is_due, now_ms, set_labels},
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, Transport, eventually, message, message::Build, postgres::Postgres, rest, wait::SOON,
    },
    for_one_backend, tests_on,
};

// With PostgreSQL as the broker, there is also a server for row exports.
tests_on! {
    #[before_commit()]
    #[in_checks(Embedded)]
    [embedded Embedded, postgres Postgres]
    no_message_is_lost_between_two_deployments
}
for_one_backend!(
    #[before_commit()]
    no_message_is_lost_from_another_service
);

/// Events in the default run, and in each run of chosen seeds.
const EVENTS: [usize; 2] = [20, 40];
/// The most messages that subscribers publish in one run.
const MAX_REACTIONS: u32 = 40;
const RELABELLING_WARNING: &str = "labels each copy that fits";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Counts = BTreeMap<&'static str, usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Source,
    Destination,
}

struct Model<'a> {
    migration: Migration,
    servers: [Fixture; 2],
    stores: [Store<'a>; 2],
    project: Project,
    source_is_landline: bool,
    mirror: Option<Process>,
    is_finished: bool,
    /// Chooses the events. Choices that depend on timing use `reactions`.
    events: StdRng,
    reactions: StdRng,
    reactions_left: u32,
    /// The subscriptions that are active at the destination, and whether their backlog was consumed.
    moved: BTreeMap<&'static str, bool>,
    /// The subscriptions that have the label for delayed delivery, on both sides.
    delaying: BTreeSet<&'static str>,
    reference: Reference,
    /// The IDs that publishes have returned. One that is returned again marks a duplicate.
    ids: BTreeSet<(Side, String, String)>,
    /// The number of each schema's newest revision.
    revision: usize,
    /// How many more deliveries of a text a subscriber nacks.
    failures: BTreeMap<(&'static str, String), u32>,
    counts: Counts,
}

async fn no_message_is_lost_between_two_deployments(backend: Backend) {
    run(backend, true).await;
}

async fn no_message_is_lost_from_another_service(backend: Backend) {
    run(backend, false).await;
}

async fn run(backend: Backend, source_is_landline: bool) {
    let seeds = std::env::var("LANDLINE_MIGRATION_SEEDS");
    let events = EVENTS[usize::from(seeds.is_ok())];
    let seeds = seeds.unwrap_or_else(|_| "0..1".into());
    let (first, end) = seeds.split_once("..").expect("LANDLINE_MIGRATION_SEEDS is FIRST..END");
    let mut totals = Counts::new();
    for seed in first.parse::<u64>().unwrap()..end.parse().unwrap() {
        println!("LANDLINE_MIGRATION_SEEDS={seed}..{}", seed + 1);
        let database = (backend == Backend::Postgres).then(|| Postgres::start(""));
        let seed = 3 * seed + u64::from(source_is_landline) + u64::from(database.is_some());
        let mut model = Model::start(backend, database.as_ref(), source_is_landline, seed).await;
        for _ in 0..events {
            model.event().await;
        }
        model.finish().await;
        model.check().await;
        model.counts.iter().for_each(|(name, count)| *totals.entry(name).or_default() += count);
    }
    println!("totals: {}", json!(totals));
}

impl<'a> Model<'a> {
    async fn start(backend: Backend, database: Option<&'a Postgres>, source_is_landline: bool, seed: u64) -> Self {
        let mut events = StdRng::seed_from_u64(seed);
        let project = Project::random(&mut events, source_is_landline, database.is_some());
        println!("{}", project.resources);
        let directory = tempfile::tempdir().unwrap();
        let password = directory.path().join("password");
        fs::write(&password, "correct horse battery").unwrap();
        let stores = ["source", "destination"].map(|schema| Store::new(database, schema));
        let start = async |store: &Store<'_>| {
            SUBSCRIPTIONS.iter().for_each(|(id, _)| store.create_table(id));
            let (password, exports) = (password.to_str().unwrap(), store.exports_file());
            let settings = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", password), ("EXPORTS_FILE", &exports)];
            Fixture::start_with(backend, &settings).await
        };
        let servers = [start(&stores[0]).await, start(&stores[1]).await];
        let [from, to] = servers.each_ref().map(|server| server.nodes[0].address);
        let reference = Reference::new(Api::connect(&[to], reference::PROJECT.into(), Transport::Grpc).await);
        let from = if source_is_landline { from } else { other_service(from).await };
        let migration = Migration { directory, ..Migration::between(from, to).await };
        migration.apply(&reference.api, &Reference::resources(&project)).await;
        let mut delaying = BTreeSet::new();
        if source_is_landline && events.random_bool(0.7) {
            let ids = SUBSCRIPTIONS.into_iter().map(|(id, _)| id);
            delaying.extend(ids.filter(|id| project.subscription(id)["labels"][DELAYED.0].is_string()));
            migration.import(&project.resources).await;
        } else {
            migration.import(&project.without_landline_labels()).await;
            migration.apply(&migration.new, &json!({"topics": project.resources["topics"]})).await;
        }
        let mut model = Self {
            migration,
            servers,
            stores,
            source_is_landline,
            mirror: None,
            is_finished: false,
            events,
            reactions: StdRng::seed_from_u64(!seed),
            reactions_left: MAX_REACTIONS,
            moved: BTreeMap::new(),
            delaying,
            reference,
            ids: BTreeSet::new(),
            revision: 0,
            failures: BTreeMap::new(),
            counts: Counts::new(),
            project,
        };
        model.project.features.clone().into_iter().for_each(|feature| model.count(feature, 1));
        model.learn_revisions().await;
        model
    }

    async fn learn_revisions(&mut self) {
        // The proxy that stands for another service has only gRPC.
        let source = Api::connect(&[self.servers[0].nodes[0].address], "shop".into(), Transport::Grpc).await;
        for side in [None, Some((Side::Source, &source)), Some((Side::Destination, &self.migration.new))] {
            self.reference.learn_revisions(side).await;
        }
    }

    /// Commits a revision of every schema at the source, and repeats the import.
    async fn commit_revision(&mut self) {
        // Another service labels a copy with its newest revision.
        if !self.source_is_landline {
            self.start_mirror().await;
            self.migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;
        }
        self.revision += 1;
        println!("commit revision {}", self.revision);
        for (server, api) in self.servers.iter().zip([&self.migration.old, &self.reference.api]) {
            for id in TOPICS {
                let (path, body) = (format!("/v1/{}:commit", api.schema(id)), json!({"schema": revision(self.revision)}));
                rest::json(server.nodes[0].address, "POST", &path, body).await.success();
            }
        }
        self.migration.import_again().await;
        for topic in self.project.resources["topics"].as_array().unwrap() {
            let found = self.migration.new.get_topic(topic["name"].as_str().unwrap()).await.unwrap();
            assert_eq!(json!(found.labels), topic["labels"], "an import changed labels");
        }
        self.learn_revisions().await;
        self.count("revisions", 1);
    }

    fn api(&self, side: Side) -> &Api {
        if side == Side::Source { &self.migration.old } else { &self.migration.new }
    }

    fn active(&self, subscription: &str) -> Side {
        if self.moved.contains_key(subscription) { Side::Destination } else { Side::Source }
    }

    fn count(&mut self, what: &'static str, count: usize) {
        *self.counts.entry(what).or_default() += count;
    }

    async fn event(&mut self) {
        let side = *[Side::Source, Side::Destination].choose(&mut self.events).unwrap();
        let (subscription, own_topic) = *SUBSCRIPTIONS.choose(&mut self.events).unwrap();
        let topic = *["orders", "orders", "events"].choose(&mut self.events).unwrap();
        match self.events.random_range(0..100) {
            0..20 => {
                for _ in 0..self.events.random_range(1..6) {
                    self.publish_new(side, topic).await;
                }
            }
            20..36 => self.consume(subscription).await,
            36..48 => {
                let settings = self.project.subscription(subscription);
                let can_fail = settings["deadLetterPolicy"].is_object() && !is_export(settings);
                let (failing, topic) = if can_fail { (subscription, own_topic) } else { SUBSCRIPTIONS[0] };
                let text = self.publish_new(self.active(failing), topic).await;
                self.failures.insert((failing, text), MAX_ATTEMPTS);
                for _ in 0..=MAX_ATTEMPTS {
                    self.consume(failing).await;
                }
            }
            48..55 => self.consume("parked").await,
            55..62 => self.commit_revision().await,
            62..68 => self.start_mirror().await,
            68..72 => self.stop_mirror().await,
            72..76 => {
                let killed = self.mirror.take();
                self.count("mirror kills", killed.iter().count());
            }
            76..79 => {
                self.stop_mirror().await;
                let (api, name) = (self.api(side), format!("projects/shop/subscriptions/landline-mirror-{topic}"));
                if api.get_subscription(&name).await.is_ok() {
                    println!("delete {name} at {side:?}");
                    api.delete_subscription(&name).await;
                    self.count("mirror subscriptions deleted", 1);
                }
            }
            _ => self.move_randomly(subscription).await,
        }
    }

    async fn start_mirror(&mut self) {
        if self.mirror.is_none() {
            self.mirror = Some(self.migration.mirror("--both-ways").await);
        }
    }

    async fn stop_mirror(&mut self) {
        if let Some(mirror) = self.mirror.take() {
            mirror.terminate();
            mirror.exits(0, "").await;
            self.count("mirror stops", 1);
        }
    }

    fn new_text(&self) -> String {
        format!("m{}", self.counts.get("messages").unwrap_or(&0))
    }

    async fn publish_new(&mut self, side: Side, topic: &str) -> String {
        let text = self.new_text();
        let delay_ms = *[0, 0, 0, 300, HOUR_MS].choose(&mut self.reactions).unwrap();
        let mut choose = |values: &[&str]| (*values.choose(&mut self.reactions).unwrap()).to_owned();
        let ordering_key = choose(&["", "a", "b"]);
        let message = message(encode(&text))
            .attribute("due", &(now_ms() + delay_ms).to_string())
            .key(&ordering_key)
            .attribute("ordered-by", &ordering_key)
            .attribute("key", &choose(&[&text, "x", "y"]))
            .attribute("kind", &choose(&["order", "order", "noise"]))
            .attribute("steps", "-")
            // Each message fills a file.
            .attribute("padding", &"x".repeat(1000));
        self.publish(side, topic, message).await;
        text
    }

    async fn publish(&mut self, side: Side, topic: &str, message: PubsubMessage) {
        let api = self.api(side);
        let id = api.publish(&api.topic(topic), [message.clone()]).await.remove(0);
        println!("publish {} to {topic} at {side:?} as {id} with {:?}", text_of(&message.data), message.attributes.keys());
        self.count("messages", 1);
        if self.ids.insert((side, topic.to_owned(), id)) {
            self.reference.api.publish(&self.reference.api.topic(topic), [message]).await;
        } else {
            self.count("duplicate publishes", 1);
        }
    }

    /// Runs a subscriber once, on the side where its subscription is active. That of `parked` sends dead letters back.
    async fn consume(&mut self, subscription: &'static str) {
        let side = self.active(subscription);
        if is_export(self.project.subscription(subscription)) {
            return;
        }
        if subscription == "parked" && (side == Side::Destination || self.source_is_landline) {
            return self.redrive(side).await;
        }
        let name = self.api(side).subscription(subscription);
        for received in self.api(side).pull_now(&name, 100).await {
            let text = text_of(&received.message.data);
            assert_eq!(received.message.ordering_key, received.message.attributes["ordered-by"]);
            if let Some(left @ 1..) = self.failures.get_mut(&(subscription, text.clone())) {
                *left -= 1;
                self.api(side).nack(&name, [&received]).await;
                self.count("nacks", 1);
                continue;
            }
            let same = PubsubMessage { message_id: String::new(), publish_time: None, ..received.message.clone() };
            if subscription == "parked" {
                self.reference.given_up.insert((same.attributes["CloudPubSubDeadLetterSourceSubscription"].clone(), text));
                self.publish(side, "orders", PubsubMessage { data: encode(&self.new_text()).into(), ..same }).await;
                self.count("dead letters republished", 1);
            } else {
                self.process(subscription, side, &received.message);
                if self.reactions_left > 0 && self.reactions.random_bool(0.25) {
                    self.reactions_left -= 1;
                    self.react(side, subscription, same).await;
                }
            }
            self.api(side).ack(&name, [&received]).await;
        }
    }

    fn process(&mut self, subscription: &'static str, side: Side, message: &PubsubMessage) {
        if self.delaying.contains(subscription) {
            assert_is_due(message);
        }
        self.reference.process(subscription, side, message);
    }

    /// The nearest options that a cutover accepts if the subscription has scheduled messages.
    fn accepted<'o>(&self, subscription: &str, options: &'o str) -> &'o str {
        let is_ordered = self.project.subscription(subscription)["enableMessageOrdering"] == true;
        match options {
            _ if !self.delaying.contains(subscription) => options,
            "--backlog --consume" => "--backlog",
            "" if is_ordered => "--backlog",
            "--reverse" if is_ordered => "--reverse --backlog",
            _ => options,
        }
    }

    /// Publishes with the attributes of a received message.
    async fn react(&mut self, side: Side, subscription: &str, mut message: PubsubMessage) {
        let (own, other) = if subscription == "feed" { ("events", "orders") } else { ("orders", "events") };
        let reactions = [("retries", own), ("republished", own), ("forwarded", other)];
        let (reaction, topic) = *reactions.choose(&mut self.reactions).unwrap();
        if reaction != "retries" {
            message.data = encode(&self.new_text()).into();
        }
        self.publish(side, topic, message).await;
        self.count(reaction, 1);
    }

    async fn redrive(&mut self, side: Side) {
        let to = *["source-subscription", "source-subscription", "source-topic"].choose(&mut self.reactions).unwrap();
        let admin = &self.servers[side as usize].admins[0];
        let line = format!("redrive shop/parked --all --json --to {to} --admin {admin} --password-file password");
        let result: serde_json::Value = serde_json::from_str(&self.migration.run(&line).exits(0, "").await.stdout()).unwrap();
        let moved = result["moved"].as_u64().unwrap() as usize;
        if moved > 0 {
            println!("redrove {moved} to {to} at {side:?}");
        }
        self.count(if side == self.active("billing") { "redriven" } else { "redriven on the inactive side" }, moved);

        let is_mirrored = moved > 0 && to == "source-topic" && !self.is_finished;
        if is_mirrored && !self.source_is_landline && self.revision > 0 {
            self.follow_relabelling().await;
        }
    }

    /// Another service labels the copy of a redriven message with its newest revision. That is accepted only with a warning.
    async fn follow_relabelling(&mut self) {
        self.start_mirror().await;
        self.migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;

        // A mirror that stops makes its last check first.
        let mirror = self.mirror.take().unwrap();
        mirror.terminate();
        if mirror.exits(0, "").await.output().contains(RELABELLING_WARNING) {
            self.reference.ignore_revisions_of(self.failures.keys().map(|(_, text)| text.clone()));
            self.count("relabelling warnings", 1);
        }
        self.start_mirror().await;
    }

    async fn move_randomly(&mut self, subscription: &'static str) {
        let options = match self.moved.get(subscription) {
            None => &["", "", "--backlog", "--backlog --consume"][..],
            Some(false) => &["--reverse", "--reverse --backlog"],
            Some(true) => &["--reverse"],
        };
        let options = *options.choose(&mut self.events).unwrap();
        let options = self.accepted(subscription, options);
        let (is_killed, steps, is_cancelled) =
            (self.events.random_bool(0.3), self.events.random_range(1..7), self.events.random_bool(0.5));
        if self.events.random_bool(0.5) && is_export(self.project.subscription(subscription)) {
            self.move_into_a_broken_store(subscription, options).await;
        }
        if is_killed {
            self.start_mirror().await;
            println!("cutover {subscription} {options}, killed after {steps} steps");
            let mut cutover = self.migration.across(&format!("cutover shop/{subscription} {options}"));
            let started = Instant::now();
            while cutover.stdout().lines().count() < steps && cutover.exit_code().is_none() {
                assert!(started.elapsed() < SOON, "the cutover hangs");
                self.serve(subscription, options).await;
            }
            self.count("cutover kills", usize::from(cutover.exit_code().is_none()));
        }
        let is_cancelled = is_killed && is_cancelled && ["", "--backlog"].contains(&options);
        self.cut_over(subscription, if is_cancelled { "--reverse --backlog" } else { options }).await;
    }

    /// What the application does while a cutover runs.
    async fn serve(&mut self, subscription: &'static str, options: &str) {
        if !options.contains("--backlog") {
            self.consume(subscription).await;
        }
        if self.reactions.random_bool(0.1) {
            let side = *[Side::Source, Side::Destination].choose(&mut self.reactions).unwrap();
            self.publish_new(side, "orders").await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    /// Runs a dry run and then the cutover, which must end the same way.
    async fn rehearse_and_run(&mut self, subscription: &'static str, options: &str) -> Process {
        self.start_mirror().await;
        println!("cutover {subscription} {options}");
        let mut dry_run = self.migration.across(&format!("cutover shop/{subscription} {options} --dry-run"));
        eventually("the dry run exits", SOON, async || dry_run.exit_code().is_some()).await;
        let mut cutover = self.migration.across(&format!("cutover shop/{subscription} {options} --timeout-seconds 90"));
        while cutover.exit_code().is_none() {
            self.serve(subscription, options).await;
        }
        assert_eq!(dry_run.exit_code(), cutover.exit_code(), "the dry run and the cutover differ");
        if is_export(self.project.subscription(subscription)) {
            let [source, destination] = self.migration.delivering(subscription).await;
            assert_ne!(source, destination, "exactly one side must export");
        }
        cutover
    }

    /// Tries to move an export to a side where it cannot write.
    async fn move_into_a_broken_store(&mut self, subscription: &'static str, options: &str) {
        let store = &self.stores[1 - self.active(subscription) as usize];
        store.sql(&format!("ALTER TABLE {subscription} RENAME data TO other"));
        let (bucket, hidden) = (store.bucket(), store.bucket().with_extension("hidden"));
        fs::rename(&bucket, &hidden).unwrap();
        self.rehearse_and_run(subscription, options).await.exits(1, "").await;
        fs::rename(hidden, bucket).unwrap();
        self.stores[1 - self.active(subscription) as usize].sql(&format!("ALTER TABLE {subscription} RENAME other TO data"));
        self.count("cutovers refused", 1);
    }

    async fn cut_over(&mut self, subscription: &'static str, options: &str) {
        let options = self.accepted(subscription, options);
        let cutover = self.rehearse_and_run(subscription, options).await;
        if options.contains("--consume") && self.project.subscription(subscription)["messageTransforms"].is_array() {
            cutover.exits(1, "would run twice").await;
            return self.count("cutovers refused", 1);
        }
        let output = cutover.exits(0, "is active").await.output();
        self.count("seeks that kept messages", usize::from(output.contains("kept")));
        self.count("copies of scheduled messages", usize::from(output.contains("copy the scheduled")));
        if options.contains("--reverse") {
            self.moved.remove(subscription);
            self.count("reversals", 1);
        } else {
            self.moved.insert(subscription, options.contains("--consume"));
            self.count("cutovers", 1);
        }
    }

    /// Completes the migration, and follows the remedy whenever `--finish` stops.
    async fn finish(&mut self) {
        for (subscription, _) in SUBSCRIPTIONS {
            if !self.moved.contains_key(subscription) {
                let options = *["", "--backlog"].choose(&mut self.events).unwrap();
                self.cut_over(subscription, options).await;
            }
        }
        // It can stop for a gap, and then for redrives.
        for _ in 0..3 {
            self.stop_mirror().await;
            self.publish_new(Side::Source, "orders").await;
            let mut finish = self.migration.finish();
            eventually("--finish exits", SOON, async || finish.exit_code().is_some()).await;
            if finish.exit_code() == Some(0) {
                self.is_finished = true;
                return;
            }
            let output = finish.exits(1, "move each back with `cutover --reverse`").await.output();
            self.count("finishes stopped", 1);
            let error = output.lines().last().unwrap();
            println!("{error}");
            for (subscription, _) in SUBSCRIPTIONS.into_iter().filter(|(id, _)| error.contains(&format!("subscriptions/{id}"))) {
                self.cut_over(subscription, "--reverse").await;
                self.cut_over(subscription, "--backlog").await;
            }
        }
        panic!("the remedy does not let --finish succeed");
    }

    async fn check(&mut self) {
        self.reactions_left = 0;
        self.reference.drain().await;
        let started = Instant::now();
        loop {
            for (subscription, _) in SUBSCRIPTIONS {
                self.consume(subscription).await;
                if is_export(self.project.subscription(subscription)) {
                    let mut exported = Vec::new();
                    for (side, store) in [Side::Source, Side::Destination].into_iter().zip(&self.stores) {
                        exported.extend(store.messages(subscription).into_iter().map(|message| (side, message)));
                    }
                    exported.iter().for_each(|(side, message)| self.process(subscription, *side, message));
                }
            }
            // Nothing has been early so far. Without the label, the messages that still wait must arrive.
            for subscription in std::mem::take(&mut self.delaying) {
                set_labels(&self.migration.new, &self.migration.new.subscription(subscription), &[]).await;
            }
            let (changed, missing) = (self.reference.changed(), self.reference.missing());
            assert!(changed.is_empty(), "changed: {changed:?}\nmissing: {missing:?}");
            if missing.is_empty() {
                self.count("deliveries", self.reference.deliveries());
                return self.count("duplicates", self.reference.duplicates());
            }
            assert!(started.elapsed() < SOON, "lost: {missing:?}");
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }
}
