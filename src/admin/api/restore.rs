//! The steps of `landline restore --only`.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    body::{Body, HttpBody, to_bytes},
    extract::State,
};
use serde_json::{Value, json};

use super::{ApiError, Authorized};
use crate::{
    admin::{Admin, audit::finish, limits::exceeded_limits},
    audit::method,
    auth::Requirements,
    budget::Tier,
    connector::{
        ConnectorError,
        publish::Recipient,
        resources::{archived::Archived, checkpoints::Claim},
    },
    model::{EncodedMessage, access::AccessPolicy, incomplete::BY_RESTORE},
    recovery::partial::{
        node,
        protocol::{self, Found, MAX_REQUEST_BYTES, Step},
    },
};

const ACTION: &str = "restore";
/// A client that stops sending must not keep its memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// A message is in memory as it was sent, with its recipient, and as the broker writes it.
const COPIES: usize = 3;

pub(super) async fn step(State(admin): State<Arc<Admin>>, caller: Authorized, body: Body) -> Result<Json<Value>, ApiError> {
    let length = body.size_hint().upper().unwrap_or(u64::MAX).min(MAX_REQUEST_BYTES as u64) as usize;
    let permit = caller.connector.pools().requests.account(ACTION).in_tier(Tier::Long).acquire(COPIES * length).await;

    let Ok(Ok(body)) = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, length)).await else {
        return Err(ApiError::bad(format!("The request is incomplete, or larger than {MAX_REQUEST_BYTES} bytes.")));
    };
    let (step, messages) = protocol::decode(body)?;

    // A task, so that a batch gets its checkpoint and its audit record even if the client disconnects.
    let task = crate::util::task::spawn(async move {
        let _permit = permit;
        run(&admin, &caller, step, &messages).await
    });
    Ok(Json(task.await.map_err(|error| ConnectorError::Internal(error.to_string()))??))
}

async fn run(admin: &Admin, caller: &Authorized, step: Step, messages: &[EncodedMessage]) -> Result<Value, ApiError> {
    let resources = &caller.connector.resources;
    if let Step::Finish(claim) = &step {
        let restored = &claim.checkpoint.progress.restored;
        resources.undo.note_return(|change| restored.get(&change.resource_incarnation).is_some_and(|count| *count > 0)).await;
    }

    Ok(match step {
        Step::Inspect(resource) => json!(inspect(admin, caller, &resource).await?),
        Step::Checkpoint { run } => json!(resources.checkpoints.read(run).await?.map(|(checkpoint, _)| checkpoint)),
        Step::Survivors(topics) => json!(node::survivors(&caller.connector, topics.into_iter().collect()).await?),
        Step::Check(needs) => json!(exceeded_limits(admin, &caller.connector, &caller.access, needs).await?),
        Step::Claim { run, targets, planned } => json!(resources.checkpoints.claim(run, targets, planned).await?),
        Step::Create { resource, policy, former } => json!(create(admin, caller, resource, policy, former).await?),
        Step::Complete(topic) => resources.topics.complete(&topic, BY_RESTORE).await.map(|()| Value::Null)?,
        Step::Store { claim, recipients } => json!(store(caller, claim, &recipients, messages).await?),
        Step::Finish(claim) => resources.checkpoints.finish(claim).await.map(|()| Value::Null)?,
    })
}

/// A resource that would not be admitted fails the restore here, before it has changed anything.
async fn inspect(admin: &Admin, caller: &Authorized, resource: &Archived) -> Result<Found, ApiError> {
    let found = node::inspect(&caller.connector, resource).await?;
    if matches!(found, Found::Nothing) {
        caller.access.requester(admin)?.check(&Requirements::recreate(resource)).await?;
    }
    Ok(found)
}

/// Each subscription gets an audit record.
async fn store(
    caller: &Authorized,
    claim: Claim,
    recipients: &[(Recipient, u64)],
    messages: &[EncodedMessage],
) -> Result<Claim, ApiError> {
    let pending: Vec<_> = recipients.iter().map(|(to, _)| caller.audit((method::RESTORE, ACTION), to.name.as_str())).collect();
    let stored = node::store(&caller.connector, vec![(claim, recipients)], messages).await;
    let result = stored.map(|mut claims| claims.remove(0)).map_err(ApiError::from);

    for (pending, (to, _)) in pending.into_iter().zip(recipients) {
        let outcome = result.as_ref().map_err(|failure| ApiError::new(failure.status, ""));
        let _ = finish(pending, outcome, |_| format!("{} messages restored", to.indexes.len()));
    }
    result
}

async fn create(
    admin: &Admin,
    caller: &Authorized,
    resource: Archived,
    policy: Option<AccessPolicy>,
    former: Option<u64>,
) -> Result<u64, ApiError> {
    let method = match &resource {
        Archived::Schema(_) => method::CREATE_SCHEMA,
        Archived::Topic(_) => method::CREATE_TOPIC,
        Archived::Subscription(_) => method::CREATE_SUBSCRIPTION,
    };
    let _creating = caller.access.requester(admin)?.admit(&Requirements::recreate(&resource)).await?;

    let pending = caller.audit((method, ACTION), resource.name());
    let has_grants = policy.as_ref().is_some_and(|policy| !policy.bindings.is_empty());
    let outcome = if has_grants { "restored with its IAM policy" } else { "restored" };
    finish(pending, caller.connector.resources.restorer.recreate(resource, policy, former).await, |_| outcome.to_owned())
}
