//! What `landline diagnose` has learned of its subject, and what that says about its health.

use crate::{
    admin::responses::{ProjectStorage, Quota, Storage, SubscriptionDiagnosis, Survey, TopicDiagnosis},
    connector::diagnosis::status::State,
};

pub(super) enum Examined {
    All(Survey),
    Subscription(SubscriptionDiagnosis),
    Topic(TopicDiagnosis),
    Storage(Storage),
    /// The reason why the node returned no diagnosis.
    Nothing(String),
}

impl Examined {
    pub fn has_problem(&self) -> bool {
        let has_findings = match self {
            Self::All(survey) => !survey.subscriptions.is_empty() || !survey.topics.is_empty(),
            Self::Subscription(diagnosis) => !diagnosis.findings.is_empty(),
            Self::Topic(diagnosis) => !diagnosis.findings.is_empty(),
            Self::Storage(_) | Self::Nothing(_) => false,
        };
        has_findings || self.quotas().iter().any(|quota| quota.state == State::Error)
    }

    /// Whether every node has replied, and every subscription was examined.
    pub fn is_complete(&self) -> bool {
        match self {
            Self::All(survey) => survey.incomplete == 0 && survey.nodes.iter().all(|node| node.consumer_count.is_some()),
            Self::Subscription(diagnosis) => diagnosis.unreachable_nodes.is_empty(),
            Self::Topic(_) | Self::Storage(_) => true,
            Self::Nothing(_) => false,
        }
    }

    pub fn quotas(&self) -> &[Quota] {
        match self {
            Self::All(Survey { quotas, .. }) | Self::Topic(TopicDiagnosis { quotas, .. }) => quotas,
            Self::Subscription(_) | Self::Storage(_) | Self::Nothing(_) => &[],
        }
    }

    pub fn storage_mut(&mut self) -> Option<&mut Vec<ProjectStorage>> {
        match self {
            Self::All(Survey { storage, .. })
            | Self::Subscription(SubscriptionDiagnosis { storage, .. })
            | Self::Topic(TopicDiagnosis { storage, .. })
            | Self::Storage(Storage { storage, .. }) => Some(storage),
            Self::Nothing(_) => None,
        }
    }
}
