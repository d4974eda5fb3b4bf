//! Whether a restore or an undo fits into the broker and the quotas.

use super::{Admin, access::Access};
use crate::{
    broker::Kind,
    connector::{Connector, ConnectorError},
    model::quota::Quota,
    recovery::partial::{AddedBytes, node, protocol::Needs},
};

/// Returns a text for each limit that the additions would exceed.
pub(super) async fn exceeded_limits(
    admin: &Admin,
    connector: &Connector,
    access: &Access,
    needs: Needs,
) -> Result<Vec<String>, ConnectorError> {
    let mut exceeded = Vec::from_iter(node::lack_of_space(connector, needs.loads).await?);
    for (project, added) in &needs.bytes {
        exceeded.extend(exceeded_byte_quotas(admin, connector, project, *added).await?);
    }
    let Access::Principal(guard, _) = access else { return Ok(exceeded) };

    let counts = [(Kind::Topic, Quota::Topics, needs.topics), (Kind::Subscription, Quota::Subscriptions, needs.subscriptions)];
    for (kind, quota, by_project) in counts {
        for (project, new) in by_project {
            if guard.quotas().would_exceed(&project, kind, quota, new).await? {
                let limit = guard.quotas().limits(&project).of(quota);
                exceeded.push(format!(
                    "{new} more {} would exceed the quota of project {project}, which is {limit}. Raise it, or use the admin password.",
                    quota.name()
                ));
            }
        }
    }
    Ok(exceeded)
}

/// These apply to the admin password too, because a project beyond them rejects everyone's publishes.
async fn exceeded_byte_quotas(
    admin: &Admin,
    connector: &Connector,
    project: &str,
    added: AddedBytes,
) -> Result<Vec<String>, ConnectorError> {
    let Some(limits) = admin.guard().map(|guard| guard.quotas().limits(project)) else { return Ok(Vec::new()) };

    let mut additions = vec![(Quota::StoredBytes, added.stored), (Quota::BacklogBytes, added.backlog)];
    additions.retain(|(quota, added)| limits.of(*quota) > 0 && *added > 0);
    if additions.is_empty() {
        return Ok(Vec::new());
    }

    let backlog_bytes = connector.monitor.read_backlog_bytes(project).await?;
    let mut exceeded = Vec::new();
    for (quota, added) in additions {
        let limit = limits.of(quota);
        let used = match quota {
            Quota::StoredBytes => connector.monitor.read_stored_bytes(project).await?,
            _ => backlog_bytes,
        };
        if used.saturating_add(added) >= limit {
            exceeded.push(format!(
                "The messages add about {added} bytes to the {used} that project {project} uses of its {} quota, which is {limit}, so \
                 publishes would be rejected. Raise the quota, or free space.",
                quota.name()
            ));
        }
    }
    Ok(exceeded)
}
