//! The keys that encrypt messages, as `ENCRYPTION_KEYS_FILE` lists them.

mod file;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt};

use aws_lc_rs::digest::{SHA256, digest};

use super::projects::Projects;

/// Four path segments of at most 255 bytes and their collections; a bound against abuse.
const MAX_KEY_NAME_BYTES: usize = 1200;
pub(crate) const KEY_NAME_PATTERN: &str = "projects/*/locations/*/keyRings/*/cryptoKeys/*";

/// Identifies a secret without revealing it, also after the secret is destroyed. No two versions in a file have the same ID.
pub(crate) type KeyId = [u8; 8];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EncryptionKeys {
    /// By Google's key name.
    pub keys: BTreeMap<String, EncryptionKey>,
    /// For topics that name no key. It is in `keys`, and allows every project.
    pub default_key: Option<String>,
    /// The file has `default_key: none`. A file that merely lacks a default key may be an older copy.
    pub allows_plain_text: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncryptionKey {
    /// Oldest first, and never empty.
    pub versions: Vec<KeyVersion>,
    pub projects: Projects,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeyVersion {
    pub number: u32,
    pub id: KeyId,
    /// `None` if the version was explicitly destroyed.
    pub secret: Option<[u8; 32]>,
}

impl EncryptionKey {
    pub fn allows(&self, project: &str) -> bool {
        self.projects.allows(project)
    }
}

impl KeyVersion {
    pub fn generate(number: u32) -> Self {
        Self::new(number, rand::random())
    }

    pub fn new(number: u32, secret: [u8; 32]) -> Self {
        Self { number, id: fingerprint("landline key id", &secret), secret: Some(secret) }
    }
}

impl fmt::Debug for KeyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.secret.is_some() { "enabled" } else { "destroyed" };
        write!(f, "version {} ({}, {state})", self.number, hex::encode(self.id))
    }
}

/// Whether the name has the form of [`KEY_NAME_PATTERN`].
pub(crate) fn is_key_name(name: &str) -> bool {
    let parts: Vec<_> = name.split('/').collect();
    matches!(parts[..], ["projects", _, "locations", _, "keyRings", _, "cryptoKeys", _])
        && !parts.contains(&"")
        && name.len() <= MAX_KEY_NAME_BYTES
}

/// The first 8 bytes of the SHA-256 digest of the purpose and the value.
fn fingerprint(purpose: &str, value: &[u8]) -> [u8; 8] {
    let hash = digest(&SHA256, &[purpose.as_bytes(), value].concat());
    std::array::from_fn(|index| hash.as_ref()[index])
}
