//! The cluster's secret: keys the MACs of ack ids and page tokens, the same on every node of one store.

mod file;
mod keyring;
mod seal;
mod signing;

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use rand::TryRngCore;

pub(crate) use self::{
    file::{SigningId, SigningSecret},
    keyring::Keyring,
    seal::Seal,
    signing::Signing,
};
use super::{
    ConnectorError,
    cluster::records::{self, ABSENT, SECRET},
    record,
};
use crate::broker::{Engine, EngineError, Kind, Record};

/// The record's body during a restore. No release can read a secret from it, so none starts.
pub(crate) const RESTORING: &[u8] = br#"{"format":1,"restoring":true}"#;
const SECRET_BYTES: usize = 32;

/// Fails if the secret's record marks an unfinished restore, or data that has moved away.
pub(crate) fn check_restored(found: &Record) -> Result<(), ConnectorError> {
    if found.body == RESTORING {
        return Err(ConnectorError::Unavailable(
            "a restore is in progress or was interrupted; wait for it or run landline restore again".into(),
        ));
    }
    if Seal::read(found).is_some() {
        return Err(ConnectorError::Unavailable(
            "`landline move` has moved this directory's data to another broker; set BROKER_URL to that broker".into(),
        ));
    }
    Ok(())
}

/// Whether the secret's record keeps the releases that cannot decrypt from starting.
pub(super) fn excludes_older_releases(found: &Record) -> bool {
    record::format_of(found) == Some(record::ENCRYPTED_STORE_FORMAT)
}

/// The body of the secret's record in the format that does so.
pub(crate) fn excluding_older_releases(body: &[u8]) -> Result<Bytes, ConnectorError> {
    let mut document: serde_json::Map<String, serde_json::Value> =
        serde_json::from_slice(body).map_err(|_| ConnectorError::Internal("the cluster secret cannot be read".into()))?;
    document.insert("format".into(), record::ENCRYPTED_STORE_FORMAT.into());
    Ok(serde_json::Value::Object(document).to_string().into())
}

/// 32 random bytes, drawn once in the life of a store.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    fn random() -> Result<Self, ConnectorError> {
        let mut bytes = [0; SECRET_BYTES];
        rand::rngs::OsRng.try_fill_bytes(&mut bytes).map_err(|e| ConnectorError::Internal(format!("no random bytes: {e}")))?;
        Ok(Self(bytes))
    }

    /// Returns the broker's secret, which becomes this one if it has none.
    async fn store_if_absent(&self, broker: &dyn Engine) -> Result<Self, ConnectorError> {
        if let Some(found) = broker.get(Kind::System, SECRET).await? {
            return Self::read(&found);
        }

        match records::write(broker, SECRET, ABSENT, record::encode(&self.to_base64())?).await {
            Ok(_) => Ok(self.clone()),
            Err(EngineError::Conflict(_)) => match broker.get(Kind::System, SECRET).await? {
                Some(found) => Self::read(&found),
                None => Err(ConnectorError::Internal("the cluster secret was deleted while it was read".into())),
            },
            Err(error) => Err(error.into()),
        }
    }

    fn read(found: &Record) -> Result<Self, ConnectorError> {
        check_restored(found)?;
        Self::from_base64(&record::decode::<String>(found)?)
    }

    fn to_base64(&self) -> String {
        STANDARD.encode(self.0)
    }

    fn from_base64(text: &str) -> Result<Self, ConnectorError> {
        let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| ConnectorError::Internal(format!("the cluster secret is not {SECRET_BYTES} bytes long")))
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }

    /// A 16-byte key for one purpose. Keys of different purposes are unrelated, so what one MAC shows says nothing of another.
    pub fn key(&self, purpose: &str) -> [u8; 16] {
        use siphasher::sip128::{Hasher128, SipHasher24};
        use std::hash::Hasher;
        let mut key = [0; 16];
        for (half, part) in self.0.chunks_exact(16).enumerate() {
            let mut hasher = SipHasher24::new_with_key(part.try_into().unwrap_or(&[0; 16]));
            hasher.write(purpose.as_bytes());
            hasher.write_u8(half as u8);
            for (byte, hashed) in key.iter_mut().zip(hasher.finish128().as_bytes()) {
                *byte ^= hashed;
            }
        }
        key
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_depend_on_the_purpose_and_on_every_byte_of_the_secret() {
        let mut seen = vec![Secret([7; 32]).key("ack"), Secret([7; 32]).key("page")];
        for at in 0..32 {
            let mut bytes = [7; 32];
            bytes[at] = 8;
            seen.push(Secret(bytes).key("ack"));
        }
        let count = seen.len();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), count);
        assert_eq!(Secret([7; 32]).key("ack"), Secret([7; 32]).key("ack"));
    }

    #[test]
    fn a_secret_does_not_show_itself() {
        assert_eq!(format!("{:?}", Secret([7; 32])), "Secret");
    }
}
