//! The part of an archive that `--only` names, and the name that `--as` gives it.

use crate::{
    audit,
    connector::resources::archived::Archived,
    model::{
        Name, Subscription, SubscriptionName, TopicName,
        labels::HELPER_LABEL,
        names::{Collection, is_project_id},
    },
    recovery::Error,
};

#[derive(Clone)]
pub(crate) struct Selection {
    /// The full name of a subscription, a topic or a project in the archive.
    pub source: String,
    /// Its name in the deployment.
    pub target: String,
}

/// What follows `scope` in a name, if that is the scope itself or one of its resources.
fn within<'n>(name: &'n str, scope: &str) -> Option<&'n str> {
    name.strip_prefix(scope).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The full names that a short one can stand for.
fn expansions(name: &str) -> Vec<String> {
    match name.split_once('/') {
        None => vec![format!("projects/{name}")],
        Some(("projects", _)) => vec![name.to_owned()],
        Some((project, id)) => ["subscriptions", "topics"].map(|kind| format!("projects/{project}/{kind}/{id}")).into(),
    }
}

/// `None` unless this is a valid full name.
fn noun(name: &str) -> Option<&'static str> {
    if SubscriptionName::parse(name).is_ok() {
        Some("subscription")
    } else if TopicName::parse(name).is_ok() {
        Some("topic")
    } else {
        name.strip_prefix("projects/").is_some_and(is_project_id).then_some("project")
    }
}

impl Selection {
    /// `names` are those of the archive's resources.
    pub(super) fn resolve(only: &str, rename: Option<&str>, names: &[&str]) -> Result<Self, Error> {
        let mut found = expansions(only);
        found.retain(|scope| noun(scope).is_some() && names.iter().any(|name| within(name, scope).is_some()));

        let source = match &found[..] {
            [source] => source.clone(),
            [] => {
                let advice = "--only takes PROJECT, PROJECT/ID or a full name";
                return Err(Error::Rejected(format!("the archive has no project, topic or subscription {only}; {advice}")));
            }
            _ => return Err(Error::Rejected(format!("--only {only} is ambiguous; use {}", found.join(" or ")))),
        };
        let Some(rename) = rename else { return Ok(Self { target: source.clone(), source }) };

        let sibling = source.rsplit_once('/').map(|(parent, _)| format!("{parent}/{rename}"));
        let target = expansions(rename).into_iter().chain(sibling).find(|name| noun(name) == noun(&source));
        let invalid = || Error::Rejected(format!("--as {rename} is not a valid {} name", noun(&source).unwrap_or_default()));
        Ok(Self { target: target.ok_or_else(invalid)?, source })
    }

    pub(super) fn covers(&self, subscription: &Subscription) -> bool {
        within(subscription.name.as_str(), &self.source).is_some() || subscription.topic.as_str() == self.source
    }

    /// A migration's helper resources and the audit log's subscription are restored only by name.
    pub(super) fn includes(&self, resource: &Archived) -> bool {
        let is_within = within(resource.name(), &self.source).is_some();
        match resource {
            _ if resource.name() == self.source => true,
            Archived::Schema(_) => is_within,
            Archived::Topic(stored) => is_within && !stored.topic.labels.contains_key(HELPER_LABEL),
            Archived::Subscription(stored) => {
                self.covers(&stored.subscription)
                    && !audit::is_reserved(stored.subscription.name.id())
                    && !stored.subscription.labels.contains_key(HELPER_LABEL)
            }
        }
    }

    pub fn renamed<K: Collection>(&self, name: &Name<K>) -> Name<K> {
        let renamed = within(name.as_str(), &self.source).and_then(|rest| Name::parse(&format!("{}{rest}", self.target)).ok());
        renamed.unwrap_or_else(|| name.clone())
    }

    /// The project that the selected subscriptions of a project are restored into. Those of a renamed topic keep their names.
    pub fn renamed_project(&self, project: String) -> String {
        let is_moved = noun(&self.source) != Some("topic") && self.source.split('/').nth(1) == Some(&project);
        self.target.split('/').nth(1).filter(|_| is_moved).map_or(project, str::to_owned)
    }

    /// Changes the resource's name, and its references to others.
    pub(super) fn rename(&self, resource: &mut Archived) {
        match resource {
            Archived::Schema(schema) => schema.name = self.renamed(&schema.name),
            Archived::Topic(stored) => {
                stored.topic.name = self.renamed(&stored.topic.name);
                if let Some(settings) = &mut stored.topic.schema_settings {
                    settings.schema = self.renamed(&settings.schema);
                }
            }
            Archived::Subscription(stored) => {
                let subscription = &mut stored.subscription;
                subscription.name = self.renamed(&subscription.name);
                subscription.topic = self.renamed(&subscription.topic);
                if let Some(policy) = &mut subscription.dead_letter_policy {
                    policy.dead_letter_topic = policy.dead_letter_topic.as_ref().map(|topic| self.renamed(topic));
                }
            }
        }
    }
}
