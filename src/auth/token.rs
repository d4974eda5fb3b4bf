//! Access tokens that Landline gives for a signed assertion (RFC 7523), and takes back.
//!
//! They are a statement and its MAC under the cluster's secret, so that every node knows them and none keeps them.
//!
//! Every archive has that secret, so the statement also has a *proof*: its MAC under the signing secret. A node without the signing
//! secret ignores the proof, and so still accepts the tokens that clients have cached.

use std::sync::Arc;

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};

use super::{TokenError, jwt};
use crate::connector::secret::{Keyring, Signing};

/// Begins every access token, with its format.
const PREFIX: &str = "ll1.";
/// Life of an access token; that of Google's own.
pub const LIFE_SECONDS: u64 = 3600;
/// The only grant.
pub const GRANT: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";

/// What a token states.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// The key whose holder asked for the token.
    pub key: String,
    /// Seconds since the epoch.
    pub expires: u64,
}

impl Statement {
    fn proven_text(&self) -> String {
        format!("{} {}", self.expires, self.key)
    }
}

#[derive(Deserialize)]
struct Body {
    #[serde(flatten)]
    statement: Statement,
    #[serde(default)]
    proof: String,
}

/// Makes and reads access tokens.
pub(super) struct Tokens {
    pub keyring: Arc<Keyring>,
    pub signing: Option<Arc<Signing>>,
}

/// Tokens have a key of their own, so that their MACs reveal nothing about others under the same secret.
fn derive_key(secret: &[u8]) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"access token");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

impl Tokens {
    fn current_key(&self) -> hmac::Key {
        derive_key(self.keyring.current().as_bytes())
    }

    fn previous_key(&self) -> Option<hmac::Key> {
        self.keyring.previous().map(|secret| derive_key(secret.as_bytes()))
    }

    /// True for what looks like an access token of Landline.
    pub fn is_own(token: &str) -> bool {
        token.starts_with(PREFIX)
    }

    /// A token for a statement.
    pub fn write(&self, statement: &Statement) -> String {
        let mut body = serde_json::json!(statement);
        if let Some(signing) = &self.signing {
            let proof = hmac::sign(&signing.secret.token_key(), statement.proven_text().as_bytes());
            body["proof"] = URL_SAFE_NO_PAD.encode(proof.as_ref()).into();
        }

        let body = URL_SAFE_NO_PAD.encode(body.to_string());
        let mac = hmac::sign(&self.current_key(), body.as_bytes());
        format!("{PREFIX}{body}.{}", URL_SAFE_NO_PAD.encode(mac.as_ref()))
    }

    /// What a token states.
    ///
    /// # Errors
    /// [`TokenError::Malformed`], or [`TokenError::Signature`] for a token that another cluster, or nobody, made.
    pub fn read(&self, token: &str) -> Result<Statement, TokenError> {
        let (body, mac) = token.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.')).ok_or(TokenError::Malformed)?;
        let mac = URL_SAFE_NO_PAD.decode(mac).map_err(|_| TokenError::Malformed)?;

        let is_signed_by = |key: hmac::Key| hmac::verify(&key, body.as_bytes(), &mac).is_ok();
        if !is_signed_by(self.current_key()) && !self.previous_key().is_some_and(is_signed_by) {
            return Err(TokenError::Signature);
        }

        let body = URL_SAFE_NO_PAD.decode(body).map_err(|_| TokenError::Malformed)?;
        let Body { statement, proof } = serde_json::from_slice(&body).map_err(|_| TokenError::Malformed)?;
        let Some(signing) = &self.signing else { return Ok(statement) };

        let proof = URL_SAFE_NO_PAD.decode(proof).map_err(|_| TokenError::Malformed)?;
        if hmac::verify(&signing.secret.token_key(), statement.proven_text().as_bytes(), &proof).is_ok() {
            return Ok(statement);
        }
        if signing.is_required() {
            return Err(TokenError::Signature);
        }

        // A connection remembers its caller until the token expires, and anyone with an archive could have chosen that time.
        Ok(Statement { expires: statement.expires.min(jwt::now() + LIFE_SECONDS), ..statement })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_by_the_cluster_that_made_it_and_only_unchanged() {
        let [own, other] = [1, 2].map(|byte| Tokens { keyring: Keyring::fixed(byte), signing: None });
        let statement = Statement { key: "k".into(), expires: 7 };
        let token = own.write(&statement);
        assert!(Tokens::is_own(&token));
        assert_eq!(own.read(&token).unwrap(), statement);
        assert_eq!(other.read(&token), Err(TokenError::Signature));
        let forged = own.write(&Statement { key: "k".into(), expires: 8 });
        let mixed = format!("{}.{}", forged.rsplit_once('.').unwrap().0, token.rsplit_once('.').unwrap().1);
        assert_eq!(own.read(&mixed), Err(TokenError::Signature));
        for text in ["", "ll1.", "ll1..", "ll2.a.b", "ll1.é.é"] {
            assert!(own.read(text).is_err(), "{text}");
        }
    }
}
