//! `google.iam.v1.IAMPolicy` for topics, subscriptions, snapshots and schemas.

use std::sync::Arc;

use tonic::{Request, Response, Status, async_trait};

use super::gate::Gate;
use crate::{
    api::{
        proto::iam::{
            Binding, GetIamPolicyRequest, Policy, SetIamPolicyRequest, TestIamPermissionsRequest, TestIamPermissionsResponse,
            iam_policy_server::IamPolicy,
        },
        status::status_of,
    },
    audit::Record,
    connector::{Connector, ConnectorError},
    model::{
        access::{self, AccessPolicy},
        text::clipped,
    },
};

/// Parts of a policy that an update mask may name. The others follow from the bindings, or are checked whenever they are sent.
const MASK: &[&str] = &["bindings", "etag", "version"];

/// The service.
pub struct IamPolicyService {
    connector: Arc<Connector>,
    gate: Gate,
}

impl IamPolicyService {
    pub fn new(connector: Arc<Connector>, gate: Gate) -> Self {
        Self { connector, gate }
    }

    /// Adds the grants that the request would change. If the stored policy is unreadable, all of its grants count as added.
    async fn with_grants(&self, record: Record, request: &SetIamPolicyRequest) -> Record {
        let Some(Ok((after, _))) = request.policy.clone().filter(|_| sets_bindings(request)).map(from_proto) else {
            return record;
        };
        let before =
            self.connector.resources.policies.get(&request.resource).await.map(|(policy, _)| policy.bindings).unwrap_or_default();

        let resource = request.resource.as_str();
        record.with_grants(
            before.iter().map(|binding| (resource, binding)),
            after.bindings.iter().map(|binding| (resource, binding)),
        )
    }
}

fn sets_bindings(request: &SetIamPolicyRequest) -> bool {
    request.update_mask.as_ref().is_none_or(|mask| mask.paths.is_empty() || mask.paths.iter().any(|path| path == "bindings"))
}

fn to_proto((policy, etag): (AccessPolicy, bytes::Bytes)) -> Policy {
    let binding = |b: access::Binding| Binding { role: b.role, members: b.members, condition: None };
    Policy {
        // A policy without conditions is of version 1; an empty one has none.
        version: if policy.bindings.is_empty() { policy.version } else { policy.version.max(1) },
        bindings: policy.bindings.into_iter().map(binding).collect(),
        audit_configs: Vec::new(),
        etag,
    }
}

/// What the server would not act on is refused, not stored.
fn from_proto(policy: Policy) -> Result<(AccessPolicy, bytes::Bytes), ConnectorError> {
    if !policy.audit_configs.is_empty() {
        return Err(ConnectorError::Unsupported("policy.audit_configs"));
    }
    if policy.bindings.iter().any(|b| b.condition.is_some()) {
        return Err(ConnectorError::Unsupported("policy.bindings.condition"));
    }
    let binding = |b: Binding| access::Binding { role: b.role, members: b.members };
    let bindings = policy.bindings.into_iter().map(binding).collect();
    Ok((AccessPolicy { version: policy.version, bindings }, policy.etag))
}

#[async_trait]
impl IamPolicy for IamPolicyService {
    async fn set_iam_policy(&self, request: Request<SetIamPolicyRequest>) -> Result<Response<Policy>, Status> {
        let request = self.gate.admit(request).await?.0;
        let record = self.with_grants(self.gate.record_of(&request), request.get_ref()).await;

        let work = async move {
            let request = request.into_inner();
            if let Some(path) = request.update_mask.iter().flat_map(|m| &m.paths).find(|p| !MASK.contains(&p.as_str())) {
                let why = format!("'{}' is not one of bindings, etag and version", clipped(path));
                return Err(status_of(ConnectorError::argument("update_mask", why)));
            }
            let sets_bindings = sets_bindings(&request);
            let policy = request.policy.ok_or_else(|| ConnectorError::argument("policy", "it must be set"));
            let (policy, etag) = policy.and_then(from_proto).map_err(status_of)?;
            let policy = sets_bindings.then_some(policy);
            let stored = self.connector.resources.policies.set(&request.resource, policy, &etag).await.map_err(status_of)?;
            self.gate.policy_changed(&request.resource);
            Ok(Response::new(to_proto(stored)))
        };
        self.gate.audited(record, work).await
    }

    async fn get_iam_policy(&self, request: Request<GetIamPolicyRequest>) -> Result<Response<Policy>, Status> {
        let request = self.gate.admit(request).await?.0;
        let stored = self.connector.resources.policies.get(&request.get_ref().resource).await.map_err(status_of)?;
        Ok(Response::new(to_proto(stored)))
    }

    async fn test_iam_permissions(
        &self,
        request: Request<TestIamPermissionsRequest>,
    ) -> Result<Response<TestIamPermissionsResponse>, Status> {
        let TestIamPermissionsRequest { resource, permissions } = request.get_ref().clone();

        // Google's reference promises an empty list for a missing resource, but its service returns NOT_FOUND. Controllers rely on that.
        let permissions = match self.connector.resources.policies.check_permission_test(&resource, &permissions).await {
            Ok(()) => self.gate.held(&request, &resource, permissions).await?,
            Err(ConnectorError::NotFound(_)) if self.gate.is_outsider(&request, &resource).await? => Vec::new(),
            Err(error) => return Err(status_of(error)),
        };
        Ok(Response::new(TestIamPermissionsResponse { permissions }))
    }
}
