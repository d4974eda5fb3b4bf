//! Keeps a new topic from accepting messages until its subscriptions exist, because it would discard them.
//!
//! The topic is created with a label, which is removed at the end. The next run finds the label of an interrupted one.

use std::{collections::BTreeSet, convert::Infallible};

use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request, Response};
use serde_json::{Value, json};
use tonic::body::Body;
use tower::Service;

use super::{Action, Caller, Change, Failure, Kind, Plan, Step, plan::CONCURRENCY};
use crate::model::{incomplete::BY_APPLY, labels::INCOMPLETE_LABEL, limits::MAX_LABELS};

/// The names of the topics that have the label once a plan is carried out.
pub(crate) struct IncompleteTopics(pub Vec<String>);

fn label_field() -> String {
    format!("labels.{INCOMPLETE_LABEL}")
}

/// The change that a topic needs if an earlier run has left it incomplete.
pub(super) fn completion(topic: &Value) -> Option<Change> {
    let is_incomplete = topic["labels"][INCOMPLETE_LABEL] == BY_APPLY;
    is_incomplete.then(|| Change { field: label_field(), old: BY_APPLY.into(), new: Value::Null, fixed: false })
}

/// The resource that a step creates, if it is of this kind.
fn created(step: &mut Step, kind: Kind) -> Option<&mut Value> {
    let creates = step.kind == kind && step.action == Action::Create;
    step.calls.first_mut().filter(|_| creates)?.2.as_mut()
}

/// An update without a mask is authorized, and then rejected as invalid.
async fn may_update<S>(topic: &str, caller: &Caller<S>) -> bool
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let result = caller.call(&Method::PATCH, topic, Some(&json!({"topic": {"name": topic}}))).await;
    !result.is_err_and(|failure| failure.status == "PERMISSION_DENIED")
}

impl Plan {
    /// The steps that create a topic for which the plan also creates a subscription.
    fn new_subscribed_topics(&mut self) -> impl Iterator<Item = &mut Step> {
        let subscribed = self.steps.iter_mut().filter_map(|step| created(step, Kind::Subscription)?["topic"].as_str());
        let subscribed: BTreeSet<_> = subscribed.map(str::to_owned).collect();
        self.steps
            .iter_mut()
            .filter(move |step| step.kind == Kind::Topic && step.action == Action::Create && subscribed.contains(&step.name))
    }

    /// Whether the caller could remove the label again. One topic stands for its project, which has the policy for all new ones.
    pub(crate) async fn may_mark_topics<S>(&mut self, caller: &Caller<S>) -> bool
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let mut projects = BTreeSet::new();
        for step in self.new_subscribed_topics() {
            if projects.insert(step.name.split('/').nth(1).map(str::to_owned)) && !may_update(&step.name, caller).await {
                return false;
            }
        }
        true
    }

    /// Adds the label to the new topics that get subscriptions, unless they have no room for another.
    pub(crate) fn mark_new_topics(&mut self) {
        for topic in self.new_subscribed_topics().filter_map(|step| created(step, Kind::Topic)) {
            if topic["labels"].as_object().is_none_or(|labels| labels.len() < MAX_LABELS) {
                topic["labels"][INCOMPLETE_LABEL] = BY_APPLY.into();
            }
        }
    }

    pub(crate) fn incomplete_topics(&self) -> IncompleteTopics {
        let field = label_field();
        let is_incomplete = |step: &&Step| {
            step.calls.iter().filter_map(|(_, _, body)| body.as_ref()).any(|body| completion(body).is_some())
                || step.changes.iter().any(|change| change.field == field)
        };
        let topics = self.steps.iter().filter(|step| step.kind == Kind::Topic);
        IncompleteTopics(topics.filter(is_incomplete).map(|step| step.name.clone()).collect())
    }
}

impl IncompleteTopics {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the label. The error names the topic.
    pub async fn complete<S>(&self, caller: &Caller<S>) -> Result<(), (String, Failure)>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let complete = |name: String| async move { complete(&name, caller).await.map_err(|failure| (name, failure)) };
        stream::iter(self.0.clone()).map(Ok).try_for_each_concurrent(CONCURRENCY, complete).await
    }
}

async fn complete<S>(name: &str, caller: &Caller<S>) -> Result<(), Failure>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let Some(topic) = caller.read(name).await?.filter(|topic| completion(topic).is_some()) else { return Ok(()) };
    let mut labels = topic["labels"].as_object().cloned().unwrap_or_default();
    labels.remove(INCOMPLETE_LABEL);

    let update = json!({"topic": {"name": name, "labels": labels}, "updateMask": "labels"});
    caller.call(&Method::PATCH, name, Some(&update)).await.map(drop)
}
