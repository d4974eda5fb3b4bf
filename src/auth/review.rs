//! Lists everything that a principal may do, and where each grant comes from.

use std::collections::{BTreeSet, HashSet};

use serde::{Deserialize, Serialize};

use super::{ACT_AS, Caller, Guard, caller::EVERYONE, policy::canonical, roles::MONITORING_VIEWER};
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

impl Guard {
    /// The grants of a caller that is all of `principals`. Reads every resource policy.
    pub(crate) async fn review(&self, principals: &[String]) -> Result<Review, ConnectorError> {
        let members = with_implied(principals);
        let grants = self.grants_to(&members).await?;

        let mut keys = self.authenticator.keys();
        keys.retain(|key| members.contains(&*canonical(&format!("serviceAccount:{}", key.email))));
        let keys = keys.into_iter().map(|key| Key { id: key.id, email: key.email, created: key.created, expires: key.expires });
        Ok(Review { grants, keys: keys.collect() })
    }

    /// The grants of exactly the caller's members. Reads every resource policy.
    pub(crate) async fn grants_of(&self, caller: &Caller) -> Result<BTreeSet<Grant>, ConnectorError> {
        let members = caller.members().iter().map(|member| canonical(member).into_owned()).collect();
        self.grants_to(&members).await
    }

    async fn grants_to(&self, members: &HashSet<String>) -> Result<BTreeSet<Grant>, ConnectorError> {
        let policies = self.policies();
        let mut grants = BTreeSet::new();

        let mut add = |source: &'static str, resource: &str, Binding { role, members: bound }: &Binding| {
            for member in bound.iter().filter(|member| members.contains(&*canonical(member))) {
                let held = policies.roles.permissions(role).unwrap_or_default();
                let mut permissions = PERMISSIONS.to_vec();
                permissions
                    .retain(|name| applies_to(name, resource) && Permission::parse(name).is_some_and(|p| held.contains(p)));
                permissions.extend((source != RESOURCE_POLICY && policies.roles.grants_act_as(role)).then_some(ACT_AS));
                permissions
                    .extend((source != RESOURCE_POLICY && role == MONITORING_VIEWER).then_some("monitoring.timeSeries.list"));

                grants.insert(Grant {
                    resource: resource.into(),
                    role: role.clone(),
                    member: member.clone(),
                    source: source.into(),
                    permissions: permissions.into_iter().map(str::to_owned).collect(),
                });
            }
        };

        let admins = Binding { role: "roles/pubsub.admin".into(), members: policies.admins.iter().cloned().collect() };
        add("AUTH_ADMINS", "projects/*", &admins);
        policies.bindings.iter().for_each(|(resource, binding)| add("AUTH_POLICY_FILE", resource, binding));

        let mut records = Pages::new(self.connector.engine().as_ref(), Kind::Policy, "projects/");
        while let Some(record) = records.next_record().await? {
            // The record alone could be left over from a deleted resource.
            match self.connector.resources.get_policy(&record.name).await {
                Ok((policy, _)) => policy.bindings.iter().for_each(|binding| add(RESOURCE_POLICY, &record.name, binding)),
                Err(ConnectorError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(grants)
    }
}

/// Adds the members that every caller is, and each user's domain with its issuer's prefix.
fn with_implied(principals: &[String]) -> HashSet<String> {
    let domains = principals.iter().filter_map(|principal| {
        let (local, domain) = principal.strip_prefix("user:")?.rsplit_once('@')?;
        let prefix = local.rfind(':').map_or("", |end| &local[..=end]);
        Some(format!("domain:{prefix}{domain}"))
    });

    let all = principals.iter().cloned().chain(domains).chain(EVERYONE.map(str::to_owned));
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
