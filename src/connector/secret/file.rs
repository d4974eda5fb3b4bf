//! The signing secret, which is in a file on each node and never in the broker.

use std::path::Path;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    error::Unspecified,
    hmac,
};

use crate::util::text_file;

/// The broker has the secret's ID, against which a short secret could be guessed.
const MIN_BYTES: usize = 32;

#[derive(Clone)]
pub(crate) struct SigningSecret {
    key: hmac::Key,
    previous: Option<Box<Self>>,
}

/// Lets nodes compare their secrets.
pub(crate) struct SigningId {
    pub current: String,
    pub previous: Option<String>,
}

impl SigningSecret {
    /// The error does not quote the file.
    pub fn read(path: &Path) -> Result<Self, String> {
        Self::parse(&text_file::read(path).map_err(|error| error.to_string())?)
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        let mut lines = text.trim().lines().map(str::trim);
        let secret = lines.next().unwrap_or_default();
        if secret.len() < MIN_BYTES {
            return Err(format!("the secret must have at least {MIN_BYTES} random characters, as from `openssl rand -hex 32`"));
        }

        let key = |line: &str| hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes());
        let previous = lines.next().map(|line| Box::new(Self { key: key(line), previous: None }));
        if lines.next().is_some() {
            return Err(format!(
                "the file must have one line with at least {MIN_BYTES} random characters, and at most one more with the previous secret"
            ));
        }
        Ok(Self { key: key(secret), previous })
    }

    /// The secret that this one has replaced, from the file's second line. It serves only the push keys.
    pub fn previous(&self) -> Option<&Self> {
        self.previous.as_deref()
    }

    pub fn id(&self) -> SigningId {
        let id_of = |secret: &Self| hex::encode(&secret.derive("id").as_ref()[..8]);
        SigningId { current: id_of(self), previous: self.previous().map(id_of) }
    }

    pub fn token_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.derive("access token").as_ref())
    }

    /// Returns a random nonce, the ciphertext and its tag.
    pub fn encrypt(&self, mut data: Vec<u8>) -> Result<Vec<u8>, Unspecified> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        self.cipher()?.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)?;
        Ok([nonce.as_slice(), data.as_slice()].concat())
    }

    /// `None` if another secret has encrypted the data.
    pub fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let (nonce, data) = stored.split_first_chunk::<NONCE_LEN>()?;
        let mut data = data.to_vec();
        let plain = self.cipher().ok()?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut data).ok()?;
        Some(plain.to_vec())
    }

    fn cipher(&self) -> Result<LessSafeKey, Unspecified> {
        UnboundKey::new(&AES_256_GCM, self.derive("push keys").as_ref()).map(LessSafeKey::new)
    }

    fn derive(&self, purpose: &str) -> hmac::Tag {
        hmac::sign(&self.key, purpose.as_bytes())
    }
}
