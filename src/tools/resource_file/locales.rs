//! Finds the steps that a server would reject for a new function with an unsupported locale or option. A sandbox accepts those,
//! because it does not know which functions are stored already.

use serde_json::Value;

use super::{Failure, Plan, Step};
use crate::rules::transform::UnsupportedCall;

impl Plan {
    pub(crate) fn unsupported_locales(&self) -> Vec<(Step, Failure)> {
        let failure = |step: &Step| {
            let change = step.changes.iter().find(|change| change.field == "messageTransforms")?;
            let mut added = functions(&change.new).filter(|new| functions(&change.old).all(|old| old != *new));
            let call = added.find_map(|function| UnsupportedCall::find(function["code"].as_str()?))?;
            Some((step.clone(), Failure { status: "FAILED_PRECONDITION".into(), message: call.rejection() }))
        };
        self.steps.iter().filter_map(failure).collect()
    }
}

fn functions(transforms: &Value) -> impl Iterator<Item = &Value> {
    transforms.as_array().into_iter().flatten().map(|transform| &transform["javascriptUdf"])
}
