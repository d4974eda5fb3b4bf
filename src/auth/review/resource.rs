//! Lists everyone who may use a resource, and who can get its messages through other resources.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::{Grant, Key, RESOURCE_POLICY, configured_bindings};
use crate::{
    auth::{Guard, Mode, caller::EVERYONE, guard::project, parent, policy::canonical},
    broker::{Kind, engine::pages::Pages},
    connector::{ConnectorError, Stored, record, resources::snapshots::StoredSnapshot},
    model::{NameError, Snapshot, SubscriptionName, TopicName, access::Permission as P},
};

/// The permissions that lead to the messages in another resource. An update can add a push endpoint, and a policy can grant the
/// rest.
const READING: [P; 7] = [
    P::SnapshotsSeek,
    P::SnapshotsSetIamPolicy,
    P::SubscriptionsConsume,
    P::SubscriptionsSetIamPolicy,
    P::SubscriptionsUpdate,
    P::TopicsAttachSubscription,
    P::TopicsSetIamPolicy,
];

#[derive(Serialize, Deserialize)]
pub(crate) struct ResourceReview {
    /// The `AUTH` setting. Grants restrict nobody unless it is `enforce`.
    pub auth: Mode,
    /// Whoever has the admin password may do everything.
    pub has_password: bool,
    /// The admin port shows settings and counts without credentials.
    pub is_admin_port_public: bool,
    /// The resource itself, and then those that get its messages.
    pub resources: Vec<Reached>,
    /// The keys that the grants apply to.
    pub keys: Vec<Key>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Reached {
    pub name: String,
    /// The resource that this one gets the messages from.
    pub via: Option<String>,
    /// Where a subscription sends them outside Landline.
    pub destination: Option<String>,
    pub grants: BTreeSet<Grant>,
}

/// The resources that get the messages of each resource.
#[derive(Default)]
struct Flows {
    receivers: HashMap<String, Vec<String>>,
    destinations: HashMap<String, String>,
}

impl Guard {
    /// `name` is a full name, or `projects/ID`. Reads every subscription and snapshot.
    pub(crate) async fn review_resource(
        &self,
        name: &str,
        has_password: bool,
        is_admin_port_public: bool,
    ) -> Result<ResourceReview, ConnectorError> {
        project(name).ok_or_else(|| NameError::new(name))?;
        let resources = if parent(name) == name { vec![self.of_project(name).await?] } else { self.reached_from(name).await? };

        let members: HashSet<_> =
            resources.iter().flat_map(|reached| &reached.grants).map(|grant| canonical(&grant.member).into_owned()).collect();
        let is_open = EVERYONE.iter().any(|member| members.contains(*member));
        let keys = self.keys_of(|account| is_open || members.contains(account));
        Ok(ResourceReview { auth: self.mode(), has_password, is_admin_port_public, resources, keys })
    }

    /// The grants on a project and on everything in it.
    async fn of_project(&self, name: &str) -> Result<Reached, ConnectorError> {
        let mut grants = self.all_grants(&format!("{name}/"), |_| true).await?;
        grants.retain(|grant| covers(&grant.resource, name) && !grant.permissions.is_empty());
        Ok(Reached { name: name.to_owned(), via: None, destination: None, grants })
    }

    async fn reached_from(&self, name: &str) -> Result<Vec<Reached>, ConnectorError> {
        // A misspelled name must not look like a resource that few may use.
        self.connector.resources.policies.get(name).await?;
        let mut flows = self.flows(name).await?;

        let mut seen = HashSet::from([name.to_owned()]);
        let mut waiting = VecDeque::from([(name.to_owned(), None::<String>)]);
        let mut reached = Vec::new();
        while let Some((name, via)) = waiting.pop_front() {
            let receivers = flows.receivers.remove(&name).unwrap_or_default();
            waiting.extend(receivers.into_iter().filter(|next| seen.insert(next.clone())).map(|next| (next, Some(name.clone()))));

            let is_listed = |permission: &str| via.is_none() || READING.iter().any(|reading| reading.name() == permission);
            let grants = self.grants_on(&name, is_listed).await?;
            reached.push(Reached { destination: flows.destinations.remove(&name), name, via, grants });
        }
        Ok(reached)
    }

    async fn grants_on(&self, name: &str, is_listed: impl Fn(&str) -> bool) -> Result<BTreeSet<Grant>, ConnectorError> {
        let own = match self.connector.resources.policies.get(name).await {
            Ok((policy, _)) => policy.bindings,
            // Whoever creates a missing dead-letter topic gets the next dead letters.
            Err(ConnectorError::NotFound(_)) => Vec::new(),
            Err(error) => return Err(error),
        };
        let policies = self.policies();
        let inherited = configured_bindings(&policies).into_iter().filter(|(_, scope, _)| covers(scope, name));
        let bindings = inherited.chain(own.into_iter().map(|binding| (RESOURCE_POLICY, name.to_owned(), binding)));

        let mut grants = BTreeSet::new();
        for (source, scope, binding) in bindings {
            for member in &binding.members {
                let mut grant = Grant::new(&policies, source, &scope, &binding.role, member);
                grant.permissions.retain(|permission| concerns(permission, name) && is_listed(permission));
                grants.extend(Some(grant).filter(|grant| !grant.permissions.is_empty()));
            }
        }
        Ok(grants)
    }

    /// Reads the broker, because a cache could lack a subscription that another node has just created.
    async fn flows(&self, origin: &str) -> Result<Flows, ConnectorError> {
        let incarnation = match TopicName::parse(origin) {
            Ok(name) => Some(self.connector.resources.records.read_stored_topic(&name).await?.0.topic.incarnation),
            Err(_) => None,
        };
        // The subscriptions of a deleted dead-letter topic still have its messages, so only the origin is compared.
        let is_of_earlier_topic = |topic: &TopicName, own: u64| topic.as_str() == origin && incarnation != Some(own);

        let mut flows = Flows::default();
        let mut records = Pages::new(self.connector.engine().as_ref(), Kind::Subscription, "projects/");
        while let Some(record) = records.next_record().await? {
            let stored: Stored = record::decode(&record)?;
            let subscription = &stored.subscription;
            // A detached subscription has no messages, but those that it has sent on are still there.
            if !is_of_earlier_topic(&subscription.topic, subscription.topic_incarnation) {
                flows.add(subscription.topic.as_str(), &record.name);
            }
            if let Some(topic) = subscription.dead_letter_policy.as_ref().and_then(|policy| policy.dead_letter_topic.as_ref()) {
                flows.add(&record.name, topic.as_str());
            }
            flows.destinations.extend(self.destination(&stored).map(|destination| (record.name.clone(), destination)));
        }

        let mut records = Pages::new(self.connector.engine().as_ref(), Kind::Snapshot, "projects/");
        while let Some(record) = records.next_record().await? {
            let stored: StoredSnapshot = record::decode(&record)?;
            let Snapshot { topic, topic_incarnation, .. } = &stored.snapshot;
            if !is_of_earlier_topic(topic, *topic_incarnation) {
                flows.add(topic.as_str(), &record.name);
            }
            if SubscriptionName::parse(origin).is_ok_and(|subscription| stored.is_of(&subscription)) {
                flows.add(origin, &record.name);
            }
        }
        Ok(flows)
    }

    fn destination(&self, Stored { subscription, export, .. }: &Stored) -> Option<String> {
        if let Some((kind, name)) = export.destination() {
            return Some(format!("{kind} export {name}"));
        }
        if self.connector.config().is_bridged(subscription) {
            return Some("a Redis stream".to_owned());
        }

        let endpoint = &subscription.push_config.endpoint;
        (!endpoint.is_empty()).then(|| format!("push endpoint {}", origin_of(endpoint)))
    }
}

impl Flows {
    fn add(&mut self, from: &str, to: &str) {
        self.receivers.entry(from.to_owned()).or_default().push(to.to_owned());
    }
}

/// The rest of a URL can have a secret, and a review is meant to be passed on.
fn origin_of(url: &str) -> String {
    reqwest::Url::parse(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

/// Whether the scope of a grant is in the project of a resource, or is every project.
fn covers(scope: &str, resource: &str) -> bool {
    scope == "projects/*" || parent(scope) == parent(resource)
}

/// Whether a permission does something with an existing resource. A list shows its settings.
fn concerns(permission: &str, resource: &str) -> bool {
    let collection = resource.split('/').nth(2).unwrap_or_default();
    match permission.strip_prefix(&format!("pubsub.{collection}.")) {
        Some(verb) => !["create", "validate"].contains(&verb),
        None => permission.starts_with("monitoring.") && collection != "schemas",
    }
}
