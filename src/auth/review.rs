//! Lists everything that a principal may do, and where each grant comes from.

pub(super) mod resource;

use std::collections::{BTreeSet, HashSet};

use serde::{Deserialize, Serialize};

use super::{
    ACT_AS, Caller, Guard, ProjectPolicies, caller::EVERYONE, keys::IssuedKey, policy::canonical, roles::MONITORING_VIEWER,
};
use crate::{
    broker::{Kind, engine::pages::Pages},
    connector::ConnectorError,
    model::access::{Binding, PERMISSIONS, Permission},
};

const RESOURCE_POLICY: &str = "setIamPolicy";

#[derive(Serialize, Deserialize)]
pub(crate) struct Review {
    pub grants: BTreeSet<Grant>,
    pub keys: Vec<Key>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub resource: String,
    pub role: String,
    pub member: String,
    pub source: String,
    pub permissions: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Key {
    pub id: String,
    pub email: String,
    pub created: u64,
    pub expires: Option<u64>,
}

impl From<IssuedKey> for Key {
    fn from(key: IssuedKey) -> Self {
        Self { id: key.id, email: key.email, created: key.created, expires: key.expires }
    }
}

impl Grant {
    fn new(policies: &ProjectPolicies, source: &str, resource: &str, role: &str, member: &str) -> Self {
        let held = policies.roles.permissions(role).unwrap_or_default();
        let mut permissions = PERMISSIONS.to_vec();
        permissions.retain(|name| applies_to(name, resource) && Permission::parse(name).is_some_and(|p| held.contains(p)));
        permissions.extend((source != RESOURCE_POLICY && policies.roles.grants_act_as(role)).then_some(ACT_AS));
        permissions.extend((source != RESOURCE_POLICY && role == MONITORING_VIEWER).then_some("monitoring.timeSeries.list"));

        Self {
            resource: resource.into(),
            role: role.into(),
            member: member.into(),
            source: source.into(),
            permissions: permissions.into_iter().map(str::to_owned).collect(),
        }
    }
}

impl Guard {
    /// The grants of a caller that is all of `principals`. Reads every resource policy.
    pub(crate) async fn review(&self, principals: &[String]) -> Result<Review, ConnectorError> {
        let members = with_implied(principals);
        let grants = self.all_grants("projects/", |member| members.contains(member)).await?;
        Ok(Review { grants, keys: self.keys_of(|account| members.contains(account)) })
    }

    /// The grants of exactly the caller's members. Reads every resource policy.
    pub(crate) async fn grants_of(&self, caller: &Caller) -> Result<BTreeSet<Grant>, ConnectorError> {
        let members: HashSet<_> = caller.members().iter().map(|member| canonical(member).into_owned()).collect();
        self.all_grants("projects/", |member| members.contains(member)).await
    }

    /// `is_selected` gets members in their canonical form.
    fn keys_of(&self, is_selected: impl Fn(&str) -> bool) -> Vec<Key> {
        let keys = self.authenticator.keys().into_iter();
        keys.filter(|key| is_selected(&canonical(&format!("serviceAccount:{}", key.email)))).map(Key::from).collect()
    }

    /// The grants of the selected members in the configuration, and in the policies of the resources whose names have `prefix`.
    async fn all_grants(&self, prefix: &str, is_selected: impl Fn(&str) -> bool) -> Result<BTreeSet<Grant>, ConnectorError> {
        let policies = self.policies();
        let mut grants = BTreeSet::new();

        let mut add = |source: &str, resource: &str, Binding { role, members }: &Binding| {
            for member in members.iter().filter(|member| is_selected(&canonical(member))) {
                grants.insert(Grant::new(&policies, source, resource, role, member));
            }
        };
        configured_bindings(&policies).iter().for_each(|(source, resource, binding)| add(source, resource, binding));

        let mut records = Pages::new(self.connector.engine().as_ref(), Kind::Policy, prefix);
        while let Some(record) = records.next_record().await? {
            // The record alone could be left over from a deleted resource.
            match self.connector.resources.policies.get(&record.name).await {
                Ok((policy, _)) => policy.bindings.iter().for_each(|binding| add(RESOURCE_POLICY, &record.name, binding)),
                Err(ConnectorError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(grants)
    }
}

/// The bindings of the settings and the policy file, each after its source and its scope.
fn configured_bindings(policies: &ProjectPolicies) -> Vec<(&'static str, String, Binding)> {
    let admins = Binding { role: "roles/pubsub.admin".into(), members: policies.admins.iter().cloned().collect() };
    let of_file = policies.bindings().map(|(scope, binding)| ("AUTH_POLICY_FILE", scope.to_owned(), binding.clone()));
    std::iter::once(("AUTH_ADMINS", "projects/*".to_owned(), admins)).chain(of_file).collect()
}

/// Adds the members that every caller is, and each user's domain with its issuer's prefix. It also adds the service account with a
/// user's address, because that is who a person is with a key of their own.
fn with_implied(principals: &[String]) -> HashSet<String> {
    let domains = principals.iter().filter_map(|principal| {
        let (local, domain) = principal.strip_prefix("user:")?.rsplit_once('@')?;
        let prefix = local.rfind(':').map_or("", |end| &local[..=end]);
        Some(format!("domain:{prefix}{domain}"))
    });

    let accounts = principals.iter().filter_map(|principal| Some(format!("serviceAccount:{}", principal.strip_prefix("user:")?)));

    let all = principals.iter().cloned().chain(domains).chain(accounts).chain(EVERYONE.map(str::to_owned));
    all.map(|member| canonical(&member).into_owned()).collect()
}

/// On a single resource, only the permissions of its type have an effect, except those that are checked on the project.
fn applies_to(permission: &str, resource: &str) -> bool {
    resource.split('/').nth(2).is_none_or(|collection| {
        permission
            .strip_prefix(&format!("pubsub.{collection}."))
            .is_some_and(|verb| !["create", "list", "validate"].contains(&verb))
    })
}
