//! Asks the identity provider whether the user of a session still has access.
//!
//! The first request after a check is due claims it in the session's record, because a refresh token may be valid only once.
//! The session's other requests, on any node, wait for the result.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use super::{Resumed, Session, Sessions, id_of};
use crate::{
    admin::auth::operators::digest_of,
    auth::sign_on::{SignOnError, Tokens},
    connector::ConnectorError,
    util::{retry::Backoff, task},
};

/// Applies to a token that has already expired by this node's clock.
const MIN_INTERVAL_MS: u64 = 1000;
pub(super) const MAX_INTERVAL_MS: u64 = 15 * 60 * 1000;
/// How long a session works after its check was due, if the check has no result.
pub(super) const GRACE_MS: u64 = 3600 * 1000;
/// How long after the start of an attempt requests wait for it.
const WAIT_MS: u64 = 5000;
/// The time between attempts. It exceeds the sum of their timeouts, so that two never overlap.
const RETRY_MS: u64 = 45_000;
const POLL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Check {
    /// Encrypted with a key that is derived from the cookie, so the broker's data alone does not reveal them.
    tokens: String,
    pub passed_ms: u64,
    due_ms: u64,
    /// The start of the latest attempt, or 0.
    attempt_ms: u64,
    /// Why that attempt had no result.
    pub failure: Option<String>,
}

impl Check {
    pub fn passed(cookie: &str, tokens: &Tokens, now_ms: u64) -> Result<Self, ConnectorError> {
        let lifetime_ms = tokens.lifetime_seconds.unwrap_or(u64::MAX).saturating_mul(1000);
        let due_ms = now_ms + lifetime_ms.clamp(MIN_INTERVAL_MS, MAX_INTERVAL_MS);
        Ok(Self { tokens: encrypt(cookie, tokens)?, passed_ms: now_ms, due_ms, attempt_ms: 0, failure: None })
    }
}

impl Sessions {
    /// Finds the session of a cookie, and checks it with the provider if that is due.
    pub async fn resume(&self, cookie: &str) -> Result<Resumed, ConnectorError> {
        let arrived_ms = self.broker.now_ms();
        let mut poll = POLL;
        loop {
            let Some((session, version)) = self.read(&id_of(cookie)).await? else { return Ok(Resumed::Unknown) };
            let now_ms = self.broker.now_ms();
            if let Some(reason) = session.end_reason(now_ms) {
                return Ok(Resumed::Rejected(format!("Your session has ended: {reason}.")));
            }
            let Some(check) = session.check.clone().filter(|check| check.due_ms <= arrived_ms) else {
                return Ok(Resumed::Valid(Arc::new(session)));
            };

            let failure = if now_ms >= check.attempt_ms + RETRY_MS {
                let claimed = Check { attempt_ms: now_ms, failure: None, ..check.clone() };
                // A task, so that a client that disconnects cannot leave a claim without an attempt.
                let started = task::spawn(self.clone().start_check(cookie.to_owned(), session.clone(), version, claimed)).await;
                started
                    .unwrap_or_else(|error| Err(ConnectorError::Internal(error.to_string())))
                    .err()
                    .map(|error| error.to_string())
            } else {
                check.failure.or_else(|| (now_ms >= check.attempt_ms + WAIT_MS).then(|| "the provider is not responding".into()))
            };

            match failure {
                None => poll.wait().await,
                Some(_) if now_ms < check.due_ms + GRACE_MS => return Ok(Resumed::Valid(Arc::new(session))),
                Some(why) => return Ok(Resumed::Rejected(format!("Your access cannot be confirmed: {why}."))),
            }
        }
    }

    /// Does nothing if another request has changed the record.
    async fn start_check(self, cookie: String, mut session: Session, version: u64, check: Check) -> Result<(), ConnectorError> {
        let warn = |error: &ConnectorError| tracing::warn!(%error, "cannot store the check of a console session");
        session.check = Some(check.clone());

        if self.write(&id_of(&cookie), version, &session).await.inspect_err(warn)? {
            let checks = self.checks.clone();
            checks.spawn(task::boxed(async move { _ = self.check(&cookie, session.subject(), check).await.inspect_err(warn) }));
        }
        Ok(())
    }

    async fn check(&self, cookie: &str, subject: &str, check: Check) -> Result<(), ConnectorError> {
        let id = id_of(cookie);
        let Some(mut tokens) = decrypt(cookie, &check.tokens) else {
            return self.end(&id, "its record is corrupt").await.map(drop);
        };

        let until_ms = check.attempt_ms + RETRY_MS;
        let result = self.sign_on.renew(&mut tokens).await;
        match result {
            Ok(identity) => {
                let passed = Check::passed(cookie, &tokens, self.broker.now_ms())?;
                let renew = |session: &mut Session| {
                    session.members.clone_from(&identity.members);
                    session.profile.clone_from(&identity.profile);
                    session.check = Some(passed.clone());
                };
                self.store(&id, until_ms, renew).await?;
            }
            Err(SignOnError::Denied(cause)) => {
                tracing::warn!(subject, cause, "the identity provider has ended a console session");
                self.end(&id, &cause).await?;
            }
            Err(SignOnError::Failed(cause)) => {
                tracing::warn!(subject, cause, "cannot check a console session with the identity provider");
                let failed = Check { tokens: encrypt(cookie, &tokens)?, failure: Some(cause), ..check };
                self.store(&id, until_ms, |session| session.check = Some(failed.clone())).await?;
            }
        }
        Ok(())
    }

    /// Retries until the next attempt may begin, because the previous refresh token may have been spent.
    async fn store(&self, id: &str, until_ms: u64, change: impl Fn(&mut Session)) -> Result<(), ConnectorError> {
        let mut backoff = POLL;
        loop {
            match self.update(id, &change).await {
                Err(ConnectorError::Unavailable(_)) if self.broker.now_ms() < until_ms => backoff.wait().await,
                stored => return stored.map(drop),
            }
        }
    }
}

/// The prefix makes the key differ from the session's ID.
fn key(cookie: &str) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, &digest_of(format!("tokens:{cookie}").as_bytes())).ok().map(LessSafeKey::new)
}

fn encrypt(cookie: &str, tokens: &Tokens) -> Result<String, ConnectorError> {
    let encrypted = || {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut data = serde_json::to_vec(tokens).ok()?;
        key(cookie)?.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data).ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce[..], &data[..]].concat()))
    };
    encrypted().ok_or_else(|| ConnectorError::Internal("cannot encrypt a session's tokens".into()))
}

fn decrypt(cookie: &str, text: &str) -> Option<Tokens> {
    let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (nonce, data) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let json = key(cookie)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), data).ok()?;
    serde_json::from_slice(json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cookie_decrypts_the_tokens() {
        let stored = encrypt("cookie", &Tokens::default()).unwrap();
        assert!(decrypt("cookie", &stored).is_some());
        assert!(decrypt("other", &stored).is_none() && decrypt(&id_of("cookie"), &stored).is_none());
    }
}
