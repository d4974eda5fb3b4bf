//! The one place where calls are let in: what each request needs is said here, for gRPC and REST alike. A change that
//! needs more than one permission is described in `auth/requirements.rs` instead, which the admin port shares.

mod leases;

use std::{
    future::Future,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use prost::Message;
use tonic::{Request, Status};

use crate::{
    api::{
        proto::{iam as iampb, landline as llpb, pubsub as pb},
        status::{access_status, quota_exceeded, status_of},
    },
    audit::{method, serving},
    auth::{AccessError, Caller, CallerRef, Cost, Creating, Guard, Mode, QuotaError, Requester, parent as project},
    model::{
        TopicName,
        access::{Permission as P, PermissionSet},
        quota::Quota,
    },
};

/// How often a stream's caller is looked at again: it may have lost the permission, or its key.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Lets requests in; cheap to clone.
#[derive(Clone)]
pub struct Gate {
    guard: Arc<Guard>,
    /// The task of this node that makes the requests, if they do not come from clients.
    pub(super) task: Option<&'static str>,
}

/// What a request needs.
pub trait Guarded {
    /// Calls `ask` with every permission and the full name of the resource it is needed on; first the one that the request
    /// is about, whose project is charged.
    fn needs(&self, ask: &mut dyn FnMut(P, &str));

    /// What it asks for beside the call itself.
    fn cost(&self) -> Cost<'_> {
        Cost::Call
    }

    /// The full name of its RPC, for the audit record of a denial.
    fn rpc(&self) -> Option<&'static str> {
        None
    }
}

impl Gate {
    pub fn new(guard: Arc<Guard>) -> Self {
        Self { guard, task: None }
    }

    /// A gate for the requests of one of this node's own tasks.
    pub(crate) fn for_task(guard: Arc<Guard>, task: &'static str) -> Self {
        Self { guard, task: Some(task) }
    }

    pub(crate) fn guard(&self) -> &Arc<Guard> {
        &self.guard
    }

    pub(super) fn requester<'a>(&'a self, caller: &'a Caller) -> Requester<'a> {
        Requester::Caller(&self.guard, caller)
    }

    fn is_open(&self) -> bool {
        self.guard.mode() == Mode::Off && !self.guard.quotas().is_on()
    }

    /// Lets a request in. Hold the second part of the answer until the request has been carried out.
    pub async fn admit<T: Guarded>(&self, request: Request<T>) -> Result<(Request<T>, Creating), Status> {
        if self.is_open() {
            return Ok((request, None));
        }
        let caller = caller(&request);
        self.authorize(&caller, request.get_ref()).await?;
        let creating = self.charge(&caller, request.get_ref()).await?;
        Ok((request, creating))
    }

    async fn authorize(&self, caller: &Caller, request: &impl Guarded) -> Result<(), Status> {
        serving(request.rpc(), self.check(caller, |ask| request.needs(ask))).await
    }

    async fn charge<T: Guarded>(&self, caller: &Caller, request: &T) -> Result<Creating, Status> {
        if !self.guard.quotas().is_on() {
            return Ok(None);
        }
        let mut charged = None;
        request.needs(&mut |_, resource| {
            charged.get_or_insert_with(|| resource.to_owned());
        });
        let Some(resource) = charged else { return Ok(None) };
        let project = resource.split('/').nth(1).unwrap_or_default();

        let cost = request.cost();
        let is_publish = matches!(cost, Cost::Publish(_));
        let outcome = self.guard.quotas().admit(project, cost).await;

        let rejection = match outcome {
            Err(QuotaError::Failed(error)) => return Err(status_of(error)),
            Err(QuotaError::Exceeded(exceeded)) if is_publish && exceeded.quota.is_storage() => {
                let text = Box::pin(self.guard.explain_full(caller, exceeded.message(), exceeded.quota, &resource)).await;
                quota_exceeded(text, exceeded.quota.setting(), exceeded.value, project)
            }
            Err(QuotaError::Exceeded(exceeded)) => access_status(AccessError::Exceeded(exceeded)),
            Ok(creating) if !is_publish => return Ok(creating),
            Ok(creating) => match self.guard.quotas().check_storage(&resource, None) {
                Ok(()) => return Ok(creating),
                Err(full) => {
                    let mut text = self.guard.quotas().describe_full(&full, project);
                    if full.project == project {
                        text = Box::pin(self.guard.explain_full(caller, text, Quota::StoredBytes, &resource)).await;
                    }
                    quota_exceeded(text, Quota::StoredBytes.setting(), full.limit, &full.project)
                }
            },
        };

        if is_publish {
            self.count_rejected_publish(&resource);
        }
        Err(rejection)
    }

    /// Only a known topic gets a counter, and a rejected request must not cause a read from the broker.
    fn count_rejected_publish(&self, topic: &str) {
        let Ok(name) = TopicName::parse(topic) else { return };
        let connector = &self.guard.connector;
        let meters = &connector.meters().topics;
        let channel: Arc<str> = name.short().into();

        if meters.existing(&channel).is_some() || connector.monitor.inventory.resources().topics.contains_key(topic) {
            meters.get(&channel).invalid_requests.fetch_add(1, Relaxed);
        }
    }

    /// Checks permissions on their own.
    pub async fn check(&self, caller: &Caller, needs: impl FnOnce(&mut dyn FnMut(P, &str))) -> Result<(), Status> {
        if self.guard.mode() == Mode::Off {
            return Ok(());
        }
        let missing = self.guard.unmet_needs(caller, needs).map_err(access_status)?;
        self.guard.authorize(caller, missing).await.map_err(access_status)
    }

    /// Resolves when a stream's caller may no longer do what the stream does; with nobody to check it never does. Until it is
    /// dropped, the caller's key counts as in use.
    pub fn until_refused<T: Guarded + Send + 'static>(
        &self,
        caller: Arc<Caller>,
        first: T,
    ) -> Option<impl Future<Output = Status> + Send + 'static> {
        if self.guard.mode() == Mode::Off {
            return None;
        }
        let gate = self.clone();
        let key = self.guard.use_key(&caller);
        Some(async move {
            let _key = key;
            if gate.guard.mode() == Mode::Audit {
                std::future::pending::<()>().await;
            }

            loop {
                tokio::time::sleep(STREAM_CHECK_INTERVAL).await;
                if let Err(refusal) = gate.guard.check_key(&caller) {
                    return access_status(refusal);
                }
                // A broker that does not answer ends streams in its own way.
                match gate.guard.unmet_needs(&caller, |ask| first.needs(ask)) {
                    Err(refusal) => return access_status(refusal),
                    Ok(missing) => match serving(first.rpc(), gate.guard.authorize(&caller, missing)).await {
                        Ok(()) | Err(AccessError::Failed(_)) => {}
                        Err(refusal) => return access_status(refusal),
                    },
                }

                // A stream can stay open for days.
                if first.rpc() == Some(method::STREAMING_PULL) {
                    first.needs(&mut |_, subscription| gate.guard.record_read(&caller, method::STREAMING_PULL, subscription));
                }
            }
        })
    }

    /// Leaves out the names of other projects' resources that the caller may not see.
    pub async fn visible<T>(&self, request: &Request<T>, own: &str, permission: P, names: Vec<String>) -> Vec<String> {
        if self.guard.mode() != Mode::Enforce {
            return names;
        }
        let caller = caller(request);
        let project = |name: &str| name.split('/').nth(1).map(str::to_owned);
        let own = project(own);
        let mut visible = Vec::with_capacity(names.len());
        for name in names {
            let shown =
                project(&name) == own || self.guard.permissions(&caller, &name).await.is_ok_and(|held| held.contains(permission));
            if shown {
                visible.push(name);
            }
        }
        visible
    }

    /// Which of these permissions the caller has; all of them where nobody is asked who they are.
    pub async fn held<T>(&self, request: &Request<T>, resource: &str, asked: Vec<String>) -> Result<Vec<String>, Status> {
        if self.guard.mode() == Mode::Off {
            return Ok(asked);
        }
        let held = self.guard.permissions(&caller(request), resource).await.map_err(status_of)?;
        Ok(asked.into_iter().filter(|name| P::parse(name).is_some_and(|permission| held.contains(permission))).collect())
    }

    /// Whether the caller has no permission on the resource's project, and so must not learn which resources exist.
    pub(super) async fn is_outsider<T>(&self, request: &Request<T>, resource: &str) -> Result<bool, Status> {
        if self.guard.mode() == Mode::Off {
            return Ok(false);
        }

        let held = self.guard.permissions(&caller(request), project(resource)).await.map_err(status_of)?;
        Ok(held == PermissionSet::default())
    }

    /// A resource's policy has been changed.
    pub fn policy_changed(&self, resource: &str) {
        self.guard.forget(resource);
    }
}

/// Who sent a request: what the transport found out, and otherwise nobody.
pub fn caller<T>(request: &Request<T>) -> Arc<Caller> {
    let found = request.extensions().get::<CallerRef>();
    found.map_or_else(|| Arc::new(Caller::anonymous()), |found| found.0.clone())
}

/// The schema without its revision.
fn schema(name: &str) -> &str {
    name.split('@').next().unwrap_or(name)
}

/// The permission on a resource of any kind.
fn of_kind(resource: &str, permissions: [P; 4]) -> P {
    let [topic, subscription, snapshot, schema] = permissions;
    match resource.split('/').nth(2) {
        Some("subscriptions") => subscription,
        Some("snapshots") => snapshot,
        Some("schemas") => schema,
        _ => topic,
    }
}

macro_rules! rpc {
    ($method:ident) => {
        fn rpc(&self) -> Option<&'static str> {
            Some(method::$method)
        }
    };
}

/// Requests that need one permission on the resource that a field names.
macro_rules! guarded {
    ($($message:ty: $method:ident needs $permission:ident on $field:ident;)*) => {
        $(impl Guarded for $message {
            rpc!($method);

            fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
                ask(P::$permission, &self.$field);
            }
        })*
    };
}

guarded! {
    pb::GetTopicRequest: GET_TOPIC needs TopicsGet on topic;
    pb::ListTopicsRequest: LIST_TOPICS needs TopicsList on project;
    pb::ListTopicSubscriptionsRequest: LIST_TOPIC_SUBSCRIPTIONS needs TopicsGet on topic;
    pb::ListTopicSnapshotsRequest: LIST_TOPIC_SNAPSHOTS needs TopicsGet on topic;
    pb::DeleteTopicRequest: DELETE_TOPIC needs TopicsDelete on topic;
    pb::GetSubscriptionRequest: GET_SUBSCRIPTION needs SubscriptionsGet on subscription;
    pb::ListSubscriptionsRequest: LIST_SUBSCRIPTIONS needs SubscriptionsList on project;
    pb::DeleteSubscriptionRequest: DELETE_SUBSCRIPTION needs SubscriptionsDelete on subscription;
    pb::PullRequest: PULL needs SubscriptionsConsume on subscription;
    pb::StreamingPullRequest: STREAMING_PULL needs SubscriptionsConsume on subscription;
    pb::AcknowledgeRequest: ACKNOWLEDGE needs SubscriptionsConsume on subscription;
    pb::ModifyAckDeadlineRequest: MODIFY_ACK_DEADLINE needs SubscriptionsConsume on subscription;
    pb::GetSnapshotRequest: GET_SNAPSHOT needs SnapshotsGet on snapshot;
    pb::ListSnapshotsRequest: LIST_SNAPSHOTS needs SnapshotsList on project;
    pb::DeleteSnapshotRequest: DELETE_SNAPSHOT needs SnapshotsDelete on snapshot;
    pb::ListSchemasRequest: LIST_SCHEMAS needs SchemasList on parent;
    pb::ListSchemaRevisionsRequest: LIST_SCHEMA_REVISIONS needs SchemasListRevisions on name;
    pb::CommitSchemaRequest: COMMIT_SCHEMA needs SchemasCommit on name;
    pb::RollbackSchemaRequest: ROLLBACK_SCHEMA needs SchemasRollback on name;
    pb::DeleteSchemaRequest: DELETE_SCHEMA needs SchemasDelete on name;
    pb::ValidateSchemaRequest: VALIDATE_SCHEMA needs SchemasValidate on parent;
    llpb::ValidateMessageTransformRequest: VALIDATE_MESSAGE_TRANSFORM needs MessageTransformsValidate on project;
}

impl Guarded for pb::PublishRequest {
    rpc!(PUBLISH);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        ask(P::TopicsPublish, &self.topic);
    }

    fn cost(&self) -> Cost<'_> {
        Cost::Publish(self.encoded_len())
    }
}

impl Guarded for pb::UpdateSnapshotRequest {
    rpc!(UPDATE_SNAPSHOT);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        ask(P::SnapshotsUpdate, self.snapshot.as_ref().map_or("", |snapshot| &snapshot.name));
    }
}

impl Guarded for pb::GetSchemaRequest {
    rpc!(GET_SCHEMA);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        ask(P::SchemasGet, schema(&self.name));
    }
}

impl Guarded for pb::DeleteSchemaRevisionRequest {
    rpc!(DELETE_SCHEMA_REVISION);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        ask(P::SchemasDelete, schema(&self.name));
    }
}

impl Guarded for pb::ValidateMessageRequest {
    rpc!(VALIDATE_MESSAGE);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        ask(P::SchemasValidate, &self.parent);
        if let Some(pb::validate_message_request::SchemaSpec::Name(name)) = &self.schema_spec {
            ask(P::SchemasGet, schema(name));
        }
    }
}

impl Guarded for llpb::TestMessageTransformsRequest {
    rpc!(TEST_MESSAGE_TRANSFORMS);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        use llpb::test_message_transforms_request::Transforms;
        ask(P::MessageTransformsValidate, &self.project);
        match &self.transforms {
            Some(Transforms::Topic(topic)) => ask(P::TopicsGet, topic),
            Some(Transforms::Subscription(subscription)) => ask(P::SubscriptionsGet, subscription),
            Some(Transforms::MessageTransforms(_)) | None => {}
        }
    }
}

impl Guarded for iampb::GetIamPolicyRequest {
    rpc!(GET_IAM_POLICY);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        let kinds = [P::TopicsGetIamPolicy, P::SubscriptionsGetIamPolicy, P::SnapshotsGetIamPolicy, P::SchemasGetIamPolicy];
        ask(of_kind(&self.resource, kinds), &self.resource);
    }
}

impl Guarded for iampb::SetIamPolicyRequest {
    rpc!(SET_IAM_POLICY);

    fn needs(&self, ask: &mut dyn FnMut(P, &str)) {
        let kinds = [P::TopicsSetIamPolicy, P::SubscriptionsSetIamPolicy, P::SnapshotsSetIamPolicy, P::SchemasSetIamPolicy];
        ask(of_kind(&self.resource, kinds), &self.resource);
    }
}

/// The topic a subscription is taken from: the permission is on the topic, which the request does not name.
pub struct Detach<'r> {
    pub subscription: &'r str,
    /// The topic, or the subscription's project where there is none.
    pub topic: Option<String>,
}

impl Gate {
    /// The topic that a snapshot blocks with its project's quota, if the caller may detach subscriptions from it. Such a caller may
    /// delete the snapshot too, or else another team could stop the topic until the snapshot expires.
    pub(super) async fn topic_to_unblock(&self, request: &Request<pb::DeleteSnapshotRequest>) -> Option<Arc<str>> {
        let topic = self.guard.connector.observer.storage.topic_blocked_by(&request.get_ref().snapshot)?;
        let held = self.guard.permissions(&caller(request), &topic).await.ok()?;
        held.contains(P::TopicsDetachSubscription).then_some(topic)
    }

    /// Lets a DetachSubscription in. The refusal names the subscription: the topic's name is for those who may see it.
    pub async fn admit_detach<T>(&self, request: &Request<T>, detach: Detach<'_>) -> Result<(), Status> {
        if self.is_open() {
            return Ok(());
        }
        let on = detach.topic.as_deref().unwrap_or_else(|| project(detach.subscription));
        let checked = match self.guard.mode() {
            Mode::Off => Ok(()),
            _ => match self.guard.unmet_needs(&caller(request), |ask| ask(P::TopicsDetachSubscription, on)) {
                Ok(missing) => serving(Some(method::DETACH_SUBSCRIPTION), self.guard.authorize(&caller(request), missing)).await,
                Err(refusal) => Err(refusal),
            },
        };
        checked.map_err(|refusal| match refusal {
            AccessError::Denied(permission, _) => access_status(AccessError::Denied(permission, detach.subscription.to_owned())),
            other => access_status(other),
        })
    }
}
