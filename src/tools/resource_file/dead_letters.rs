//! Finds the steps that a server would reject for adding a transform to a dead-letter topic. A rehearsal's sandbox misses them,
//! because it lacks the subscriptions that the plan does not change.

use std::{collections::BTreeSet, convert::Infallible};

use http::{Request, Response};
use serde_json::Value;
use tonic::body::Body;
use tower::Service;

use super::{Caller, Document, Failure, Kind, Plan, Resource, Step};
use crate::rules::dead_letter::describe_skipped_transforms;

pub(super) const DEAD_LETTER_TOPIC: &str = "/deadLetterPolicy/deadLetterTopic";

impl Plan {
    /// Looks at the subscriptions in the file's projects, as far as the caller may list them. Topics are changed first, so a
    /// subscription counts with the policy that it has now.
    pub(super) async fn transforms_on_dead_letter_topics<T>(
        &self,
        document: &Document,
        target: &Caller<T>,
    ) -> Vec<(Step, Failure)>
    where
        T: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let steps: Vec<_> = self.steps.iter().filter(|step| step.kind == Kind::Topic && adds_function(step)).collect();
        if steps.is_empty() {
            return Vec::new();
        }

        let mut subscriptions = Vec::new();
        for project in document.resources.iter().map(Resource::project).collect::<BTreeSet<_>>() {
            let listed = target.list(&format!("projects/{project}/subscriptions"), "subscriptions").await;
            subscriptions.extend(listed.unwrap_or_default().into_iter().filter(|subscription| subscription["detached"] != true));
        }

        let failure = |step: &Step| {
            let source =
                subscriptions.iter().find(|found| found.pointer(DEAD_LETTER_TOPIC).is_some_and(|topic| *topic == step.name))?;
            let message = describe_skipped_transforms(&step.name, source["name"].as_str()?);
            Some((step.clone(), Failure { status: "INVALID_ARGUMENT".into(), message }))
        };
        steps.into_iter().filter_map(failure).collect()
    }
}

fn adds_function(step: &Step) -> bool {
    let Some(change) = step.changes.iter().find(|change| change.field == "messageTransforms") else { return false };
    functions(&change.new).any(|new| functions(&change.old).all(|old| old != new))
}

/// Those that are enabled.
fn functions(transforms: &Value) -> impl Iterator<Item = &Value> {
    let transforms = transforms.as_array().into_iter().flatten();
    transforms.filter(|transform| transform["disabled"] != true).map(|transform| &transform["javascriptUdf"])
}
