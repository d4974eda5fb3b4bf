//! The audit records of the RPCs that change something, for gRPC and REST alike.

use std::net::SocketAddr;

use prost_types::FieldMask;
use tonic::{Code, Request, Response, Status};

use super::gate::{Gate, Guarded, caller};
use crate::{
    api::{
        proto::{iam, pubsub as pb},
        status::admission_status,
    },
    audit::{Actor, Record, acting, method, serving},
    auth::{Caller, Requirements},
    model::labels::PAUSED_LABEL,
};

/// A request that changes a resource.
pub(super) trait Change {
    fn record(&self, actor: Actor) -> Record;
}

/// The response to such a request.
pub(super) trait Changed {
    /// The name of a resource that can be created without one.
    fn name(&self) -> Option<&str> {
        None
    }

    /// Whether a subscription is paused after the change.
    fn is_paused(&self) -> Option<bool> {
        None
    }
}

impl Gate {
    /// Admits a request, runs `work` and records the outcome.
    pub(super) async fn change<T: Guarded + Change, R: Changed, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        request: Request<T>,
        work: impl FnOnce(Request<T>) -> F,
    ) -> Result<Response<R>, Status> {
        let (request, _creating) = self.admit(request).await?;
        self.audited(self.record_of(&request), work(request)).await
    }

    /// The same for a change that has requirements. `record` is that of its request.
    pub(super) async fn change_requiring<R: Changed>(
        &self,
        required: Requirements,
        caller: &Caller,
        record: Record,
        work: impl Future<Output = Result<Response<R>, Status>>,
    ) -> Result<Response<R>, Status> {
        let _creating = serving(Some(record.method), self.requester(caller).admit(&required)).await.map_err(admission_status)?;
        self.audited(record, work).await
    }

    pub(super) fn record_of<T: Change>(&self, request: &Request<T>) -> Record {
        let extensions = request.extensions();
        let address = extensions.get::<SocketAddr>().map(SocketAddr::ip).or_else(|| extensions.get().copied());
        let client = || Actor { address: address.map(|address| address.to_canonical()), ..caller(request).actor() };
        request.get_ref().record(self.task.map_or_else(client, Actor::system))
    }

    /// Runs the work of an admitted request and records the outcome.
    pub(super) async fn audited<R: Changed>(
        &self,
        record: Record,
        work: impl Future<Output = Result<Response<R>, Status>>,
    ) -> Result<Response<R>, Status> {
        let connector = &self.guard().connector;
        let resources = &connector.resources;
        let was_paused = resources.auditor.is_paused_before(&record).await;
        let mut pending = connector.audit_log().begin(resources.auditor.with_backlog(record).await);
        let result = serving(Some(pending.record.method), acting(&pending.record, work)).await;

        if let Some(name) = result.as_ref().ok().and_then(|response| response.get_ref().name()) {
            pending.record.set_resource(name);
        }
        match was_paused.zip(result.as_ref().ok().and_then(|response| response.get_ref().is_paused())) {
            Some((false, true)) => pending.record.action = Some("pause"),
            Some((true, false)) => pending.record.action = Some("resume"),
            _ => {}
        }
        pending.finish(result.as_ref().map_or_else(Status::code, |_| Code::Ok), "");
        result
    }
}

macro_rules! changes {
    ($($message:ty: $method:ident of $field:ident $(sets $changed:literal)?;)*) => {
        $(impl Change for $message {
            fn record(&self, actor: Actor) -> Record {
                Record::new(actor, method::$method, &self.$field)$(.with_fields(&[$changed.into()]))?
            }
        })*
    };
}

changes! {
    pb::Topic: CREATE_TOPIC of name;
    pb::DeleteTopicRequest: DELETE_TOPIC of topic;
    pb::DetachSubscriptionRequest: DETACH_SUBSCRIPTION of subscription;
    pb::DeleteSubscriptionRequest: DELETE_SUBSCRIPTION of subscription;
    pb::ModifyPushConfigRequest: MODIFY_PUSH_CONFIG of subscription sets "push_config";
    pb::CreateSnapshotRequest: CREATE_SNAPSHOT of name;
    pb::DeleteSnapshotRequest: DELETE_SNAPSHOT of snapshot;
    pb::CommitSchemaRequest: COMMIT_SCHEMA of name;
    pb::RollbackSchemaRequest: ROLLBACK_SCHEMA of name;
    pb::DeleteSchemaRevisionRequest: DELETE_SCHEMA_REVISION of name;
    pb::DeleteSchemaRequest: DELETE_SCHEMA of name;
    iam::SetIamPolicyRequest: SET_IAM_POLICY of resource sets "bindings";
}

macro_rules! updates {
    ($($message:ty: $method:ident of $field:ident;)*) => {
        $(impl Change for $message {
            fn record(&self, actor: Actor) -> Record {
                let name = self.$field.as_ref().map_or("", |resource| &resource.name);
                Record::new(actor, method::$method, name).with_fields(paths(self.update_mask.as_ref()))
            }
        })*
    };
}

updates! {
    pb::UpdateTopicRequest: UPDATE_TOPIC of topic;
    pb::UpdateSubscriptionRequest: UPDATE_SUBSCRIPTION of subscription;
    pb::UpdateSnapshotRequest: UPDATE_SNAPSHOT of snapshot;
}

fn paths(mask: Option<&FieldMask>) -> &[String] {
    mask.map_or(&[], |mask| &mask.paths)
}

impl Change for pb::Subscription {
    fn record(&self, actor: Actor) -> Record {
        Record::new(actor, method::CREATE_SUBSCRIPTION, &self.name).with_topic(&self.topic)
    }
}

impl Change for pb::CreateSchemaRequest {
    fn record(&self, actor: Actor) -> Record {
        Record::new(actor, method::CREATE_SCHEMA, &format!("{}/schemas/{}", self.parent, self.schema_id))
    }
}

impl Change for pb::SeekRequest {
    /// Only its target distinguishes a purge from a replay.
    fn record(&self, actor: Actor) -> Record {
        let target = self.target.as_ref().map(|target| match target {
            pb::seek_request::Target::Time(time) => {
                chrono::DateTime::from_timestamp(time.seconds, 0).map_or("time".into(), |time| format!("time={time:?}"))
            }
            pb::seek_request::Target::Snapshot(name) => format!("snapshot={name}"),
        });
        Record::new(actor, method::SEEK, &self.subscription).with_fields(target.as_slice())
    }
}

impl Changed for () {}
impl Changed for iam::Policy {}
impl Changed for pb::DetachSubscriptionResponse {}
impl Changed for pb::Schema {}
impl Changed for pb::SeekResponse {}
impl Changed for pb::Topic {}

impl Changed for pb::Snapshot {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl Changed for pb::Subscription {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn is_paused(&self) -> Option<bool> {
        Some(self.labels.get(PAUSED_LABEL).is_some_and(|value| value == "true"))
    }
}
