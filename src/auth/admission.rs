//! Applies the [`Requirements`] of a change to whoever requests it.

use super::{
    AccessError, Caller, Creating, Guard, Mode, Need, QuotaError,
    requirements::{Requirements, accounts_of},
};
use crate::{
    connector::{
        ConnectorError, SubscriptionView,
        draft::{SubscriptionDraft, TopicDraft},
        resources::{Resources, topics::TopicView},
    },
    model::{PushConfig, export::Export},
};

#[derive(Clone, Copy)]
pub(crate) enum Requester<'a> {
    /// A caller of the Pub/Sub API, or a principal on the admin port.
    Caller(&'a Guard, &'a Caller),
    /// The holder of the admin password has every permission, and may exceed a project's counts and rates. It cannot attach a full
    /// project to a topic either, because that would stop the publishers of another project.
    Password(Option<&'a Guard>),
}

/// Why a change is not admitted.
#[derive(Debug)]
pub(crate) enum AdmissionError {
    Access(AccessError),
    /// The caller may not act as the service account with this resource name.
    ActAs(String),
}

impl From<AccessError> for AdmissionError {
    fn from(error: AccessError) -> Self {
        Self::Access(error)
    }
}

impl From<ConnectorError> for AdmissionError {
    fn from(error: ConnectorError) -> Self {
        Self::Access(AccessError::Failed(error))
    }
}

impl From<QuotaError> for AdmissionError {
    fn from(error: QuotaError) -> Self {
        match error {
            QuotaError::Exceeded(exceeded) => Self::Access(AccessError::Exceeded(exceeded)),
            QuotaError::Failed(error) => error.into(),
        }
    }
}

impl Requester<'_> {
    /// Checks a change and charges it to its project. Hold the result until the change is complete.
    pub async fn admit(self, required: &Requirements) -> Result<Creating, AdmissionError> {
        self.authorize(required).await?;

        let creating = match self {
            Self::Caller(guard, _) if guard.quotas().is_on() => guard.quotas().admit(&required.project, required.cost()).await?,
            _ => None,
        };
        self.check_attachment(required).await?;
        Ok(creating)
    }

    /// Checks all but the project's counts and rates. That is for the plan of an undo or a restore, which counts its resources
    /// together, and for the console's changes of existing resources, which must work while clients use up the request rate.
    pub async fn check(self, required: &Requirements) -> Result<(), AdmissionError> {
        self.authorize(required).await?;
        self.check_attachment(required).await
    }

    /// Carries out an admitted update of a subscription. Only the stored push or export configuration shows which service account
    /// it will use.
    pub async fn update_subscription(
        self,
        resources: &Resources,
        draft: SubscriptionDraft,
        mask: &[String],
        expected_version: Option<u64>,
    ) -> Result<SubscriptionView, AdmissionError> {
        let authorize = |push: &PushConfig, export: &Export| self.check_accounts(&accounts_of(push, export));
        resources.subscriptions.update(draft, mask, expected_version, authorize).await
    }

    /// Carries out an admitted update of a topic. Only the stored labels show whether it sets an expiry.
    pub async fn update_topic(
        self,
        resources: &Resources,
        draft: TopicDraft,
        mask: &[String],
        expected_version: Option<u64>,
    ) -> Result<TopicView, AdmissionError> {
        let required = Requirements::set_expiry(&draft.name);
        let may_delete = self
            .under_policies()
            .is_none_or(|(guard, caller)| missing(guard, caller, &required).is_ok_and(|missing| missing.is_empty()));
        if let Some(topic) = resources.topics.update_as(&draft, mask, expected_version, may_delete).await? {
            return Ok(topic);
        }

        // Audit mode only logs the denial.
        self.authorize(&required).await?;
        Ok(resources.topics.update_at(&draft, mask, expected_version).await?)
    }

    async fn authorize(self, required: &Requirements) -> Result<(), AdmissionError> {
        if let Some((guard, caller)) = self.under_policies() {
            guard.authorize(caller, missing(guard, caller, required)?).await?;
        }
        self.check_accounts(&required.accounts)
    }

    async fn check_attachment(self, required: &Requirements) -> Result<(), AdmissionError> {
        if let Self::Caller(guard, _) | Self::Password(Some(guard)) = self
            && required.attaches
        {
            let created = required.created.as_ref().map(|(kind, name)| (*kind, name.as_str()));
            guard.quotas().check_attach(&required.project, created).await?;
        }
        Ok(())
    }

    fn check_accounts(self, accounts: &[String]) -> Result<(), AdmissionError> {
        let Some((guard, caller)) = self.under_policies() else { return Ok(()) };
        match accounts.iter().find(|email| !guard.allows_acting_as(caller, email)) {
            Some(email) => Err(AdmissionError::ActAs(format!("projects/-/serviceAccounts/{email}"))),
            None => Ok(()),
        }
    }

    fn under_policies(&self) -> Option<(&Guard, &Caller)> {
        match *self {
            Self::Caller(guard, caller) if guard.mode() != Mode::Off => Some((guard, caller)),
            _ => None,
        }
    }
}

/// The permissions that the policies of projects do not grant.
fn missing(guard: &Guard, caller: &Caller, required: &Requirements) -> Result<Vec<Need>, AccessError> {
    guard.unmet_needs(caller, |ask| required.permissions.iter().for_each(|need| ask(need.permission, &need.resource)))
}
