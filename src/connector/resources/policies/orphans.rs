//! Removes the policies of resources that no longer exist.

use super::{Policies, Resource, Stored};
use crate::{
    broker::{Change, Effect, EngineError, Expect, Kind, Record, engine::pages::Pages},
    connector::{ConnectorError, record},
};

impl Policies {
    /// Follows the deletion of a resource. After a failure, [`Self::remove_orphans`] finds the policy.
    pub(in crate::connector) async fn remove_of(&self, name: &str) {
        let remove = async {
            match self.broker.get(Kind::Policy, name).await? {
                Some(found) => self.remove_if_orphaned(found).await,
                None => Ok(()),
            }
        };
        if let Err(error) = remove.await {
            tracing::debug!(%error, resource = name, "cannot remove the policy of a deleted resource");
        }
    }

    /// Removes what earlier releases and interrupted deletions have left. One unreadable record does not stop it.
    pub(in crate::connector) async fn remove_orphans(&self) -> Result<(), ConnectorError> {
        let mut outcome = Ok(());
        let mut records = Pages::new(self.broker.as_ref(), Kind::Policy, "projects/");
        while let Some(found) = records.next_record().await? {
            outcome = outcome.and(self.remove_if_orphaned(found).await);
        }
        outcome
    }

    /// The policy was read before its resource, so its version protects one that is set on a new resource of the same name.
    async fn remove_if_orphaned(&self, found: Record) -> Result<(), ConnectorError> {
        let stored: Stored = record::decode(&found)?;
        if self.incarnation(&Resource::parse(&found.name)?).await? == Some(stored.incarnation) {
            return Ok(());
        }

        let expect = Expect::Version(found.version);
        match self.broker.change(Change::new(Kind::Policy, found.name, expect, None, Effect::None)).await {
            Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        connector::{resources::Resources, rig::Rig},
        model::access::{AccessPolicy, Binding},
    };

    fn policy() -> AccessPolicy {
        let binding = Binding { role: "roles/pubsub.viewer".into(), members: vec!["user:ann@example.com".into()] };
        AccessPolicy { version: 1, bindings: vec![binding] }
    }

    async fn names(resources: &Resources) -> Vec<String> {
        resources.broker.list(Kind::Policy, "", "", 10).await.unwrap().into_iter().map(|record| record.name).collect()
    }

    #[tokio::test]
    async fn a_policy_goes_with_its_resource_or_in_the_next_sweep() {
        let rig = Rig::new().await;
        let resources = &rig.connector.resources;
        let mut subscriptions = Vec::new();
        for id in ["deleted", "kept", "left", "replaced"] {
            let name = rig.subscription(id, |_| {}).await;
            resources.policies.set(name.as_str(), Some(policy()), &[]).await.unwrap();
            subscriptions.push(name);
        }
        let [deleted, kept, left, replaced] = &subscriptions[..] else { unreachable!() };

        resources.subscriptions.delete(deleted).await.unwrap();
        assert_eq!(names(resources).await, [kept.as_str(), left.as_str(), replaced.as_str()]);

        // As an earlier release deletes.
        for name in [left, replaced] {
            let expect = Expect::Version(resources.records.read_subscription(name).await.unwrap().1);
            let change = Change::new(Kind::Subscription, name.to_string(), expect, None, Effect::None);
            resources.broker.change(change).await.unwrap();
        }
        rig.subscription("replaced", |_| {}).await;
        assert_eq!(names(resources).await.len(), 3);

        resources.policies.remove_orphans().await.unwrap();
        assert_eq!(names(resources).await, [kept.as_str()]);
    }

    #[tokio::test]
    async fn a_sweep_during_a_restore_does_not_lose_the_policy() {
        let rig = Rig::new().await;
        let resources = &rig.connector.resources;
        let name = "projects/p1/subscriptions/restored";

        resources.policies.prepare(name, 7, policy()).await.unwrap();
        resources.policies.remove_orphans().await.unwrap();
        rig.subscription("restored", |subscription| subscription.incarnation = 7).await;
        resources.policies.confirm(name, 7, policy()).await.unwrap();

        assert_eq!(resources.policies.get(name).await.unwrap().0, policy());
    }
}
