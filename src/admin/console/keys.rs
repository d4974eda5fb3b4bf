//! What the pages say about encryption keys that are missing. That comes before every other finding, which it can cause.

use std::collections::BTreeMap;

use super::context::Context;
use crate::{
    admin::diagnosis::survey::Survey,
    connector::{
        diagnosis::{Finding, causes, installation::NodeFinding, status::State, topic},
        monitor::inventory::Item,
        resources::topics::StoredTopic,
    },
};

/// Resources that a finding names.
const NAMED: usize = 3;

pub fn lacks_key(survey: &Survey, item: &Item) -> bool {
    survey.status(item).is_some_and(|status| status.missing_key().is_some())
}

/// The finding of a topic that cannot encrypt its messages.
pub fn finding_of(context: &Context, stored: &StoredTopic) -> Option<Finding> {
    topic::key_finding(stored, context.connector.encryption()).filter(|finding| causes::is_missing_key(finding.cause.name))
}

/// The findings of all topics that the caller sees. A topic may have no subscription whose state would show them.
pub fn of_topics(context: &Context) -> Vec<NodeFinding> {
    let topics = context.topics();
    let found = topics.iter().filter_map(|topic| {
        let Finding { cause, summary, .. } = finding_of(context, &topic.settings)?;
        Some((cause, summary, topic.name.to_string()))
    });
    grouped(found)
}

/// The findings of one topic and of its subscriptions.
pub fn of_topic(context: &Context, stored: &StoredTopic, survey: &Survey, attached: &[Item]) -> Vec<NodeFinding> {
    if let Some(Finding { cause, summary, evidence, .. }) = finding_of(context, stored) {
        return vec![NodeFinding::new(cause, State::Error, summary, evidence)];
    }

    grouped(attached.iter().filter_map(|item| {
        let problem = survey.status(item)?.missing_key()?;
        Some((problem.cause, problem.summary.clone(), item.summary.name.to_string()))
    }))
}

/// Makes one finding of those with the same summary. The third part of each is the name of its resource.
fn grouped(found: impl Iterator<Item = (&'static causes::Cause, String, String)>) -> Vec<NodeFinding> {
    let mut groups = BTreeMap::new();
    for (cause, summary, name) in found {
        groups.entry(summary).or_insert_with(|| (cause, Vec::new())).1.push(name);
    }

    let mut findings = Vec::new();
    for (summary, (cause, mut names)) in groups {
        let others = names.len().saturating_sub(NAMED);
        names.truncate(NAMED);
        names.extend((others > 0).then(|| format!("and {others} more")));
        findings.push(NodeFinding::new(cause, State::Error, summary, names));
    }
    findings
}
