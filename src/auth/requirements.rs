//! What each change of a resource requires. The API, the console, an undo and a restore all ask here, and [`Requester`](super::Requester)
//! applies the result.
//!
//! A change that needs just one permission on its own resource, such as a deletion, declares it with its RPC or its route.

use super::{Cost, Need};
use crate::{
    broker::Kind,
    connector::{
        SeekTo,
        draft::{SubscriptionDraft, TopicDraft},
        resources::archived::Archived,
    },
    model::{PushConfig, Subscription, access::Permission as P, export::Export},
    rules::expiry,
};

/// Names are full names as the caller gave them, and may be invalid.
pub(crate) struct Requirements {
    /// The ID of the project whose quotas apply.
    pub(super) project: String,
    pub(super) permissions: Vec<Need>,
    /// The service accounts that the caller must be allowed to act as.
    pub(super) accounts: Vec<String>,
    /// The name is empty if the server chooses it.
    pub(super) created: Option<(Kind, String)>,
    /// The project starts to store the messages of another project, whose publishes then depend on its quota.
    pub(super) attaches: bool,
}

impl Requirements {
    /// What every new resource of a kind requires, whatever its settings. `name` can be any name in its project.
    pub fn create(kind: Kind, name: &str) -> Self {
        let permission = match kind {
            Kind::Topic => P::TopicsCreate,
            Kind::Subscription => P::SubscriptionsCreate,
            Kind::Snapshot => P::SnapshotsCreate,
            Kind::Schema => P::SchemasCreate,
            Kind::Policy | Kind::System => unreachable!("callers create only Pub/Sub resources"),
        };
        Self::of(permission, parent(name))
    }

    pub fn create_topic(draft: &TopicDraft) -> Self {
        Self::new_topic(&draft.name, schema_of(draft), expiry::values(&draft.labels) != [None, None])
    }

    /// See also [`Requester::update_topic`](super::Requester::update_topic).
    pub fn update_topic(draft: &TopicDraft, mask: &[String]) -> Self {
        Self::of(P::TopicsUpdate, &draft.name).with_schema(schema_of(draft).filter(|_| names(mask, "schema_settings")))
    }

    /// A topic's labels for expiry delete subscriptions.
    pub(super) fn set_expiry(topic: &str) -> Self {
        Self::of(P::SubscriptionsDelete, parent(topic))
    }

    pub fn create_subscription(draft: &SubscriptionDraft) -> Self {
        Self::new_subscription(&draft.name, &draft.topic, dead_letter_topic_of(draft), &draft.push_config, &draft.export)
    }

    /// See also [`Requester::update_subscription`](super::Requester::update_subscription).
    pub fn update_subscription(draft: &SubscriptionDraft, mask: &[String]) -> Self {
        let dead_letter_topic = dead_letter_topic_of(draft).filter(|_| names(mask, "dead_letter_policy"));
        Self::of(P::SubscriptionsUpdate, &draft.name).with_dead_letter_topic(dead_letter_topic)
    }

    pub fn modify_push_config(subscription: &str, push: &PushConfig) -> Self {
        Self { accounts: accounts_of(push, &Export::default()), ..Self::of(P::SubscriptionsUpdate, subscription) }
    }

    pub fn create_snapshot(name: &str, subscription: &str) -> Self {
        Self::new_holder(Kind::Snapshot, name, subscription).with(P::SubscriptionsConsume, Some(subscription))
    }

    pub fn seek(subscription: &str, target: Option<&SeekTo>) -> Self {
        let snapshot = if let Some(SeekTo::Snapshot(snapshot)) = target { Some(snapshot.as_str()) } else { None };
        Self::of(P::SubscriptionsConsume, subscription).with(P::SnapshotsSeek, snapshot)
    }

    /// An undo or a restore creates a resource as it was.
    pub fn recreate(resource: &Archived) -> Self {
        let name = resource.name();
        match resource {
            Archived::Schema(_) => Self::create(Kind::Schema, name),
            Archived::Topic(stored) => {
                let schema = stored.topic.schema_settings.as_ref().map(|settings| settings.schema.as_str());
                Self::new_topic(name, schema, resource.has_expiry())
            }
            Archived::Subscription(stored) => {
                let Subscription { topic, push_config, .. } = &stored.subscription;
                let policy = stored.subscription.dead_letter_policy.as_ref();
                let dead_letter_topic = policy.and_then(|policy| policy.dead_letter_topic.as_ref()).map(|topic| topic.as_str());
                Self::new_subscription(name, topic.as_str(), dead_letter_topic, push_config, &stored.export)
            }
        }
    }

    /// The undo of a detach. The subscription exists, and keeps the settings that its owner has chosen.
    pub fn reattach(Subscription { name, topic, .. }: &Subscription) -> Self {
        Self {
            project: name.project().to_owned(),
            attaches: name.project() != topic.project(),
            ..Self::of(P::TopicsAttachSubscription, topic.as_str())
        }
    }

    /// Omits the permissions that no stored policy can decide, and that the caller is known to have.
    pub fn without(mut self, is_held: impl Fn(&Need) -> bool) -> Self {
        self.permissions.retain(|need| !is_held(need));
        self
    }

    pub(super) fn cost(&self) -> Cost<'_> {
        match &self.created {
            Some((Kind::Topic, name)) => Cost::Topic(name),
            Some((Kind::Subscription, name)) => Cost::Subscription(name),
            _ => Cost::Call,
        }
    }

    fn of(permission: P, resource: &str) -> Self {
        Self {
            project: project_id(resource).to_owned(),
            permissions: vec![Need { permission, resource: resource.to_owned() }],
            accounts: Vec::new(),
            created: None,
            attaches: false,
        }
    }

    fn new_topic(name: &str, schema: Option<&str>, has_expiry: bool) -> Self {
        let mut required = Self::create(Kind::Topic, name).with_schema(schema);
        if has_expiry {
            required.permissions.extend(Self::set_expiry(name).permissions);
        }
        Self { created: Some((Kind::Topic, name.to_owned())), ..required }
    }

    fn new_subscription(name: &str, topic: &str, dead_letter_topic: Option<&str>, push: &PushConfig, export: &Export) -> Self {
        let required = Self::new_holder(Kind::Subscription, name, topic)
            .with(P::TopicsAttachSubscription, Some(topic))
            .with_dead_letter_topic(dead_letter_topic);
        Self { accounts: accounts_of(push, export), ..required }
    }

    /// A subscription or a snapshot, which holds the messages of `source`. Without a name, it is in the project of `source`.
    fn new_holder(kind: Kind, name: &str, source: &str) -> Self {
        let required = Self::create(kind, if name.is_empty() { source } else { name });
        Self { created: Some((kind, name.to_owned())), attaches: required.project != project_id(source), ..required }
    }

    fn with(mut self, permission: P, resource: Option<&str>) -> Self {
        self.permissions.extend(resource.map(|resource| Need { permission, resource: resource.to_owned() }));
        self
    }

    /// The permission is on the schema, not on a revision.
    fn with_schema(self, schema: Option<&str>) -> Self {
        self.with(P::SchemasAttach, schema.and_then(|schema| schema.split('@').next()))
    }

    /// Whoever sets a dead-letter topic has messages published there. Google asks that of the service's own account, which
    /// Landline does not have.
    fn with_dead_letter_topic(self, topic: Option<&str>) -> Self {
        self.with(P::TopicsPublish, topic)
    }
}

/// The service accounts in whose name a subscription delivers. An empty address names none.
pub(super) fn accounts_of(push: &PushConfig, export: &Export) -> Vec<String> {
    let of_push = push.oidc_token.as_ref().map_or("", |token| &token.service_account_email);
    [of_push, export.service_account()].into_iter().filter(|email| !email.is_empty()).map(str::to_owned).collect()
}

fn schema_of(draft: &TopicDraft) -> Option<&str> {
    draft.schema_settings.as_ref().map(|settings| settings.schema.as_str()).filter(|schema| !schema.is_empty())
}

fn dead_letter_topic_of(draft: &SubscriptionDraft) -> Option<&str> {
    draft.dead_letter_policy.as_ref().map(|policy| policy.dead_letter_topic.as_str()).filter(|topic| !topic.is_empty())
}

/// Whether an update changes a field or a part of it.
fn names(mask: &[String], field: &str) -> bool {
    mask.iter().any(|path| path.strip_prefix(field).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
}

/// The project of a resource, `projects/{id}`. An invalid name stays as it is, and is rejected for that.
pub(crate) fn parent(resource: &str) -> &str {
    resource.match_indices('/').nth(1).map_or(resource, |(at, _)| &resource[..at])
}

fn project_id(resource: &str) -> &str {
    resource.split('/').nth(1).unwrap_or_default()
}
