//! Labels that have no effect.

use super::{Facts, Finding, WARNING, causes};
use crate::{model::labels::Holder, rules::misspelled_labels};

pub(super) fn misspelled(facts: &Facts) -> Option<Finding> {
    let warnings = misspelled_labels::warnings(Holder::Subscription, facts.subscription.labels.keys());
    (!warnings.is_empty()).then(|| Finding {
        cause: causes::LABEL_MISSPELLED,
        severity: WARNING,
        summary: "A label of the subscription seems to be misspelled or misplaced.".into(),
        evidence: warnings.iter().map(|warning| format!("On this subscription, {warning}")).collect(),
    })
}
