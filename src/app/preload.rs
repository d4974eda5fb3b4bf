//! Brings the resources to the state that the settings ask for, before anything is answered.
//!
//! The planner of `landline apply` does it, by REST within the process, so that every check of the API applies.

mod pass;
mod progress;

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use serde_json::{Map, json};
use tonic::body::Body;
use tower::Service;

use self::{
    pass::{LeftOut, Pass},
    progress::Start,
};
use super::{Error, services::caller};
use crate::{
    broker::{self, Change, Effect, EngineError, Expect},
    connector::{Connector, cluster::records::PRELOAD_MARKER, record},
    settings::{Config, PreloadMode},
    tools::resource_file::{Caller, Document, Failure, Kind, Plan},
};

/// How often a node looks for lost data, and for space for what it has left out.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A node's preload, which goes on after the start if the broker was full or loses its data.
#[derive(Clone)]
pub struct Preload {
    port: u16,
    /// Identifies the broker's data at the time of preloading.
    marker: Option<Bytes>,
    /// The file as it was at that time, and what did not fit.
    unfinished: Option<(Input, LeftOut)>,
}

/// What the settings ask for.
#[derive(Clone)]
struct Input {
    document: Document,
    mode: PreloadMode,
    start: Start,
}

impl Input {
    fn read(config: &Config, mode: PreloadMode, port: u16) -> Result<Self, Error> {
        let mut document = document(config)?;
        if mode == PreloadMode::Update {
            document.keep_pauses();
        }
        Ok(Self { start: Start::new(config, port, &document), document, mode })
    }
}

impl Preload {
    /// Creates what is missing; what exists is left as it is or changed, as the settings say. A full broker is no error, because
    /// the node must start for consumers to free space.
    ///
    /// # Errors
    /// [`Error::Preload`] names the file, or the resource and what the API says against it; [`Error::Broker`] when the broker
    /// went away.
    pub async fn run(config: &Config, connector: &Arc<Connector>, port: u16) -> Result<Self, Error> {
        // Read first, so that any later data loss changes it. Without a marker, the watcher runs the preload again.
        let marker = if is_watched(config) { marker(connector).await.ok() } else { None };

        let input = Input::read(config, config.preload.existing, port)?;
        let left_out = Pass { input: &input, connector, only: None }.run().await?;
        if let Some(left_out) = &left_out {
            tracing::warn!(error = left_out.cause, "some preloaded resources are left out until the broker has space");
        }
        Ok(Self { port, marker, unfinished: left_out.map(|left_out| (input, left_out)) })
    }

    /// Adds what was left out once there is space, and runs again whenever an external broker has lost all its data. Resources
    /// that were deleted through the API stay deleted. Returns when there is nothing to watch.
    pub async fn watch(mut self, config: &Config, connector: &Arc<Connector>) {
        let mut reported = String::new();
        while is_watched(config) || self.unfinished.is_some() {
            match self.catch_up(config, connector).await {
                // The engine logs outages, and a conflict means that another node wrote the marker first.
                Ok(()) | Err(Error::Broker(_)) => {}
                Err(error) => {
                    if std::mem::replace(&mut reported, error.to_string()) != reported {
                        tracing::warn!(%error, "cannot restore the preloaded resources");
                    }
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn catch_up(&mut self, config: &Config, connector: &Arc<Connector>) -> Result<(), Error> {
        if is_watched(config) && Some(marker(connector).await?) != self.marker {
            *self = Self::run(config, connector, self.port).await?;
        } else if let Some((input, left_out)) = &mut self.unfinished {
            match (Pass { input, connector, only: Some(left_out) }).run().await? {
                Some(remaining) => *left_out = remaining,
                None => self.unfinished = None,
            }
        }
        Ok(())
    }
}

/// Creates the resources again after the emulator has deleted everything.
pub async fn create(config: &Config, connector: &Arc<Connector>) -> Result<(), Error> {
    let input = Input::read(config, PreloadMode::Keep, config.api.port)?;
    let left_out = Pass { input: &input, connector, only: None }.run().await?;
    left_out.map_or(Ok(()), |left_out| Err(EngineError::Full(left_out.cause).into()))
}

fn is_watched(config: &Config) -> bool {
    let is_empty = config.preload.list.topics.is_empty() && config.preload.file.as_os_str().is_empty();
    // A merge also records that the file is empty.
    (!is_empty || config.preload.existing == PreloadMode::Merge) && config.broker.engine().is_external()
}

/// Reads the marker, or writes a new one.
async fn marker(connector: &Connector) -> Result<Bytes, Error> {
    let kind = broker::Kind::System;
    if let Some(record) = connector.engine().get(kind, PRELOAD_MARKER).await? {
        return Ok(record.body);
    }
    let marker =
        record::encode(&rand::random::<u64>()).map_err(|error| Error::Preload(PRELOAD_MARKER.into(), error.to_string()))?;
    let change = Change::new(kind, PRELOAD_MARKER.into(), Expect::Absent, Some(marker.clone()), Effect::None);
    connector.engine().change(change).await?;
    Ok(marker)
}

/// Applies the resources to a sandbox. Returns the other resources that they refer to, which the broker may have.
pub(super) async fn validate(config: &Config, sandbox: &Arc<Connector>) -> Result<BTreeSet<String>, Error> {
    let document = document(config)?;
    sandbox.resources.locales.treat_functions_as_stored();
    let sandbox = caller(sandbox)?;

    let plan = Plan::make(&document, &sandbox, &[]).await.map_err(|(at, failure)| failed(at, failure))?;
    for (step, Failure { message, .. }) in plan.unsupported_locales() {
        eprintln!("landline: warning: {}: the broker must have its function already: {message}", step.name.escape_debug());
    }

    let assumed = plan.assume_references(&sandbox).await;
    validate_in(&document, &sandbox).await?;
    Ok(assumed)
}

async fn validate_in<S>(document: &Document, sandbox: &Caller<S>) -> Result<(), Error>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let plan = Plan::make(document, sandbox, &[]).await.map_err(|(at, failure)| failed(at, failure))?;
    let failures = plan.carry_out(sandbox).await.err().unwrap_or_default();
    let first = failures.into_iter().find(|(_, failure)| !failure.is_not_found());
    first.map_or(Ok(()), |(step, failure)| Err(failed(format!("{} ({})", step.name, step.place), failure)))
}

/// The file, and the short list.
fn document(config: &Config) -> Result<Document, Error> {
    let mut document = Document::default();
    if !config.preload.file.as_os_str().is_empty() {
        let wrong =
            |lines: Vec<String>| Error::Preload(format!("what {} asks for", config.preload.file.display()), lines.join("\n"));
        document = Document::read(&config.preload.file).map_err(wrong)?;
    }
    for (topic, subscriptions) in &config.preload.list.topics {
        document.push(Kind::Topic, topic.as_str(), "PRELOAD", Map::new());
        for subscription in subscriptions {
            let mut fields = Map::from_iter([("topic".to_owned(), json!(topic.as_str()))]);
            let options = config.preload.list.options.get(subscription.as_str()).cloned().unwrap_or_default();
            fields.extend(options.ack_deadline_seconds.map(|seconds| ("ackDeadlineSeconds".to_owned(), json!(seconds))));
            fields.extend(options.push_endpoint.map(|url| ("pushConfig".to_owned(), json!({ "pushEndpoint": url }))));
            document.push(Kind::Subscription, subscription.as_str(), "PRELOAD", fields);
        }
    }
    Ok(document)
}

fn failed(at: String, failure: Failure) -> Error {
    match failure.status.as_str() {
        "RESOURCE_EXHAUSTED" => EngineError::Full(failure.message).into(),
        // Another node, or an operator, has changed the resource since it was read.
        "ABORTED" => EngineError::Conflict(0).into(),
        "UNAVAILABLE" => EngineError::Unavailable(failure.message).into(),
        _ => Error::Preload(at, failure.message),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;
    use crate::{
        app::start,
        model::{SubscriptionName, TopicName},
        settings,
    };

    /// Opens the broker in a folder with a preload file.
    async fn open(folder: &Path, file: &str, list: &str) -> Result<start::Core, Error> {
        fs::write(folder.join("preload.yaml"), file).unwrap();
        let set = [
            format!("BROKER_URL=embedded:{}", folder.join("data").display()),
            format!("PRELOAD_FILE={}", folder.join("preload.yaml").display()),
            format!("PRELOAD={list}"),
        ];
        start::open(&settings::load_for_node(None, [], &set).unwrap().config, &Default::default()).await
    }

    const FILE: &str = r#"
topics:
  - name: projects/p1/topics/dead
  - {"name": "projects/p1/topics/a%b~c", "labels": {"team_name": "x", "tier": "1"}}
subscriptions:
  - name: projects/p1/subscriptions/push
    topic: projects/p1/topics/a%b~c
    ackDeadlineSeconds: 30
    enableMessageOrdering: true
    pushConfig: { pushEndpoint: "http://127.0.0.1:9000/p?x=1" }
    deadLetterPolicy: { deadLetterTopic: projects/p1/topics/dead, maxDeliveryAttempts: 7 }
  - name: projects/p1/subscriptions/once
    topic: projects/p1/topics/a%b~c
    enableExactlyOnceDelivery: true
"#;

    #[tokio::test]
    async fn resources_of_list_and_file_exist_once_the_core_is_open_also_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let core = open(folder.path(), FILE, "p2,short:sub1:sub2,lone").await.unwrap();
            let find =
                async |name: &str| core.connector.resources.subscription(&SubscriptionName::parse(name).unwrap()).await.unwrap();
            let push = find("projects/p1/subscriptions/push").await;
            assert_eq!((push.subscription.ack_deadline_seconds, push.subscription.enable_message_ordering), (30, true));
            assert_eq!(push.subscription.dead_letter_policy.as_ref().unwrap().max_delivery_attempts, 7);
            assert!(find("projects/p1/subscriptions/once").await.subscription.enable_exactly_once_delivery);
            assert_eq!(find("projects/p2/subscriptions/sub2").await.subscription.topic.as_str(), "projects/p2/topics/short");
            let topic = core.connector.resources.topic(&TopicName::parse("projects/p1/topics/a%b~c").unwrap()).await.unwrap();
            assert_eq!(topic.topic.labels.get("team_name").map(String::as_str), Some("x"), "keys are no field names");
            core.connector.resources.topic(&TopicName::parse("projects/p2/topics/lone").unwrap()).await.unwrap();
            core.broker.close().await;
        }
    }

    #[tokio::test]
    async fn a_topic_accepts_no_message_until_a_start_has_created_its_subscriptions() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = settings::load_for_node(None, [], &["BROKER_URL=memory:".to_owned()]).unwrap().config;
        let core = start::open(&config, &Default::default()).await.unwrap();
        let publish = async || {
            let body = json!({"messages": [{"data": "eA=="}]});
            caller(&core.connector).unwrap().call(&http::Method::POST, "projects/p1/topics/dead:publish", Some(&body)).await
        };
        config.preload.file = folder.path().join("preload.yaml");
        let file = "topics: [{name: projects/p1/topics/dead}]
subscriptions: [{name: projects/p1/subscriptions/reader, topic: projects/p1/topics/dead, ackDeadlineSeconds: DEADLINE}]";

        fs::write(&config.preload.file, file.replace("DEADLINE", "601")).unwrap();
        create(&config, &core.connector).await.unwrap_err();
        assert_eq!(publish().await.unwrap_err().status, "UNAVAILABLE");

        fs::write(&config.preload.file, file.replace("DEADLINE", "60")).unwrap();
        create(&config, &core.connector).await.unwrap();
        publish().await.unwrap();
    }

    #[tokio::test]
    async fn a_mistake_in_the_file_stops_the_start_and_is_named() {
        let folder = tempfile::tempdir().unwrap();
        for (file, named) in [
            ("topics:\n  - name: projects/p1/topics/x", "projects/p1/topics/x"),
            ("topics:\n  - name: projects/p1/topics/abc\n    colour: red", "colour"),
            ("subscriptions:\n  - name: projects/p1/subscriptions/abc\n    topic: projects/p1/topics/none", "none"),
            ("topics:\n  - labels: {}", "name"),
            ("tropics: []", "tropics"),
            ("topics: [", "preload.yaml"),
        ] {
            let error = open(folder.path(), file, "").await.err().map(|e| e.to_string()).unwrap_or_default();
            assert!(error.contains(named), "{file}: {error}");
        }
    }
}
