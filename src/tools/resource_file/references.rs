//! Finds what `--prune` would delete although a resource that stays needs it.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use serde_json::Value;

use super::{Action, Failure, Kind, Plan, Remote, Resource, dead_letters::DEAD_LETTER_TOPIC, plan::CONCURRENCY};

/// The fields in which a resource names another, and what that is to it.
const REFERENCES: [(Kind, &str, &str); 3] = [
    (Kind::Subscription, "/topic", "topic"),
    (Kind::Subscription, DEAD_LETTER_TOPIC, "dead-letter topic"),
    (Kind::Topic, "/schemaSettings/schema", "schema"),
];

/// A resource that one of the file's resources needs.
#[derive(Debug, Clone)]
pub(crate) struct Reference {
    name: String,
    description: String,
}

impl Plan {
    /// Describes each reference to a resource that the plan deletes.
    pub(crate) fn broken_references(&self) -> Vec<String> {
        let deletions = self.steps.iter().filter(|step| step.action == Action::Delete);
        let deleted: BTreeSet<_> = deletions.map(|step| &step.name).collect();

        let broken = self.references.iter().filter(|reference| deleted.contains(&reference.name));
        broken.map(|reference| reference.description.clone()).collect()
    }

    /// Describes each subscription, of any project, that the plan leaves without its topic.
    pub(crate) async fn orphaned_subscriptions(&self, caller: &Remote) -> Result<Vec<String>, Failure> {
        let deleted: BTreeSet<_> = self.deleted_subscriptions().into_iter().collect();
        let topics = self.steps.iter().filter(|step| step.kind == Kind::Topic && step.action == Action::Delete);
        let lists = stream::iter(topics)
            .map(|step| async move { (&step.name, caller.list(&format!("{}/subscriptions", step.name), "subscriptions").await) });

        let mut orphaned = Vec::new();
        let mut lists = std::pin::pin!(lists.buffered(CONCURRENCY));
        while let Some((topic, list)) = lists.next().await {
            let names = match list {
                Err(failure) if failure.is_not_found() => continue,
                list => list?,
            };
            let staying = names.iter().filter_map(Value::as_str).filter(|name| !deleted.contains(*name));
            orphaned.extend(staying.map(|name| format!("subscription {name} needs its topic {topic}")));
        }
        Ok(orphaned)
    }
}

/// What a resource refers to once the file is applied. A field that the file omits keeps its value, and `null` clears it.
pub(super) fn references(resource: &Resource, existing: Option<&Value>) -> Vec<Reference> {
    let needs = |role: &str, name: &str| Reference {
        name: name.to_owned(),
        description: format!("{}: {} {} needs its {role} {name}", resource.place, resource.kind.noun(), resource.name),
    };
    if resource.kind == Kind::Policy {
        return vec![needs("resource", &resource.name)];
    }

    let wanted = Value::Object(resource.fields.clone());
    let reference = |(_, path, role): (Kind, &str, &'static str)| {
        let field = path.split('/').nth(1)?;
        let is_cleared = wanted[field].is_null() && resource.named.iter().any(|named| named == field);
        let name = wanted.pointer(path).or_else(|| existing.filter(|_| !is_cleared)?.pointer(path))?;
        Some(needs(role, name.as_str()?))
    };
    REFERENCES.into_iter().filter(|(kind, ..)| *kind == resource.kind).filter_map(reference).collect()
}
