//! Who may see, undo and discard a change. An undo grants nothing that the caller could not do today.
//!
//! A resource that exists decides by its current policy. The policy of a deleted resource went with it, so its project decides.

use http::StatusCode;

use crate::{
    admin::{Admin, access::Access, http::response::Failure},
    auth::Requirements,
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        resources::undo::{Action, UndoRecord},
    },
    model::access::Permission as P,
    recovery::{
        partial::protocol::Found,
        undo::{Plan, Step},
    },
};

/// The changes that the caller could make today, which it may see.
pub(super) async fn visible<'r>(
    connector: &Connector,
    access: &Access,
    all: &'r [UndoRecord],
) -> Result<Vec<&'r UndoRecord>, ConnectorError> {
    let mut visible = Vec::new();
    for record in all {
        let is_visible = match record.change.action {
            Action::Purge { .. } => holds(connector, access, record, P::SubscriptionsConsume).await?,
            Action::Detach => access.held(record.change.snapshot.topic.as_str()).await.contains(P::TopicsDetachSubscription),
            Action::DeleteSubscription | Action::DeleteTopic => may_delete(connector, access, record).await?,
        };
        visible.extend(is_visible.then_some(record));
    }
    Ok(visible)
}

/// The changes of the resources with these names that the caller may discard.
pub(super) async fn discardable<'r>(
    connector: &Connector,
    access: &Access,
    all: &'r [UndoRecord],
    names: &[String],
) -> Result<Vec<&'r UndoRecord>, ConnectorError> {
    let mut discardable = Vec::new();
    for record in all.iter().filter(|record| names.contains(&record.change.resource_name)) {
        discardable.extend(may_delete(connector, access, record).await?.then_some(record));
    }
    Ok(discardable)
}

async fn may_delete(connector: &Connector, access: &Access, record: &UndoRecord) -> Result<bool, ConnectorError> {
    let permission = if record.change.action == Action::DeleteTopic { P::TopicsDelete } else { P::SubscriptionsDelete };
    holds(connector, access, record, permission).await
}

/// Whether the caller has a permission on the resource of a change today. A role on a new resource with the same name says nothing
/// about the old one's messages, so it counts only if the caller had the permission on the old one too.
async fn holds(connector: &Connector, access: &Access, record: &UndoRecord, permission: P) -> Result<bool, ConnectorError> {
    let change = &record.change;
    if access.held_under(change.project(), None).contains(permission) {
        return Ok(true);
    }

    let held_before = access.held_under(change.project(), record.policy.as_ref()).contains(permission);
    let is_deletion = matches!(change.action, Action::DeleteSubscription | Action::DeleteTopic);
    if (is_deletion && !held_before) || !access.held(&change.resource_name).await.contains(permission) {
        return Ok(false);
    }

    let current = connector.engine().get(change.action.kind(), &change.resource_name).await?;
    Ok(held_before || current.and_then(|found| found.incarnation()) == Some(change.resource_incarnation))
}

/// Requires what the API would for the same effects. A subscription that only went with the chosen topic is left out instead.
pub(super) async fn authorize(admin: &Admin, access: &Access, plan: &mut Plan) -> Result<(), Failure> {
    let mut denied = Vec::new();
    for (at, step) in plan.steps.iter().enumerate() {
        let authorized = match &step.found {
            Found::Nothing => authorize_creation(admin, access, plan, step).await,
            Found::Subscription(existing) => authorize_append(access, step, existing.incarnation).await,
            Found::SchemaOrTopic => Ok(()),
        };

        let is_companion = step.subscription().is_some() && step.record.change.id() != plan.chosen_id;
        match authorized {
            Err(Failure { status: StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS, text }) if is_companion => {
                denied.push((at, text))
            }
            authorized => authorized?,
        }
    }

    for (at, reason) in denied.into_iter().rev() {
        let step = plan.steps.remove(at);
        plan.omissions.push(format!("{} is not restored. {reason}", step.target.name()));
    }
    Ok(())
}

async fn authorize_creation(admin: &Admin, access: &Access, plan: &Plan, step: &Step) -> Result<(), Failure> {
    let required = match step.subscription() {
        Some(subscription) if step.replaces => Requirements::reattach(subscription),
        _ => Requirements::recreate(&step.target),
    };

    // A topic that the plan creates decides by the policy that it will have.
    let first = &plan.steps[0];
    let held = access.held_under(first.record.change.project(), first.policy.as_ref());
    let required =
        required.without(|need| first.creates() && need.resource == first.target.name() && held.contains(need.permission));

    let requester = access.requester(admin)?;
    requester.check(&required).await?;
    if let Some(schema) = &step.schema {
        requester.check(&Requirements::create(Kind::Schema, schema.definition.name.as_str())).await?;
    }
    Ok(())
}

/// In another subscription than their own, the messages reach other readers, or pass other transforms.
async fn authorize_append(access: &Access, step: &Step, incarnation: u64) -> Result<(), Failure> {
    if incarnation == step.record.change.resource_incarnation {
        return Ok(());
    }
    access.require(P::SubscriptionsUpdate, step.target.name()).await
}
