//! What IAM policies allow a caller of the console or the admin API. The Pub/Sub API's [`Guard`] makes every decision.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use http::StatusCode;
use tonic::Code;

use super::{Admin, http::response::Failure};
use crate::{
    audit::{AuditLog, Record, method, serving},
    auth::{ACT_AS, AccessError, AdmissionError, Caller, Cost, Guard, Requester, TokenError, jwt},
    connector::{Connector, ConnectorError, key_uses::KeyInUse, operations::decode::Decoded, replay::Redriver},
    model::{
        EncodedMessage, SubscriptionName, TopicName,
        access::{AccessPolicy, Permission, PermissionSet},
        quota::SEE_HOLDERS,
        text::clipped,
    },
};

#[derive(Clone)]
pub enum Access {
    /// Policies do not apply: the caller has the password, or the address requires no credentials.
    Unrestricted,
    Principal(Arc<Guard>, Arc<Caller>),
}

/// The projects whose resources of one type a caller sees in lists, totals and diagrams.
pub enum Visible {
    All,
    Projects(BTreeSet<String>),
}

impl Visible {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Projects(projects) if projects.is_empty())
    }

    pub fn contains(&self, project: &str) -> bool {
        match self {
            Self::All => true,
            Self::Projects(projects) => projects.contains(project),
        }
    }
}

/// Whether a set has the permission `pubsub.COLLECTION.VERB`.
pub fn allows(held: PermissionSet, collection: &str, verb: &str) -> bool {
    Permission::parse(&format!("pubsub.{collection}.{verb}")).is_some_and(|permission| held.contains(permission))
}

fn denied(permission: &str, resource: &str) -> Failure {
    let text = format!("Permission {permission} denied on resource {} (or it may not exist).", clipped(resource));
    Failure::new(StatusCode::FORBIDDEN, text)
}

impl From<AccessError> for Failure {
    fn from(refusal: AccessError) -> Self {
        match refusal {
            AccessError::Unauthenticated(reason) => {
                Self::new(StatusCode::UNAUTHORIZED, format!("The credentials are no longer valid: {reason}."))
            }
            AccessError::Denied(permission, resource) => denied(permission.name(), &resource),
            AccessError::Name(error) => error.into(),
            AccessError::Exceeded(exceeded) if exceeded.quota.is_storage() => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, format!("{} {SEE_HOLDERS}", exceeded.message()))
            }
            AccessError::Exceeded(exceeded) => Self::new(StatusCode::TOO_MANY_REQUESTS, exceeded.message()),
            AccessError::Failed(error) => error.into(),
        }
    }
}

impl From<AdmissionError> for Failure {
    fn from(error: AdmissionError) -> Self {
        match error {
            AdmissionError::Access(error) => error.into(),
            AdmissionError::ActAs(account) => denied(ACT_AS, &account),
        }
    }
}

/// Only its expiry ends the token of a user whom the identity provider has removed.
fn check_credentials(guard: &Guard, caller: &Caller) -> Result<(), Failure> {
    guard.check_key(caller)?;
    if caller.key_id.is_none() && caller.has_expired(jwt::now()) {
        return Err(AccessError::Unauthenticated(TokenError::Expired).into());
    }
    Ok(())
}

impl Access {
    /// Whether the caller may see the nodes and the broker.
    pub fn sees_installation(&self) -> bool {
        let Self::Principal(guard, caller) = self else { return true };
        guard.policies().is_admin(caller)
    }

    /// Keeps the caller's key in use during a long request.
    pub(crate) fn use_key(&self) -> Option<KeyInUse> {
        let Self::Principal(guard, caller) = self else { return None };
        guard.use_key(caller)
    }

    pub fn require_admin(&self) -> Result<(), Failure> {
        if self.sees_installation() {
            return Ok(());
        }

        self.record_denial(method::ADMINISTER);
        Err(Failure::new(StatusCode::FORBIDDEN, "This request requires a principal in AUTH_ADMINS, or the admin password."))
    }

    /// Records a denial that concerns no particular resource.
    pub fn record_denial(&self, permission: &'static str) {
        if let Self::Principal(guard, caller) = self {
            guard.record_denial(caller, permission, "");
        }
    }

    pub async fn require(&self, permission: Permission, resource: &str) -> Result<(), Failure> {
        let Self::Principal(guard, caller) = self else { return Ok(()) };
        check_credentials(guard, caller)?;

        let missing = guard.unmet_needs(caller, |ask| ask(permission, resource))?;
        Ok(guard.authorize(caller, missing).await?)
    }

    /// The caller as the requester of a change of a resource.
    pub(super) fn requester<'a>(&'a self, admin: &'a Admin) -> Result<Requester<'a>, Failure> {
        let Self::Principal(guard, caller) = self else { return Ok(Requester::Password(admin.guard().map(Arc::as_ref))) };
        check_credentials(guard, caller)?;
        Ok(Requester::Caller(guard, caller))
    }

    /// Requires access to a subscription's stored messages, which a search, a tail and a redrive use.
    pub async fn require_stored_messages(&self, subscription: &str) -> Result<(), Failure> {
        self.require(Permission::SubscriptionsConsume, subscription).await?;
        if self.may_bypass_transforms(subscription).await? {
            return Ok(());
        }

        self.require(Permission::SubscriptionsUpdate, subscription).await.map_err(|failure| {
            Failure::new(failure.status, format!("The subscription's transforms may redact its messages. {}", failure.text))
        })
    }

    /// True if the subscription has no transforms, or the caller could remove them or subscribe without them.
    pub async fn may_bypass_transforms(&self, subscription: &str) -> Result<bool, Failure> {
        let Self::Principal(guard, _) = self else { return Ok(true) };
        let entry = guard.connector.resources.subscription(&SubscriptionName::parse(subscription)?).await?;

        Ok(entry.subscription.message_transforms.iter().all(|transform| transform.disabled)
            || self.held(subscription).await.contains(Permission::SubscriptionsUpdate)
            || self.held(entry.subscription.topic.as_str()).await.contains(Permission::TopicsAttachSubscription))
    }

    /// Applies the project's quotas to a call or a publish.
    pub async fn charge(&self, project: &str, cost: Cost<'_>) -> Result<(), Failure> {
        let Self::Principal(guard, _) = self else { return Ok(()) };
        guard.quotas().admit(project, cost).await.map(drop).map_err(|error| AdmissionError::from(error).into())
    }

    /// Applies the quota for stored bytes to a publish. `exempt` is the project that the messages leave, if any.
    pub fn check_storage(&self, topic: &TopicName, exempt: Option<&str>) -> Result<(), Failure> {
        let Self::Principal(guard, _) = self else { return Ok(()) };
        let checked = guard.quotas().check_storage(topic.as_str(), exempt);
        checked.map_err(|full| {
            let text = guard.quotas().describe_full(&full, topic.project());
            let text = if full.project == topic.project() { format!("{text} {SEE_HOLDERS}") } else { text };
            Failure::new(StatusCode::TOO_MANY_REQUESTS, text)
        })
    }

    /// The caller's permissions on a resource; none if its policy cannot be read.
    pub async fn held(&self, resource: &str) -> PermissionSet {
        let Self::Principal(guard, caller) = self else { return PermissionSet::all() };
        guard.permissions(caller, resource).await.unwrap_or_default()
    }

    /// The caller's permissions on a resource of a project, if that had this policy.
    pub(crate) fn held_under(&self, project: &str, policy: Option<&AccessPolicy>) -> PermissionSet {
        let Self::Principal(guard, caller) = self else { return PermissionSet::all() };
        guard.held_under(caller, project, policy.map_or(&[], |policy| &policy.bindings))
    }

    /// The permissions that the caller has on at least one project.
    pub fn held_anywhere(&self) -> PermissionSet {
        let Self::Principal(guard, caller) = self else { return PermissionSet::all() };
        guard.policies().by_project(caller).fold(PermissionSet::default(), |all, (_, held)| all.union(held))
    }

    /// A list shows the state of each resource, so it needs both `list` and `get` on the project.
    pub fn visible(&self, collection: &str) -> Visible {
        let Self::Principal(guard, caller) = self else { return Visible::All };
        let policies = guard.policies();

        let listed =
            policies.by_project(caller).filter(|(_, held)| allows(*held, collection, "list") && allows(*held, collection, "get"));
        let projects: Option<_> = listed.map(|(project, _)| project.map(str::to_owned)).collect();
        projects.map_or(Visible::All, Visible::Projects)
    }

    /// `record` is that of the redrive.
    pub(crate) fn redriver(&self, connector: &Connector, record: &Record) -> Box<dyn Redriver> {
        let record = record.clone().with_outcome(Code::Ok, "");
        Box::new(Redriving { access: self.clone(), log: connector.audit_log(), record })
    }

    /// Decodes a message if the caller may read its schema. A publisher can name any schema in the attributes.
    pub(crate) async fn decode(&self, connector: &Connector, message: &EncodedMessage) -> Option<Decoded> {
        let decoded = connector.operations.decode_message(message).await?;
        let (schema, _) = decoded.schema.split_once('@')?;
        self.held(schema).await.contains(Permission::SchemasGet).then_some(decoded)
    }
}

struct Redriving {
    access: Access,
    log: AuditLog,
    record: Record,
}

impl Redriver for Redriving {
    fn may<'a>(&'a self, permission: Permission, resource: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(serving(Some(method::REDRIVE), async move { self.access.require(permission, resource).await.is_ok() }))
    }

    fn charge_publish<'a>(&'a self, project: &'a str, bytes: usize) -> BoxFuture<'a, Result<(), ConnectorError>> {
        Box::pin(async move {
            self.access.charge(project, Cost::Publish(bytes)).await.map_err(|failure| ConnectorError::Text(failure.text))
        })
    }

    fn check_storage(&self, topic: &TopicName, source_project: &str) -> Result<(), ConnectorError> {
        self.access.check_storage(topic, Some(source_project)).map_err(|failure| ConnectorError::Text(failure.text))
    }

    fn record_destination(&self, name: &str) {
        if let Some(record) = self.record.counterpart(name) {
            self.log.record(&record);
        }
    }
}
