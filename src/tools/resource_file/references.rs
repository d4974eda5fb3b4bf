//! Finds what `--prune` would delete although a resource of the file needs it.

use std::{collections::BTreeSet, convert::Infallible};

use futures::{StreamExt, TryStreamExt, stream};
use http::{Request, Response};
use serde_json::Value;
use tonic::body::Body;
use tower::Service;

use super::{Action, Caller, Document, Failure, Kind, Plan, Resource, dead_letters::DEAD_LETTER_TOPIC, plan::CONCURRENCY};

/// The fields in which a resource names another, and what that is to it.
const REFERENCES: [(Kind, &str, &str); 3] = [
    (Kind::Subscription, "/topic", "topic"),
    (Kind::Subscription, DEAD_LETTER_TOPIC, "dead-letter topic"),
    (Kind::Topic, "/schemaSettings/schema", "schema"),
];

impl Plan {
    /// Describes each reference to a resource that the plan deletes.
    pub(crate) async fn broken_references<S>(&self, document: &Document, caller: &Caller<S>) -> Result<Vec<String>, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let deletions = || self.steps.iter().filter(|step| step.action == Action::Delete);
        let deleted = &deletions().map(|step| step.name.as_str()).collect::<BTreeSet<_>>();
        let deletes_referable = deletions().any(|step| step.kind != Kind::Subscription);

        let broken = stream::iter(&document.resources).map(|resource| async move {
            let may_refer = deletes_referable && matches!(resource.kind, Kind::Topic | Kind::Subscription);
            let existing = if may_refer { caller.read(&resource.name).await? } else { None };

            let mut references = references(resource, &existing.unwrap_or_default());
            references.retain(|(_, name)| deleted.contains(name.as_str()));
            let describe = |(role, name): (&str, String)| {
                format!("{}: {} {} needs its {role} {name}", resource.place, resource.kind.noun(), resource.name)
            };
            Ok::<Vec<_>, Failure>(references.into_iter().map(describe).collect())
        });
        broken.buffered(CONCURRENCY).try_concat().await
    }
}

/// What a resource refers to once the file is applied. A field that the file omits keeps its value, and `null` clears it.
fn references(resource: &Resource, existing: &Value) -> Vec<(&'static str, String)> {
    if resource.kind == Kind::Policy {
        return vec![("resource", resource.name.clone())];
    }

    let wanted = Value::Object(resource.fields.clone());
    let reference = |(_, path, role): (Kind, &str, &'static str)| {
        let field = path.split('/').nth(1)?;
        let is_cleared = wanted[field].is_null() && resource.named.iter().any(|named| named == field);
        let name = wanted.pointer(path).or(existing.pointer(path).filter(|_| !is_cleared))?;
        Some((role, name.as_str()?.to_owned()))
    };
    REFERENCES.into_iter().filter(|(kind, ..)| *kind == resource.kind).filter_map(reference).collect()
}
