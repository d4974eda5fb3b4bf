//! The IAM policy of a resource that an undo creates. A grant that was removed after the change stays removed.

use crate::{
    connector::{
        Connector, ConnectorError,
        resources::undo::{Action, UndoRecord},
    },
    model::access::AccessPolicy,
};

/// `all` are all records, newest first.
pub(super) async fn policy_for(
    connector: &Connector,
    record: &UndoRecord,
    all: &[UndoRecord],
) -> Result<Option<AccessPolicy>, ConnectorError> {
    let change = &record.change;
    let found = connector.engine().get(change.action.kind(), &change.resource_name).await?;
    let current = if found.is_some() { connector.resources.policies.get_if_set(&change.resource_name).await? } else { None };

    let policy = if found.and_then(|found| found.incarnation()) == Some(change.resource_incarnation) {
        current
    } else {
        let since = all.iter().take_while(|other| other.change.id() != change.id());
        let later: Vec<_> = since.filter(|other| other.change.resource_name == change.resource_name).collect();

        // A later resource with the same name can have had the same grants, and lost some.
        let later_policies = later.iter().filter_map(|other| other.policy.as_ref()).chain(&current);
        last_policy(record, &later).map(|policy| later_policies.fold(policy, intersection))
    };
    Ok(policy.filter(|policy| !policy.bindings.is_empty()))
}

/// The policy with which a resource was deleted. `None` if that is unknown, because the policy of a purge or a detach can be outdated.
fn last_policy(record: &UndoRecord, later: &[&UndoRecord]) -> Option<AccessPolicy> {
    let is_deletion = |other: &&UndoRecord| {
        other.change.resource_incarnation == record.change.resource_incarnation
            && match other.change.action {
                Action::DeleteSubscription | Action::DeleteTopic => true,
                // The undo of a detach stores the current policy, and then deletes the detached subscription.
                Action::Detach => other.change.is_restoring(),
                Action::Purge { .. } => false,
            }
    };
    later.iter().copied().chain([record]).find(is_deletion)?.policy.clone()
}

fn intersection(mut policy: AccessPolicy, other: &AccessPolicy) -> AccessPolicy {
    for binding in &mut policy.bindings {
        let members = other.bindings.iter().find(|other| other.role == binding.role).map_or(&[][..], |other| &other.members);
        binding.members.retain(|member| members.contains(member));
    }

    policy.bindings.retain(|binding| !binding.members.is_empty());
    policy
}
