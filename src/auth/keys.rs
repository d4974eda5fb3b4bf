//! Service-account keys that Landline issues.
//!
//! The public halves are in a file, the same on every node, that `landline keys` writes and running servers read again when
//! it changes. The private half is in the key file that the client gets, and nowhere else.

pub(crate) mod import;

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use aws_lc_rs::{
    encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der},
    rsa::{KeyPair, KeySize},
    signature::KeyPair as _,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::jwt::{PublicKey, SigningKey};
use crate::util::{platform, text_file};

/// The format of a file in which some key expires. Earlier releases must reject it, because they would ignore the expiry.
const FORMAT: u32 = 2;
const FORMAT_WITHOUT_EXPIRY: u32 = 1;
/// Characters of a line of PEM.
const PEM_LINE: usize = 64;
/// The end of the year 9999. A time in milliseconds is far beyond it.
const MAX_EXPIRY: u64 = 253_402_300_799;

/// Why keys can't be read, made or kept. Names files, never what they hold.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error("{path}: {source}", path = .0.display(), source = .1)]
    File(PathBuf, #[source] io::Error),
    #[error("{path}: {text}", path = .0.display(), text = .1)]
    Content(PathBuf, String),
    #[error("key operation failed: {0}")]
    Make(&'static str),
    #[error("key {0} not found")]
    Unknown(String),
}

/// One key's public half.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuedKey {
    /// What tokens name it by.
    pub id: String,
    /// Whose key it is; policies call its holder `serviceAccount:` and this.
    pub email: String,
    /// Seconds since the epoch.
    pub created: u64,
    /// Seconds since the epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<u64>,
    /// `SubjectPublicKeyInfo`, PEM.
    public_key: String,
}

impl IssuedKey {
    pub(crate) fn has_expired(&self) -> bool {
        self.expires.is_some_and(|end| end <= super::jwt::now())
    }

    fn check(&self) -> Result<(), String> {
        if self.public_key().is_none() {
            return Err(format!("the key {} has no public key in PEM form", self.id));
        }
        if self.expires.is_some_and(|end| end > MAX_EXPIRY) {
            return Err(format!("the key {} expires after the year 9999; `expires` must be in seconds since the epoch", self.id));
        }
        Ok(())
    }

    /// The key itself.
    pub fn public_key(&self) -> Option<PublicKey> {
        unpem(&self.public_key).map(PublicKey)
    }
}

#[derive(Deserialize)]
struct Stored<K = IssuedKey> {
    format: u32,
    keys: Vec<K>,
}

/// The public halves of all keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registry {
    pub keys: Vec<IssuedKey>,
}

impl Registry {
    /// Reads the file; without one there are no keys.
    ///
    /// # Errors
    /// When there is one that can't be read.
    pub fn load(path: &Path) -> Result<Self, KeysError> {
        let text = match text_file::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(KeysError::File(path.to_owned(), error)),
        };
        let content = |text: String| KeysError::Content(path.to_owned(), text);
        let stored: Stored<IgnoredAny> = serde_json::from_str(&text).map_err(|e| content(e.to_string()))?;
        if stored.format > FORMAT {
            return Err(content(format!(
                "unsupported version: the file has format {}, and this release reads formats up to {FORMAT}",
                stored.format
            )));
        }

        let stored: Stored = serde_json::from_str(&text).map_err(|e| content(e.to_string()))?;
        stored.keys.iter().try_for_each(IssuedKey::check).map_err(content)?;
        Ok(Self { keys: stored.keys })
    }

    /// If the file is corrupt, returns the keys in it that are still valid.
    ///
    /// # Errors
    /// If the file has a newer format, or cannot be read for another reason than a bad sector.
    pub(crate) fn salvage(path: &Path) -> Result<Option<Self>, KeysError> {
        let Err(error) = Self::load(path) else { return Ok(None) };
        let bytes = match fs::read(path) {
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Vec::new(),
            read => read.map_err(|error| KeysError::File(path.to_owned(), error))?,
        };
        let format = serde_json::from_slice::<serde_json::Value>(&bytes).ok().and_then(|file| file.get("format")?.as_u64());
        if format.is_some_and(|format| format > FORMAT.into()) {
            return Err(error);
        }
        let objects = (0..bytes.len()).filter(|at| bytes[*at] == b'{');
        let keys = objects.filter_map(|at| IssuedKey::deserialize(&mut serde_json::Deserializer::from_slice(&bytes[at..])).ok());
        Ok(Some(Self { keys: keys.filter(|key| key.check().is_ok()).collect() }))
    }

    /// The key of an id.
    pub fn find(&self, id: &str) -> Option<&IssuedKey> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// The IDs of the keys that `other` removes or adds, each after a minus or plus sign.
    pub(super) fn changed_ids(&self, other: &Self) -> Vec<String> {
        let removed = self.keys.iter().filter(|key| !other.keys.contains(key));
        let added = other.keys.iter().filter(|key| !self.keys.contains(key));
        removed.map(|key| format!("-{}", key.id)).chain(added.map(|key| format!("+{}", key.id))).collect()
    }

    /// Adds a key or updates its expiry. Fails if its ID belongs to another key or service account.
    pub(crate) fn add(&mut self, key: IssuedKey) -> Result<(), String> {
        match self.keys.iter_mut().find(|known| known.id == key.id) {
            None => self.keys.push(key),
            Some(known) if known.email == key.email && known.public_key() == key.public_key() => {
                known.expires = key.expires.or(known.expires);
            }
            Some(known) => {
                return Err(format!("the ID {} is already in use for a key of serviceAccount:{}", known.id, known.email));
            }
        }
        Ok(())
    }

    /// Changes the file: under a lock, and in one step for those who read it.
    ///
    /// # Errors
    /// When it can't be read or written, or the change itself fails.
    pub fn change(path: &Path, change: impl FnOnce(&mut Self) -> Result<(), KeysError>) -> Result<(), KeysError> {
        let failed = |error| KeysError::File(path.to_owned(), error);
        if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
            fs::create_dir_all(folder).map_err(failed)?;
        }
        let lock = File::create(path.with_extension("lock")).map_err(failed)?;
        rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).map_err(|e| failed(e.into()))?;
        let mut registry = Self::load(path)?;
        change(&mut registry)?;
        registry.store(path)
    }

    /// Replaces the file atomically.
    pub(crate) fn store(self, path: &Path) -> Result<(), KeysError> {
        let failed = |error| KeysError::File(path.to_owned(), error);
        let text = self.into_json()?;
        let next = path.with_extension("new");
        let mut file = File::create(&next).map_err(failed)?;
        file.write_all(text.as_bytes()).and_then(|()| platform::sync_all(&file)).map_err(failed)?;
        fs::rename(&next, path).map_err(failed)
    }

    /// The content of the file. Each key has one line, so that a diff or a merge conflict never splits a key.
    pub(crate) fn into_json(self) -> Result<String, KeysError> {
        let format = if self.keys.iter().any(|key| key.expires.is_some()) { FORMAT } else { FORMAT_WITHOUT_EXPIRY };
        let lines: Result<Vec<_>, _> =
            self.keys.iter().map(|key| serde_json::to_string(key).map(|line| format!("\n    {line}"))).collect();
        let lines = lines.map_err(|_| KeysError::Make("cannot encode the public keys"))?;

        Ok(format!("{{\n  \"format\": {format},\n  \"keys\": [{}\n  ]\n}}\n", lines.join(",")))
    }
}

/// A key file as Google's client libraries load it.
#[derive(Serialize, Deserialize)]
pub struct KeyFile {
    r#type: String,
    project_id: String,
    pub(crate) private_key_id: String,
    private_key: String,
    pub client_email: String,
    #[serde(default, deserialize_with = "super::jwt::nullable")]
    client_id: String,
    #[serde(default, deserialize_with = "super::jwt::nullable")]
    token_uri: String,
    // Keys of older days have none.
    #[serde(default, deserialize_with = "super::jwt::nullable")]
    pub(crate) universe_domain: String,
}

impl KeyFile {
    /// Makes a new key and answers both halves.
    ///
    /// # Errors
    /// [`KeysError::Make`].
    pub fn create(email: &str, project: &str, token_uri: &str) -> Result<(Self, IssuedKey), KeysError> {
        let pair = KeyPair::generate(KeySize::Rsa2048).map_err(|_| KeysError::Make("cannot generate an RSA key"))?;
        let private: Pkcs8V1Der<'_> = pair.as_der().map_err(|_| KeysError::Make("cannot encode the private key"))?;
        let public: PublicKeyX509Der<'_> =
            pair.public_key().as_der().map_err(|_| KeysError::Make("cannot encode the public key"))?;
        let id = format!("{:032x}", rand::random::<u128>());
        let file = Self {
            r#type: "service_account".into(),
            project_id: project.into(),
            private_key_id: id.clone(),
            private_key: pem("PRIVATE KEY", private.as_ref()),
            client_email: email.into(),
            client_id: id.clone(),
            token_uri: token_uri.into(),
            universe_domain: "googleapis.com".into(),
        };
        let public_key = pem("PUBLIC KEY", public.as_ref());
        Ok((file, IssuedKey { id, email: email.into(), created: super::jwt::now(), expires: None, public_key }))
    }

    /// Writes the file for its owner alone; it must not exist.
    ///
    /// # Errors
    /// [`KeysError::File`].
    pub fn write(&self, path: &Path) -> Result<(), KeysError> {
        use std::os::unix::fs::OpenOptionsExt;
        let failed = |error| KeysError::File(path.to_owned(), error);
        let mut text = serde_json::to_vec_pretty(self).map_err(|e| failed(e.into()))?;
        text.push(b'\n');
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
        file.write_all(&text).and_then(|()| platform::sync_all(&file)).map_err(failed)
    }

    /// Reads a file.
    ///
    /// # Errors
    /// [`KeysError::File`] or [`KeysError::Content`].
    pub fn read(path: &Path) -> Result<Self, KeysError> {
        let text = text_file::read(path).map_err(|e| KeysError::File(path.to_owned(), e))?;
        // The parser's own text could quote the key.
        let content = |_| KeysError::Content(path.to_owned(), "is not a service-account key in JSON form".into());
        serde_json::from_str(&text).map_err(content)
    }

    /// A token for an audience, signed with the key, good for an hour.
    ///
    /// # Errors
    /// When the private key is none.
    pub fn sign(&self, audience: &str) -> Result<String, KeysError> {
        let (email, now) = (&self.client_email, super::jwt::now());
        self.sign_claims(&serde_json::json!({"iss": email, "sub": email, "aud": audience, "iat": now, "exp": now + 3600}))
    }

    /// A token with any claims, signed with the key.
    pub(super) fn sign_claims(&self, claims: &serde_json::Value) -> Result<String, KeysError> {
        let key = unpem(&self.private_key).and_then(|der| SigningKey::from_pkcs8(&self.private_key_id, &der));
        key.and_then(|key| key.sign(claims).ok()).ok_or(KeysError::Make("the private key is not an RSA key in PKCS #8 form"))
    }
}

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let lines: Vec<_> = text.as_bytes().chunks(PEM_LINE).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// What a PEM text holds, whatever its label.
fn unpem(text: &str) -> Option<Vec<u8>> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let (labels, body): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with("-----"));
    (labels.len() == 2).then(|| STANDARD.decode(body.concat()).ok()).flatten()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::auth::jwt::Unverified;

    #[test]
    fn what_a_key_signs_is_verified_by_its_public_half_alone() {
        let (file, key) = KeyFile::create("a@example.com", "shop", "https://h/token").unwrap();
        let (_, other) = KeyFile::create("a@example.com", "shop", "https://h/token").unwrap();
        let token = file.sign("https://pubsub.googleapis.com/").unwrap();
        let unverified = Unverified::decode(&token).unwrap();
        assert_eq!(unverified.header.kid.as_deref(), Some(key.id.as_str()));
        assert_eq!(unverified.claims.iss, "a@example.com");
        assert!(unverified.is_signed_by(&key.public_key().unwrap()));
        assert!(!unverified.is_signed_by(&other.public_key().unwrap()));
        assert!(!serde_json::to_string(&key).unwrap().contains("PRIVATE"));
    }

    #[test]
    fn a_registry_keeps_what_is_added_and_refuses_a_newer_format() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sub/keys.json");
        assert_eq!(Registry::load(&path).unwrap(), Registry::default());
        let (file, key) = KeyFile::create("a@example.com", "shop", "https://h/token").unwrap();
        Registry::change(&path, |registry| {
            registry.keys.push(key.clone());
            Ok(())
        })
        .unwrap();
        assert_eq!(Registry::load(&path).unwrap().find(&key.id), Some(&key));
        fs::write(&path, r#"{"format":3,"keys":[]}"#).unwrap();
        assert!(Registry::load(&path).unwrap_err().to_string().contains("format 3"));

        let out = folder.path().join("key.json");
        file.write(&out).unwrap();
        assert!(file.write(&out).is_err(), "a key file is not overwritten");
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(&out).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(KeyFile::read(&out).unwrap().client_email, "a@example.com");
    }
}
