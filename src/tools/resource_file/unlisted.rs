//! Finds the policies that a pruned project has and its file does not. Either their entries were removed to revoke the grants, or
//! something else manages them, and only the author of the file knows which.

use std::{collections::BTreeSet, convert::Infallible};

use futures::{StreamExt, stream};
use http::{Request, Response};
use serde_json::Value;
use tonic::body::Body;
use tower::Service;

use super::{
    Action, Caller, Document, Failure, Kind, Plan,
    compare::{self, KEEPS_UNLISTED_POLICIES},
    plan::CONCURRENCY,
};
use crate::api::proto::rpc::Code;

const COLLECTIONS: [&str; 4] = ["schemas", "topics", "subscriptions", "snapshots"];

/// The names of resources that stay, and have no entry in `policies`.
#[derive(Default)]
pub(crate) struct UnlistedPolicies {
    pub with_grants: BTreeSet<String>,
    /// What the caller may not read.
    pub unreadable: BTreeSet<String>,
}

impl UnlistedPolicies {
    pub async fn find<S>(document: &Document, plan: &Plan, projects: &[String], caller: &Caller<S>) -> Result<Self, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let mut unlisted = Self::default();
        if document.resources.iter().any(|resource| resource.named.iter().any(|field| field == KEEPS_UNLISTED_POLICIES)) {
            return Ok(unlisted);
        }

        let listed = document.resources.iter().filter(|resource| resource.kind == Kind::Policy).map(|resource| &resource.name);
        let deleted = plan.steps.iter().filter(|step| step.action == Action::Delete).map(|step| &step.name);
        let settled: BTreeSet<_> = listed.chain(deleted).map(String::as_str).collect();

        let mut names = Vec::new();
        for (project, collection) in projects.iter().flat_map(|project| COLLECTIONS.map(|collection| (project, collection))) {
            let path = format!("projects/{project}/{collection}");
            let found = unlisted.if_readable(&path, caller.list(&path, collection).await)?.unwrap_or_default();
            let found = found.iter().filter(|item| !super::is_helper(item)).filter_map(|item| item["name"].as_str());
            names.extend(found.filter(|name| !settled.contains(name)).map(str::to_owned));
        }

        let reads = stream::iter(names).map(|name| async move {
            let policy = caller.read(&format!("{name}:getIamPolicy?options.requestedPolicyVersion=3")).await;
            (name, policy)
        });
        let mut reads = std::pin::pin!(reads.buffered(CONCURRENCY));
        while let Some((name, policy)) = reads.next().await {
            let policy = unlisted.if_readable(&name, policy)?.flatten().unwrap_or_default();
            if !compare::policies(&policy, &Value::Null).is_empty() {
                unlisted.with_grants.insert(name);
            }
        }
        Ok(unlisted)
    }

    /// An editor may prune, but not read policies. Google's emulator has none.
    fn if_readable<T>(&mut self, name: &str, result: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match result {
            Err(failure) if failure.has_code(Code::PermissionDenied) => _ = self.unreadable.insert(name.to_owned()),
            Err(failure) if failure.has_code(Code::Unimplemented) => {}
            result => return result.map(Some),
        }
        Ok(None)
    }
}
