//! Validates a plan by applying it to an empty server in this process.
//!
//! The API has no validate-only mode. The sandbox gets a copy of each existing resource that the plan changes or refers to, and
//! then the plan's own requests, so that it reports the errors that the target would.

use std::{collections::BTreeSet, convert::Infallible};

use futures::{StreamExt, stream};
use http::{Method, Request, Response};
use serde_json::{Value, json};
use tonic::body::Body;
use tower::Service;

use super::{
    Action, Caller, Document, Failure, Kind, Plan, Step,
    dead_letters::DEAD_LETTER_TOPIC,
    plan::{CONCURRENCY, revisions},
};
use crate::{
    model::labels::Holder,
    rules::{controls, misspelled_labels},
};

/// Copies are attached to these, so that they need nothing else from the target.
const PLACEHOLDER_TOPIC: &str = "projects/landline-rehearsal/topics/placeholder";
const PLACEHOLDER_SUBSCRIPTION: &str = "projects/landline-rehearsal/subscriptions/placeholder";
/// The fields in which a resource names another.
const REFERENCES: [&str; 3] = ["/topic", DEAD_LETTER_TOPIC, "/schemaSettings/schema"];

impl Plan {
    /// Returns the steps that would fail. Only reads from `target`.
    pub(crate) async fn rehearse<T, S>(
        &self,
        document: &Document,
        target: &Caller<T>,
        sandbox: &Caller<S>,
    ) -> Result<(), Vec<(Step, Failure)>>
    where
        T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let mut rejected = self.transforms_on_dead_letter_topics(document, target).await;
        rejected.extend(self.unsupported_locales());
        if !rejected.is_empty() {
            return Err(rejected);
        }

        let mut plan = self.clone();
        plan.steps.retain(|step| matches!(step.action, Action::Create | Action::Update));
        let mut existing = BTreeSet::new();
        for step in &mut plan.steps {
            if step.action == Action::Update || step.kind == Kind::Policy {
                existing.insert(step.name.clone());
            }
            let updated = (step.action == Action::Update).then(|| step.name.clone());
            let Some(resource) = resource_of(step) else { continue };
            if let Some(name) = updated {
                remove_existing_invalid_labels(resource, &name, target).await;
                replace_existing_dead_letter_topic(resource, &name, target).await;
            }
            existing.extend(references(resource));
            remove(resource, "etag");
            if let Some(settings) = resource.get_mut("schemaSettings") {
                remove_existing_revision_ids(settings, target).await;
            }
        }
        for name in [PLACEHOLDER_TOPIC, PLACEHOLDER_SUBSCRIPTION] {
            create(name, &[], sandbox).await;
        }
        stream::iter(&existing).for_each_concurrent(CONCURRENCY, |name| copy(name, target, sandbox)).await;

        let Err(mut failures) = plan.carry_out(sandbox).await else { return Ok(()) };
        for (step, failure) in &mut failures {
            if step.kind == Kind::Schema {
                // The error may name a revision, whose copy has another ID.
                let copies = revision_ids(&step.name, sandbox).await;
                for (copy, original) in copies.iter().zip(revision_ids(&step.name, target).await) {
                    failure.message = failure.message.replace(copy.as_str(), &original);
                }
            }
        }
        Err(failures)
    }

    /// Gives a sandbox a minimal version of each resource that the plan refers to but does not create, and returns their names.
    pub(crate) async fn assume_references<S>(&self, sandbox: &Caller<S>) -> BTreeSet<String>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let mut assumed = BTreeSet::new();
        for mut step in self.steps.iter().cloned() {
            if step.kind == Kind::Policy {
                assumed.insert(step.name.clone());
            }
            if let Some(resource) = resource_of(&mut step) {
                assumed.extend(references(resource));
            }
        }
        for step in self.steps.iter().filter(|step| step.kind != Kind::Policy) {
            assumed.remove(&step.name);
        }

        for name in [PLACEHOLDER_TOPIC, PLACEHOLDER_SUBSCRIPTION] {
            create(name, &[], sandbox).await;
        }
        for name in &assumed {
            create(name, &[], sandbox).await;
        }
        assumed
    }
}

/// The resource in the body of a step's first request.
fn resource_of(step: &mut Step) -> Option<&mut Value> {
    let body = step.calls.first_mut()?.2.as_mut()?;
    match (step.kind, step.action) {
        (Kind::Policy, _) => body.get_mut("policy"),
        (kind, Action::Update) => body.get_mut(kind.noun()),
        _ => Some(body),
    }
}

fn references(resource: &Value) -> Vec<String> {
    REFERENCES.iter().filter_map(|path| Some(resource.pointer(path)?.as_str()?.to_owned())).collect()
}

fn remove(object: &mut Value, field: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(field);
    }
}

fn holder_of(name: &str) -> Holder {
    if Kind::Topic.is_name(name) { Holder::Topic } else { Holder::Subscription }
}

/// The labels that a server would not add to the resource of this name.
fn invalid_labels(name: &str, resource: &Value) -> Vec<String> {
    let is_invalid = |(key, value): &(&String, &Value)| {
        misspelled_labels::warning(holder_of(name), key).is_some()
            || value.as_str().is_some_and(|value| controls::check(key, value).is_err())
    };
    resource["labels"].as_object().into_iter().flatten().filter(is_invalid).map(|(key, _)| key.clone()).collect()
}

/// The target accepts an invalid label that a subscription has already, but its copy in the sandbox cannot have one.
async fn remove_existing_invalid_labels<T>(resource: &mut Value, name: &str, target: &Caller<T>)
where
    T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    for label in invalid_labels(name, resource) {
        // A label without an effect can have any value.
        let accepts_any_value = misspelled_labels::warning(holder_of(name), &label).is_some();
        if let Ok(Some(existing)) = target.read(name).await
            && let Some(stored) = existing["labels"].get(&label)
            && (accepts_any_value || *stored == resource["labels"][&label])
        {
            remove(&mut resource["labels"], &label);
        }
    }
}

/// The target accepts a dead-letter topic with transforms that a subscription has already, but its copy in the sandbox cannot have one.
async fn replace_existing_dead_letter_topic<T>(resource: &mut Value, name: &str, target: &Caller<T>)
where
    T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    if let Some(topic) = resource.pointer_mut(DEAD_LETTER_TOPIC)
        && let Ok(Some(existing)) = target.read(name).await
        && existing.pointer(DEAD_LETTER_TOPIC) == Some(&*topic)
        && target.read(topic.as_str().unwrap_or_default()).await != Ok(None)
    {
        *topic = PLACEHOLDER_TOPIC.into();
    }
}

/// Revision IDs differ between servers. One that the target lacks stays in the request, which then fails in the sandbox too.
async fn remove_existing_revision_ids<T>(settings: &mut Value, target: &Caller<T>)
where
    T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    for field in ["firstRevisionId", "lastRevisionId"] {
        if let (Some(schema), Some(id)) = (settings["schema"].as_str(), settings[field].as_str())
            && target.read(&format!("{schema}@{id}")).await != Ok(None)
        {
            remove(settings, field);
        }
    }
}

/// Oldest first. Empty if the schema cannot be read.
async fn revision_ids<S>(schema: &str, caller: &Caller<S>) -> Vec<String>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let found = caller.list(&format!("{schema}:listRevisions"), "schemas").await.unwrap_or_default();
    found.iter().rev().filter_map(|revision| revision["revisionId"].as_str().map(str::to_owned)).collect()
}

async fn copy<T, S>(name: &str, target: &Caller<T>, sandbox: &Caller<S>)
where
    T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let versions =
        if Kind::Schema.is_name(name) { revisions(name, target).await } else { target.read(name).await.map(Vec::from_iter) };
    match versions {
        Ok(versions) if versions.is_empty() => {}
        // A caller may attach to a resource without permission to read it, so one that cannot be read is assumed to exist.
        versions => create(name, &versions.unwrap_or_default(), sandbox).await,
    }
}

/// Creates a resource from its versions, oldest first, or a minimal one if the sandbox does not accept them. Failures are left
/// to the step that needs the resource, which reports them with its place in the file.
async fn create<S>(name: &str, versions: &[Value], sandbox: &Caller<S>)
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    let (method, path, minimal) = match name.split('/').collect::<Vec<_>>()[..] {
        [_, project, "schemas", id] => {
            let schema = json!({"type": "AVRO", "definition": r#"{"type": "record", "name": "Empty", "fields": []}"#});
            (Method::POST, format!("projects/{project}/schemas?schemaId={id}"), schema)
        }
        [_, _, "subscriptions", _] => (Method::PUT, name.to_owned(), json!({"topic": PLACEHOLDER_TOPIC})),
        [_, _, "snapshots", _] => (Method::PUT, name.to_owned(), json!({"subscription": PLACEHOLDER_SUBSCRIPTION})),
        _ => (Method::PUT, name.to_owned(), json!({})),
    };
    let mut first = versions.first().unwrap_or(&minimal).clone();
    ["schemaSettings", "deadLetterPolicy"].iter().for_each(|field| remove(&mut first, field));
    invalid_labels(name, &first).iter().for_each(|label| remove(&mut first["labels"], label));
    if let Some(topic) = first.get_mut("topic") {
        *topic = PLACEHOLDER_TOPIC.into();
    }
    if sandbox.call(&method, &path, Some(&first)).await.is_err() {
        let _ = sandbox.call(&method, &path, Some(&minimal)).await;
    }
    for revision in versions.iter().skip(1) {
        let _ = sandbox.call(&Method::POST, &format!("{name}:commit"), Some(&json!({"schema": revision}))).await;
    }
}
