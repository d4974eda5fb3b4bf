//! Access policies of topics, subscriptions, snapshots and schemas: stored, versioned by etag, gone with their resource.

mod orphans;

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    broker::{Change, Effect, Engine, Expect, Identity, Kind},
    connector::{
        ConnectorError, record,
        retry_budget::{unless_conflict, update_record},
    },
    model::{
        Name, NameError,
        access::{AccessPolicy, Binding, PERMISSIONS, PermissionSet, is_custom_role, is_policy_member},
        names::{Collection, SchemaKind, SnapshotKind, SubscriptionKind, TopicKind},
        text::clipped,
    },
};

/// Etag of a resource that has no policy; production answers the same bytes.
const NO_POLICY: &[u8] = &[0x00, 0x20, 0x01];
/// Members of one policy, as the public limits of access policies say.
const MAX_MEMBERS: usize = 1500;
const MAX_MEMBER_BYTES: usize = 1024;

/// The custom roles that a policy may bind.
pub(crate) enum CustomRoles {
    Defined(HashSet<String>),
    /// For a sandbox that stands in for a server whose policy file is unknown.
    Any,
}

/// A policy and the resource it was set on.
#[derive(Serialize, Deserialize)]
pub(crate) struct Stored {
    /// The incarnation of the resource; a resource created again under the same name does not inherit the policy.
    pub incarnation: u64,
    pub policy: AccessPolicy,
}

/// A resource that can have a policy.
struct Resource {
    kind: Kind,
    name: String,
    id: String,
}

impl Resource {
    fn parse(name: &str) -> Result<Self, ConnectorError> {
        fn of<K: Collection>(kind: Kind, name: &str) -> Result<Resource, NameError> {
            let name = Name::<K>::parse(name)?;
            Ok(Resource { kind, name: name.to_string(), id: name.id().to_owned() })
        }
        let resource = match name.split('/').nth(2) {
            Some("subscriptions") => of::<SubscriptionKind>(Kind::Subscription, name),
            Some("snapshots") => of::<SnapshotKind>(Kind::Snapshot, name),
            Some("schemas") => of::<SchemaKind>(Kind::Schema, name),
            _ => of::<TopicKind>(Kind::Topic, name),
        };
        Ok(resource?)
    }
}

fn etag(version: u64) -> Bytes {
    if version == 0 { Bytes::from_static(NO_POLICY) } else { Bytes::copy_from_slice(&version.to_be_bytes()) }
}

fn check(policy: &AccessPolicy) -> Result<(), ConnectorError> {
    if !matches!(policy.version, 0 | 1 | 3) {
        return Err(ConnectorError::argument("policy.version", format!("{}; it must be 0, 1 or 3", policy.version)));
    }
    let members: usize = policy.bindings.iter().map(|b| b.members.len()).sum();
    if members > MAX_MEMBERS {
        let (passed, maximum) = (members.to_string(), MAX_MEMBERS.to_string());
        return Err(ConnectorError::TooLarge { field: "policy.bindings.members", passed, maximum });
    }
    policy.bindings.iter().try_for_each(check_binding)
}

fn check_binding(binding: &Binding) -> Result<(), ConnectorError> {
    if let Some(member) = binding.members.iter().find(|member| member.len() > MAX_MEMBER_BYTES) {
        let why = format!("'{}'; it must be at most {MAX_MEMBER_BYTES} bytes long", clipped(member));
        return Err(ConnectorError::argument("policy.bindings.members", why));
    }
    match binding.members.iter().find(|member| !is_policy_member(member)) {
        Some(member) => Err(ConnectorError::argument(
            "policy.bindings.members",
            format!(
                "'{}'; it must be allUsers, allAuthenticatedUsers or have a prefix such as user: or serviceAccount:",
                clipped(member)
            ),
        )),
        None => Ok(()),
    }
}

/// One binding for each role that has members, with each member once, in the order of first mention.
fn without_duplicates(bindings: Vec<Binding>) -> Vec<Binding> {
    let mut merged: Vec<Binding> = Vec::new();
    for Binding { role, members } in bindings {
        for member in members {
            match merged.iter_mut().find(|binding| binding.role == role) {
                Some(binding) if binding.members.contains(&member) => {}
                Some(binding) => binding.members.push(member),
                None => merged.push(Binding { role: role.clone(), members: vec![member] }),
            }
        }
    }
    merged
}

/// Reads, sets and removes access policies.
pub(crate) struct Policies {
    broker: Arc<dyn Engine>,
    custom_roles: Mutex<CustomRoles>,
}

impl Policies {
    pub(super) fn new(broker: Arc<dyn Engine>) -> Self {
        Self { broker, custom_roles: Mutex::new(CustomRoles::Defined(Default::default())) }
    }

    pub(crate) fn set_custom_roles(&self, roles: CustomRoles) {
        *self.custom_roles.lock() = roles;
    }

    /// Rejects roles that would grant nothing. One that the stored policy binds may stay, so that the rest of the policy can still
    /// be changed after the role is removed from the policy file.
    fn check_roles(&self, bindings: &[Binding], stored: &AccessPolicy) -> Result<(), ConnectorError> {
        let custom = self.custom_roles.lock();
        let is_allowed = |role: &str| {
            let is_custom = match &*custom {
                CustomRoles::Defined(roles) => roles.contains(role),
                CustomRoles::Any => is_custom_role(role),
            };
            is_custom || PermissionSet::of_role(role).is_some() || stored.bindings.iter().any(|binding| binding.role == role)
        };
        let Some(unknown) = bindings.iter().find(|binding| !is_allowed(&binding.role)) else { return Ok(()) };
        let roles = "roles/pubsub.admin, .editor, .viewer, .publisher, .subscriber or a custom role of AUTH_POLICY_FILE; other roles are \
                     not known to this server";
        Err(ConnectorError::argument("policy.bindings.role", format!("'{}'; it must be {roles}", clipped(&unknown.role))))
    }

    /// The resource's incarnation; none when it does not exist.
    async fn incarnation(&self, resource: &Resource) -> Result<Option<u64>, ConnectorError> {
        match self.broker.get(resource.kind, &resource.name).await? {
            Some(found) => Ok(Some(record::decode::<Identity>(&found)?.incarnation)),
            None => Ok(None),
        }
    }

    /// The stored policy, with the version of its record; an empty one and 0 where none was set on this incarnation.
    async fn stored_policy(&self, resource: &Resource, incarnation: u64) -> Result<(AccessPolicy, u64, Expect), ConnectorError> {
        let Some(found) = self.broker.get(Kind::Policy, &resource.name).await? else {
            return Ok((AccessPolicy::default(), 0, Expect::Absent));
        };
        let stored: Stored = record::decode(&found)?;
        let expect = Expect::Version(found.version);
        if stored.incarnation == incarnation {
            Ok((stored.policy, found.version, expect))
        } else {
            Ok((AccessPolicy::default(), 0, expect))
        }
    }

    /// Reads a resource's policy and its etag.
    pub async fn get(&self, resource: &str) -> Result<(AccessPolicy, Bytes), ConnectorError> {
        let resource = Resource::parse(resource)?;
        let incarnation = self.incarnation(&resource).await?.ok_or_else(|| ConnectorError::NotFound(resource.id.clone()))?;
        let (policy, version, _) = self.stored_policy(&resource, incarnation).await?;
        Ok((policy, etag(version)))
    }

    /// A resource's policy, unless none has ever been set on it.
    pub(crate) async fn get_if_set(&self, resource: &str) -> Result<Option<AccessPolicy>, ConnectorError> {
        let (policy, etag) = self.get(resource).await?;
        Ok((etag != NO_POLICY).then_some(policy))
    }

    /// Replaces a resource's policy, or leaves it as it is without one; with an etag only if it is still the policy's.
    pub async fn set(
        &self,
        resource: &str,
        policy: Option<AccessPolicy>,
        expected: &[u8],
    ) -> Result<(AccessPolicy, Bytes), ConnectorError> {
        let resource = Resource::parse(resource)?;
        policy.iter().try_for_each(check)?;
        let incarnation = self.incarnation(&resource).await?.ok_or_else(|| ConnectorError::NotFound(resource.id.clone()))?;
        update_record(|| async {
            let (stored, version, expect) = self.stored_policy(&resource, incarnation).await?;
            if !expected.is_empty() && etag(version) != expected {
                return Err(ConnectorError::PolicyChanged);
            }
            let Some(mut policy) = policy.clone() else { return Ok(Some((stored, etag(version)))) };
            self.check_roles(&policy.bindings, &stored)?;
            policy.bindings = without_duplicates(policy.bindings);
            let body = Some(record::encode(&Stored { incarnation, policy: policy.clone() })?);
            let change = Change::new(Kind::Policy, resource.name.clone(), expect, body, Effect::None);
            let change = record::preserve_unknown_fields::<Stored>(self.broker.as_ref(), change).await?;
            Ok(unless_conflict(self.broker.change(change).await)?.map(|version| (policy, etag(version))))
        })
        .await
    }

    /// Stores the policy of a resource that is about to be created with this incarnation. Until then, it has no effect.
    pub(super) async fn prepare(&self, resource: &str, incarnation: u64, policy: AccessPolicy) -> Result<(), ConnectorError> {
        let resource = Resource::parse(resource)?;

        // In this order, the policy of a resource that someone else creates meanwhile is not replaced.
        let (_, _, expect) = self.stored_policy(&resource, incarnation).await?;
        if self.incarnation(&resource).await?.is_some() {
            return Err(ConnectorError::Exists(resource.id));
        }

        let body = Some(record::encode(&Stored { incarnation, policy })?);
        self.broker.change(Change::new(Kind::Policy, resource.name, expect, body, Effect::None)).await?;
        Ok(())
    }

    /// Writes a prepared policy again once its resource exists, because a sweep can take it for an orphan until then.
    pub(super) async fn confirm(&self, resource: &str, incarnation: u64, prepared: AccessPolicy) -> Result<(), ConnectorError> {
        let resource = Resource::parse(resource)?;
        update_record(|| async {
            let (stored, version, expect) = self.stored_policy(&resource, incarnation).await?;
            if (version != 0 && stored != prepared) || self.incarnation(&resource).await? != Some(incarnation) {
                return Ok(Some(()));
            }

            let body = Some(record::encode(&Stored { incarnation, policy: prepared.clone() })?);
            let change = Change::new(Kind::Policy, resource.name.clone(), expect, body, Effect::None);
            unless_conflict(self.broker.change(change).await.map(drop))
        })
        .await
    }

    /// Which of these permissions the caller has: without authentication all of them on a resource that exists, and none on
    /// one that does not.
    pub async fn test_permissions(&self, resource: &str, permissions: Vec<String>) -> Result<Vec<String>, ConnectorError> {
        match self.check_permission_test(resource, &permissions).await {
            Err(ConnectorError::NotFound(_)) => Ok(Vec::new()),
            checked => checked.map(|()| permissions),
        }
    }

    /// Fails unless these are permissions of Pub/Sub and the resource exists.
    pub(crate) async fn check_permission_test(&self, resource: &str, permissions: &[String]) -> Result<(), ConnectorError> {
        let resource = Resource::parse(resource)?;
        if let Some(unknown) = permissions.iter().find(|p| !PERMISSIONS.contains(&p.as_str())) {
            return Err(ConnectorError::argument(
                "permissions",
                format!("'{}' is not a permission of Pub/Sub", clipped(unknown)),
            ));
        }
        self.incarnation(&resource).await?.map(drop).ok_or(ConnectorError::NotFound(resource.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[test]
    fn the_length_of_a_member_is_limited() {
        let of_length = |bytes| Binding { role: "roles/pubsub.viewer".into(), members: vec![format!("{:a<bytes$}", "user:")] };
        assert_eq!(check_binding(&of_length(1024)), Ok(()));
        assert!(check_binding(&of_length(1025)).unwrap_err().to_string().contains("at most 1024 bytes"));
    }

    #[tokio::test]
    async fn duplicate_roles_and_members_are_stored_once() {
        let binding = |role: &str, members: &[&str]| Binding {
            role: format!("roles/pubsub.{role}"),
            members: members.iter().map(|name| format!("user:{name}@example.com")).collect(),
        };
        let (rig, topic) = (Rig::new().await, "projects/p1/topics/topic");
        let bindings = vec![
            binding("viewer", &["b", "a", "b"]),
            binding("admin", &["a"]),
            binding("editor", &[]),
            binding("viewer", &["a", "c"]),
        ];
        let set = rig.connector.set_policy(topic, Some(AccessPolicy { version: 1, bindings }), &[]).await.unwrap();
        assert_eq!(set.0.bindings, [binding("viewer", &["b", "a", "c"]), binding("admin", &["a"])]);
        assert_eq!(rig.connector.get_policy(topic).await.unwrap(), set);
    }
}
