//! The diagnosis of a subscription, as far as a caller may see it.

pub(crate) mod installation;
pub(crate) mod quotas;
pub(crate) mod storage;
pub(crate) mod survey;

use std::{net::IpAddr, sync::Arc};

use super::{Admin, access::Access, audit, auth::operators::Operator};
use crate::{
    audit::method,
    connector::{
        Connector, ConnectorError,
        diagnosis::{Diagnosis, Finding, Reveal, causes, status::State},
        observer::activity::Consumer,
    },
    model::{Subscription, SubscriptionName, TopicName, access::Permission, quota::Quota},
};

/// `name` is the subscription in the request's path.
pub(super) async fn diagnose(
    admin: &Admin,
    connector: &Arc<Connector>,
    operator: Option<&Operator>,
    peer: IpAddr,
    name: &SubscriptionName,
) -> Result<Diagnosis, ConnectorError> {
    let access = Operator::access_of(operator);
    let entry = connector.resources.subscription(name).await?;
    let topic = &entry.subscription.topic;
    // The diagnosis must not depend on the records of other resources.
    let _ = connector.monitor.inventory.sync().await;

    let reveal = Reveal {
        topic: operator.is_some() && access.held(topic.as_str()).await.contains(Permission::TopicsAttachSubscription),
        backlog: operator.is_some_and(|operator| operator.reads_messages),
        installation: access.sees_installation(),
        dead_letter_sources: dead_letter_sources(connector, name, topic),
        is_used: false.into(),
    };

    let mut diagnosis = connector.diagnostics.diagnose(name, reveal).await?;
    hide_principals(&mut diagnosis.consumers, operator);
    if diagnosis.quotes_messages {
        admin.audit_log().view(&audit::record(operator, peer, (method::VIEW_MESSAGES, "diagnose"), name.as_str()));
    }

    if admin.has_quotas()
        && let Some(finding) = exceeded_quotas(admin, connector, &access, &entry.subscription).await
    {
        let errors = diagnosis.findings.partition_point(|other| other.severity == finding.severity);
        diagnosis.findings.insert(errors, finding);
    }
    Ok(diagnosis)
}

/// Like the audit records of a subscription, its consumers' principals need credentials.
pub(super) fn hide_principals(consumers: &mut [Consumer], operator: Option<&Operator>) {
    if operator.is_none() {
        consumers.iter_mut().for_each(|consumer| consumer.principal = None);
    }
}

/// The subscriptions in the project of `name` that dead-letter to `topic`.
fn dead_letter_sources(connector: &Connector, name: &SubscriptionName, topic: &TopicName) -> Vec<SubscriptionName> {
    let resources = connector.monitor.inventory.resources();
    let summaries = resources.subscriptions.values().map(|item| &item.summary);
    summaries
        .filter(|summary| summary.name.project() == name.project())
        .filter(|summary| summary.dead_letter.as_ref().is_some_and(|(dead_letter_topic, _)| dead_letter_topic == topic))
        .map(|summary| summary.name.clone())
        .collect()
}

/// Reports the quotas that reject publishes to the subscription's topic, or the requests of its consumers.
async fn exceeded_quotas(
    admin: &Admin,
    connector: &Arc<Connector>,
    access: &Access,
    subscription: &Subscription,
) -> Option<Finding> {
    let Subscription { name, topic, .. } = subscription;
    let survey = admin.surveys.recent(connector).await;

    let mut quotas = admin.quotas(&survey.quotas, &access.visible("subscriptions"));
    quotas.retain(|status| match status.kind {
        _ if status.state != State::Error => false,
        Quota::Topics | Quota::Subscriptions | Quota::StoredBytes => false,
        Quota::RequestsPerSecond if status.project == name.project() => true,
        _ => status.project == topic.project(),
    });

    let is_backlog_full = quotas.iter().any(|status| status.kind == Quota::BacklogBytes);
    let mut evidence: Vec<_> = quotas.into_iter().map(|status| status.summary).collect();

    let dead_letter_topic = subscription.dead_letter_policy.as_ref().and_then(|policy| policy.dead_letter_topic.as_ref());
    for (topic, exempt, effect) in [
        (Some(topic), None, "Publishes are rejected"),
        (dead_letter_topic, Some(name.project()), "Dead letters stay in the subscription until its retention ends"),
    ] {
        let Some(topic) = topic else { continue };
        let Some(full) = connector.observer.storage.full_project(topic.as_str(), |project| Some(project) != exempt) else {
            continue;
        };

        // Only those who may list the topic's subscriptions learn of another project's.
        let is_shown = full.project == name.project() || access.held(topic.as_str()).await.contains(Permission::TopicsGet);
        let cause = match admin.guard() {
            _ if !is_shown => "Another project has reached its quota for stored bytes.".into(),
            Some(guard) => guard.quotas().describe_full(&full, topic.project()),
            None => format!("Project {} has reached its quota for stored bytes.", full.project),
        };
        evidence.push(format!("{effect}, because {topic} feeds a project that is full. {cause}"));
    }

    if access.visible("subscriptions").contains(topic.project()) {
        let mut full = [Quota::StoredBytes].into_iter().chain(is_backlog_full.then_some(Quota::BacklogBytes));
        evidence.extend(full.find_map(|quota| admin.guard()?.quotas().describe_largest(quota, topic.as_str())));
    }

    (!evidence.is_empty()).then(|| Finding {
        cause: causes::QUOTA_EXCEEDED,
        severity: State::Error.label(),
        summary: "A quota of the project is rejecting requests.".into(),
        evidence,
    })
}
