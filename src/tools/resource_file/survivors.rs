//! Keeps a plan from creating a topic in the place of a deleted one whose subscriptions survive.
//!
//! To those subscriptions, it would be another topic. Publishes would succeed again and be discarded, which hides the accident, and
//! the deleted topic could no longer be restored.

use std::{collections::BTreeSet, convert::Infallible};

use http::{Method, Request, Response};
use tonic::body::Body;
use tower::Service;

use super::{Action, Caller, Failure, Kind, Plan, Step, import::DELETED_TOPIC};
use crate::{api::proto::rpc::Code, model::survivors::DELETED_TOPICS_TOKEN};

/// Where the body of a request to create or update a subscription names a topic.
const TOPIC_REFERENCES: [&str; 3] =
    ["/topic", "/deadLetterPolicy/deadLetterTopic", "/subscription/deadLetterPolicy/deadLetterTopic"];
/// The same for a topic and its schema.
const SCHEMA_REFERENCES: [&str; 2] = ["/schemaSettings/schema", "/topic/schemaSettings/schema"];

impl Step {
    /// The topic that the file gives to an existing subscription whose own topic was deleted.
    fn topic_of_survivor(&self) -> Option<&str> {
        let change = self.changes.iter().find(|change| change.field == "topic" && change.old == DELETED_TOPIC)?;
        change.new.as_str()
    }

    fn referenced_topics(&self) -> impl Iterator<Item = &str> {
        let bodies = self.calls.iter().filter_map(|(_, _, body)| body.as_ref());
        let references = bodies.flat_map(|body| TOPIC_REFERENCES.iter().filter_map(|path| body.pointer(path)?.as_str()));
        references.chain(self.topic_of_survivor())
    }

    /// Whether it needs one of these resources: a topic, a schema, or the resource of a policy.
    pub(crate) fn needs_any(&self, names: &BTreeSet<String>) -> bool {
        let bodies = self.calls.iter().filter_map(|(_, _, body)| body.as_ref());
        let schemas = bodies.flat_map(|body| SCHEMA_REFERENCES.iter().filter_map(|path| body.pointer(path)?.as_str()));
        let owner = (self.kind == Kind::Policy).then_some(self.name.as_str());
        self.referenced_topics().chain(schemas).chain(owner).any(|name| names.contains(name))
    }

    /// Removes a new subscription's dead-letter policy if it names one of these topics.
    fn drop_dead_letter_policy(&mut self, topics: &BTreeSet<String>) {
        for body in self.calls.iter_mut().filter_map(|(_, _, body)| body.as_mut()?.as_object_mut()) {
            let topic = body.get("deadLetterPolicy").and_then(|policy| policy["deadLetterTopic"].as_str());
            if topic.is_some_and(|topic| topics.contains(topic)) {
                body.remove("deadLetterPolicy");
                tracing::error!("{} is created without its dead-letter policy, because that topic was deleted", self.name);
            }
        }
    }
}

impl Plan {
    pub(crate) fn new_topics(&self) -> BTreeSet<String> {
        let creations = self.steps.iter().filter(|step| step.kind == Kind::Topic && step.action == Action::Create);
        creations.map(|step| step.name.clone()).collect()
    }

    /// The new topics that would replace deleted ones with subscriptions that the plan keeps. If the server does not tell, only the
    /// subscriptions in the file count.
    pub(crate) async fn replaced_topics<S>(&self, caller: &Caller<S>) -> Result<BTreeSet<String>, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let new_topics = self.new_topics();
        let projects: BTreeSet<_> = new_topics.iter().filter_map(|topic| Some(topic.split_once("/topics/")?.0)).collect();

        let mut deleted: BTreeSet<_> = self.steps.iter().filter_map(Step::topic_of_survivor).map(str::to_owned).collect();
        for project in projects {
            match caller.call(&Method::GET, &format!("{project}/topics?pageToken={DELETED_TOPICS_TOKEN}"), None).await {
                Ok(list) => {
                    let topics = list["topics"].as_array().into_iter().flatten();
                    deleted.extend(topics.filter_map(|topic| topic["name"].as_str()).map(str::to_owned));
                }
                Err(failure) if failure.has_code(Code::InvalidArgument) || failure.has_code(Code::PermissionDenied) => {}
                Err(failure) => return Err(failure),
            }
        }

        let mut replaced = BTreeSet::new();
        for topic in &new_topics & &deleted {
            if !self.deletes_all_survivors(&topic, caller).await? {
                replaced.insert(topic);
            }
        }
        Ok(replaced)
    }

    /// Whether the plan deletes every subscription of a deleted topic. False if the server does not list them.
    async fn deletes_all_survivors<S>(&self, topic: &str, caller: &Caller<S>) -> Result<bool, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let deletions = self.steps.iter().filter(|step| step.kind == Kind::Subscription && step.action == Action::Delete);
        let pruned: BTreeSet<_> = deletions.map(|step| step.name.as_str()).collect();
        if pruned.is_empty() {
            return Ok(false);
        }

        match caller.call(&Method::GET, &format!("{topic}/subscriptions?pageToken={DELETED_TOPICS_TOKEN}"), None).await {
            Ok(list) => {
                let survivors = list["subscriptions"].as_array();
                Ok(survivors
                    .is_some_and(|names| names.iter().all(|name| name.as_str().is_some_and(|name| pruned.contains(name)))))
            }
            Err(failure) if failure.has_code(Code::InvalidArgument) || failure.has_code(Code::PermissionDenied) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Removes the creation of these topics, and every step that needs them. A subscription of another topic is still created,
    /// because that topic's messages would be discarded without it.
    pub(crate) fn withhold_topics(&mut self, topics: &BTreeSet<String>) {
        for step in self.steps.iter_mut().filter(|step| step.action == Action::Create) {
            step.drop_dead_letter_policy(topics);
        }

        let mut missing = topics.clone();
        self.steps.retain(|step| {
            let needs_topic = step.referenced_topics().any(|topic| topics.contains(topic));
            if needs_topic && step.action == Action::Create {
                missing.insert(step.name.clone());
            }
            !needs_topic
        });

        // This also removes the policies of the missing resources.
        self.steps.retain(|step| !missing.contains(&step.name));
    }
}

/// Explains why a topic is not created, and how to get it back.
pub(crate) fn describe_replaced(topic: &str) -> String {
    format!(
        "{topic} was deleted, and its subscriptions would receive nothing from a new topic. To attach them again, restore it from a \
         backup or, if UNDO_WINDOW is set, run `landline undo {topic}`"
    )
}
