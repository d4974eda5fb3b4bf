//! The checks of resources that the emulator relaxes.

use super::validate;
use crate::{
    connector::{ConnectorConfig, ConnectorError, config::TOLERATED, draft::Span},
    model::{ExpirationPolicy, PushConfig, resource::Labels},
};

impl ConnectorConfig {
    /// For a check that Google's emulator does not make: the emulator logs the error and continues with `lenient`.
    pub(super) fn tolerate<T>(
        &self,
        checked: Result<T, ConnectorError>,
        lenient: impl FnOnce() -> T,
    ) -> Result<T, ConnectorError> {
        match checked {
            Err(error) if self.emulator => {
                tracing::warn!(%error, "{TOLERATED}");
                Ok(lenient())
            }
            checked => checked,
        }
    }

    pub(super) fn labels(&self, given: &Labels) -> Result<Labels, ConnectorError> {
        self.tolerate(validate::labels(given), || given.clone())
    }

    pub(super) fn expiration(&self, given: Option<Option<Span>>) -> Result<ExpirationPolicy, ConnectorError> {
        match given.flatten().filter(|ttl| ttl.is_legal()) {
            Some(Span { seconds, nanos }) => {
                self.tolerate(validate::expiration(given), || ExpirationPolicy::After { seconds, nanos })
            }
            None => validate::expiration(given),
        }
    }

    /// The emulator drops a token that has no service account.
    pub(super) fn push_config(&self, given: &PushConfig) -> Result<PushConfig, ConnectorError> {
        let oidc_token = given.oidc_token.clone().filter(|token| !token.service_account_email.is_empty());
        let usable = validate::push_config(&PushConfig { oidc_token, ..given.clone() })?;
        self.tolerate(validate::push_config(given), || usable)
    }
}
