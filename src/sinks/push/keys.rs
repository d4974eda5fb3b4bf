//! The keys that sign push tokens. They are a system record of the broker, so that every node signs with the same ones and
//! answers for those of the others. If the broker loses keys, the nodes that know them add them again: receivers have cached them.
//!
//! While every node has the same signing secret, new keys are encrypted with it, and the keys in plain text are retired as soon as
//! receivers allow. So are those of a replaced secret, which stay encrypted meanwhile.
//! When a node without that secret joins, the others store the keys in plain text again, so that it can sign.
//! If no running node can read them, a new key must sign at once, and the set is [in doubt](KeySet::is_in_doubt).

use std::{
    ops::Not,
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::{
    encoding::{AsDer, Pkcs8V1Der},
    rsa::{KeyPair, KeySize},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jsonwebtoken::jwk::Jwk;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{
    auth::jwt::SigningKey,
    broker::{Change, Effect, EngineError, Expect, Kind, Record},
    connector::{
        Connector, ConnectorError,
        cluster::records::{PUSH_KEYS, SECRET},
        record,
        secret::SigningSecret,
    },
};

/// A new key is drawn when the newest is this old; Google's are about as old.
const ROTATION_MS: u64 = 7 * 86_400_000;
/// Some verifiers remember the key set for this long, whatever [`JWKS_SECONDS`] says.
const CACHED_MS: u64 = 3_600_000;
/// A new key signs only after verifiers had the time to see it.
const LEAD_MS: u64 = 2 * CACHED_MS;
/// A key stays in the set for this long after its successor took over; its tokens live for an hour.
const REST_MS: u64 = 86_400_000;
/// The same for a key that archives may reveal, once a protected key has taken over.
const EXPOSED_REST_MS: u64 = 3_600_000;
/// The field of the record that has the encrypted keys.
const ENCRYPTED: &str = "encrypted";
/// How long verifiers may remember the key set, and so reject a key that had no lead time. Google's Java library subtracts five
/// minutes, and would fetch the set for every push if nothing remained.
pub const JWKS_SECONDS: u64 = 600;
/// How often the record is read again.
const REFRESH: Duration = Duration::from_secs(300);
/// Attempts while other nodes write the record.
const TRIES: usize = 8;

/// A key as stored.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    id: String,
    /// PKCS #8 in base64.
    pkcs8: String,
    created_ms: u64,
    /// The broker has never had the key in plain text.
    #[serde(skip)]
    is_encrypted: bool,
    /// Archives have the key under a secret that has since been replaced.
    #[serde(default, skip_serializing_if = "Not::not")]
    is_outdated: bool,
    /// When this key was created, verifiers may have cached a set without the key that signs.
    #[serde(default, skip_serializing_if = "Not::not")]
    follows_loss: bool,
}

impl Stored {
    /// Whether only the current secret reveals the key.
    fn is_protected(&self) -> bool {
        self.is_encrypted && !self.is_outdated
    }
}

/// A key that can sign.
struct Key {
    stored: Stored,
    private: SigningKey,
    public: Jwk,
}

/// Public halves, as RFC 7517 writes them.
#[derive(Serialize)]
pub struct Jwks<'a> {
    keys: Vec<&'a Jwk>,
}

/// All keys at a time.
pub struct KeySet {
    /// The oldest first.
    keys: Vec<Key>,
}

/// The keys of the store.
pub struct Keys {
    connector: Arc<Connector>,
    known: Mutex<Option<(Instant, Arc<KeySet>)>>,
}

impl Keys {
    pub fn new(connector: Arc<Connector>) -> Arc<Self> {
        Arc::new(Self { connector, known: Mutex::new(None) })
    }

    /// The keys now; draws and drops keys as their time comes.
    ///
    /// # Errors
    /// The broker's, or a record that can't be read.
    pub async fn current(self: &Arc<Self>) -> Result<Arc<KeySet>, ConnectorError> {
        let mut known = self.known.lock().await;
        if let Some((at, keys)) = &*known
            && at.elapsed() < REFRESH
        {
            return Ok(keys.clone());
        }

        let is_first_use = known.is_none();
        let keys = self.refresh(&mut known).await?;
        if is_first_use {
            self.follow();
        }
        Ok(keys)
    }

    /// What a node with peers does when the record changes.
    #[cfg(test)]
    pub(super) async fn reload(&self) {
        self.refresh(&mut *self.known.lock().await).await.unwrap();
    }

    fn follow(self: &Arc<Self>) {
        let keys = Arc::downgrade(self);
        let refresh = move || {
            let keys = keys.upgrade();
            async move {
                let Some(keys) = keys else { return Ok(()) };
                keys.refresh(&mut *keys.known.lock().await).await.map(drop)
            }
        };

        if self.connector.signing.is_some() {
            self.connector.supervisor.follow_records(SECRET, refresh.clone());
        }
        self.connector.supervisor.follow_records(PUSH_KEYS, refresh);
    }

    async fn refresh(&self, known: &mut Option<(Instant, Arc<KeySet>)>) -> Result<Arc<KeySet>, ConnectorError> {
        let known_keys = known.as_ref().map(|(_, set)| set.keys.as_slice()).unwrap_or_default();
        let loaded = self.load(known_keys).await?;
        let is_same = known_keys.iter().map(|key| &key.stored).eq(loaded.keys.iter().map(|key| &key.stored));

        // Cached tokens last only as long as their set, so it is replaced only if it has changed.
        let keys = match known.take() {
            Some((_, set)) if is_same => set,
            _ => Arc::new(loaded),
        };
        *known = Some((Instant::now(), keys.clone()));
        Ok(keys)
    }

    async fn load(&self, known: &[Key]) -> Result<KeySet, ConnectorError> {
        let broker = self.connector.engine();
        let own = self.connector.signing.as_ref().map(|signing| &signing.secret);
        for _ in 0..TRIES {
            let now_ms = self.connector.real_time_ms();
            let ((stored, used), expect) = match broker.get(Kind::System, PUSH_KEYS).await? {
                Some(found) => (decode(&found, own)?, Expect::Version(found.version)),
                None => ((Vec::new(), None), Expect::Absent),
            };
            let secret = match &self.connector.signing {
                Some(signing) => signing.for_push_keys(used).await?,
                None => None,
            };
            let may_encrypt = secret.is_some();
            let is_replaced = used.zip(secret).is_some_and(|(used, secret)| used.id().current != secret.id().current);

            let mut merged = merged(&stored, known);
            for key in &mut merged {
                key.is_encrypted &= may_encrypt;
                key.is_outdated = key.is_encrypted && (key.is_outdated || is_replaced);
            }

            let follows_loss = !matches!(expect, Expect::Absent) && shows_loss(&merged, now_ms);
            let mut next = rotated(&merged, now_ms, may_encrypt).await?.unwrap_or(merged);
            if follows_loss && let Some(new) = next.last_mut() {
                new.follows_loss = true;
            }
            if next == stored {
                return KeySet::read(&stored);
            }

            match broker.change(self.change(&stored, &next, expect, secret.or(own)).await?).await {
                Ok(_) => return KeySet::read(&next),
                // Another node was first.
                Err(EngineError::Conflict(_)) => {}
                // Pushes must continue, because they free space.
                Err(EngineError::Full(_)) if !stored.is_empty() => return KeySet::read(&stored),
                Err(error) => return Err(error.into()),
            }
        }
        Err(ConnectorError::Contended)
    }

    /// Keeps keys that another secret has encrypted, unless this node has encrypted keys of its own.
    async fn change(
        &self,
        stored: &[Stored],
        next: &[Stored],
        expect: Expect,
        secret: Option<&SigningSecret>,
    ) -> Result<Change, ConnectorError> {
        let (encrypted, plain): (Vec<&Stored>, Vec<&Stored>) = next.iter().partition(|key| key.is_encrypted);
        let change = Change::new(Kind::System, PUSH_KEYS.to_owned(), expect, Some(record::encode(&plain)?), Effect::None);
        let mut change = record::preserve_unknown_fields::<Vec<Stored>>(self.connector.engine().as_ref(), change).await?;

        if let (Some(secret), Some(body)) = (secret, &mut change.body)
            && stored.iter().chain(next).any(|key| key.is_encrypted)
        {
            let field = serde_json::to_vec(&encrypted).ok().and_then(|json| secret.encrypt(json).ok());
            let field = field.ok_or_else(|| ConnectorError::Internal("cannot encrypt the signing keys".into()))?;
            *body = record::with_field(body, ENCRYPTED, &STANDARD.encode(field))?;
        }
        Ok(change)
    }
}

/// The keys that a node with the secret `own` can read, oldest first, and the secret that has encrypted any of them.
fn decode<'a>(
    found: &Record,
    own: Option<&'a SigningSecret>,
) -> Result<(Vec<Stored>, Option<&'a SigningSecret>), ConnectorError> {
    let decrypt = |secret: &'a SigningSecret| {
        let encrypted = STANDARD.decode(record::field::<String>(found, ENCRYPTED)?).ok()?;
        let keys: Vec<Stored> = serde_json::from_slice(&secret.decrypt(&encrypted)?).ok()?;
        (!keys.is_empty()).then_some((keys, secret))
    };
    let (encrypted, used) = own.into_iter().chain(own.and_then(SigningSecret::previous)).find_map(decrypt).unzip();

    let mut keys: Vec<Stored> = record::decode(found)?;
    keys.extend(encrypted.into_iter().flatten().map(|key| Stored { is_encrypted: true, ..key }));
    keys.sort_by_key(|key| key.created_ms);
    Ok((keys, used))
}

/// The stored keys and those that only this node knows, oldest first.
fn merged(stored: &[Stored], known: &[Key]) -> Vec<Stored> {
    let lost = known.iter().map(|key| &key.stored).filter(|key| stored.iter().all(|other| other.id != key.id));
    let mut merged: Vec<_> = stored.iter().chain(lost).cloned().collect();
    merged.sort_by_key(|key| key.created_ms);
    merged
}

/// Whether a node that cannot decrypt the record's keys must sign, or has recently published a key of its own in their place. In both
/// cases, a new key is due.
fn shows_loss(keys: &[Stored], now_ms: u64) -> bool {
    keys.last().is_none_or(|newest| {
        !newest.is_encrypted && now_ms < newest.created_ms + LEAD_MS && keys.iter().any(|key| key.is_encrypted)
    })
}

/// What the keys should be now, if it is not what they are.
async fn rotated(stored: &[Stored], now_ms: u64, may_encrypt: bool) -> Result<Option<Vec<Stored>>, ConnectorError> {
    let replaces = |later: &Stored, key: &Stored| {
        let rest_ms = if later.is_protected() && !key.is_protected() { EXPOSED_REST_MS } else { REST_MS };
        now_ms >= later.created_ms + LEAD_MS + rest_ms
    };
    let is_over = |at: usize| stored[at + 1..].iter().any(|later| replaces(later, &stored[at]));
    let mut next: Vec<_> = (0..stored.len()).filter(|at| !is_over(*at)).map(|at| stored[at].clone()).collect();
    let due =
        stored.last().is_none_or(|newest| now_ms >= newest.created_ms + ROTATION_MS || (may_encrypt && !newest.is_protected()));
    if due {
        // It must sort last, also if another node's clock is ahead.
        let created_ms = stored.last().map_or(now_ms, |newest| now_ms.max(newest.created_ms + 1));
        next.push(Stored { is_encrypted: may_encrypt, ..draw(created_ms).await? });
    }
    Ok((due || next.len() < stored.len()).then_some(next))
}

/// Draws a key, which takes a moment.
async fn draw(now_ms: u64) -> Result<Stored, ConnectorError> {
    let drawn = tokio::task::spawn_blocking(move || {
        let pair = KeyPair::generate(KeySize::Rsa2048)?;
        let pkcs8 = AsDer::<Pkcs8V1Der<'_>>::as_der(&pair)?;
        Ok::<_, aws_lc_rs::error::Unspecified>(STANDARD.encode(pkcs8.as_ref()))
    })
    .await;
    let pkcs8 = match drawn {
        Ok(Ok(pkcs8)) => pkcs8,
        _ => return Err(ConnectorError::Internal("cannot generate a signing key".into())),
    };
    let id: [u8; 20] = rand::random();
    Ok(Stored { id: hex::encode(id), pkcs8, created_ms: now_ms, is_encrypted: false, is_outdated: false, follows_loss: false })
}

impl KeySet {
    fn read(stored: &[Stored]) -> Result<Self, ConnectorError> {
        Ok(Self { keys: stored.iter().map(Key::read).collect::<Result<_, _>>()? })
    }

    /// The public halves.
    pub fn jwks(&self) -> Jwks<'_> {
        Jwks { keys: self.keys.iter().map(|key| &key.public).collect() }
    }

    /// Whether verifiers may reject a token only because they have cached other keys.
    pub fn is_in_doubt(&self, now_ms: u64) -> bool {
        self.keys.iter().any(|key| key.stored.follows_loss && now_ms < key.stored.created_ms + CACHED_MS)
    }

    /// Signs claims: a compact JWT of RFC 7519.
    ///
    /// # Errors
    /// [`ConnectorError::Internal`].
    pub fn sign(&self, claims: &impl Serialize, now_ms: u64) -> Result<String, ConnectorError> {
        let fault = |what: &str| ConnectorError::Internal(format!("a push token can't be signed: {what}"));
        let known = |key: &&Key| now_ms >= key.stored.created_ms + LEAD_MS;
        let key = self.keys.iter().rev().find(known).or(self.keys.first()).ok_or_else(|| fault("there is no key"))?;
        key.private.sign(claims).map_err(|error| fault(&error.to_string()))
    }
}

impl Key {
    fn read(stored: &Stored) -> Result<Self, ConnectorError> {
        let corrupt = || ConnectorError::Internal(format!("the signing key {} is corrupt", stored.id));
        let pkcs8 = STANDARD.decode(&stored.pkcs8).map_err(|_| corrupt())?;
        let private = SigningKey::from_pkcs8(&stored.id, &pkcs8).ok_or_else(corrupt)?;
        Ok(Self { stored: stored.clone(), public: private.public_jwk().ok_or_else(corrupt)?, private })
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[tokio::test]
    async fn keys_rotate_and_sign_only_once_they_are_known() {
        let first = rotated(&[], 1000, false).await.unwrap().unwrap();
        assert_eq!(first.len(), 1);
        assert!(rotated(&first, 6 * DAY_MS, false).await.unwrap().is_none());
        let second = rotated(&first, 8 * DAY_MS, false).await.unwrap().unwrap();
        assert_eq!((second.len(), &second[0].id), (2, &first[0].id));
        let keys = KeySet::read(&second).unwrap();
        let kid = |now_ms| {
            let token = keys.sign(&serde_json::json!({}), now_ms).unwrap();
            let header = URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap();
            serde_json::from_slice::<serde_json::Value>(&header).unwrap()["kid"].as_str().unwrap().to_owned()
        };
        assert_eq!(kid(8 * DAY_MS), second[0].id);
        assert_eq!(kid(8 * DAY_MS + LEAD_MS), second[1].id);
        assert!(rotated(&second, 9 * DAY_MS, false).await.unwrap().is_none());
        let third = rotated(&second, 8 * DAY_MS + LEAD_MS + REST_MS, false).await.unwrap().unwrap();
        assert_eq!((third.len(), &third[0].id), (1, &second[1].id));
    }

    #[tokio::test]
    async fn an_encrypted_key_signs_after_its_lead_time_and_then_replaces_all_others() {
        let first = rotated(&[], 0, false).await.unwrap().unwrap();
        let plain = rotated(&first, ROTATION_MS, false).await.unwrap().unwrap();
        let start_ms = ROTATION_MS + LEAD_MS;
        let all = rotated(&plain, start_ms, true).await.unwrap().unwrap();
        assert_eq!(all.iter().map(|key| key.is_encrypted).collect::<Vec<_>>(), [false, false, true]);

        let keys = KeySet::read(&all).unwrap();
        let kid = |now_ms| jsonwebtoken::decode_header(keys.sign(&serde_json::json!({}), now_ms).unwrap()).unwrap().kid.unwrap();
        assert_eq!([kid(start_ms + LEAD_MS - 1), kid(start_ms + LEAD_MS)], [all[1].id.clone(), all[2].id.clone()]);

        let end_ms = start_ms + LEAD_MS + EXPOSED_REST_MS;
        assert!(rotated(&all, end_ms - 1, true).await.unwrap().is_none());
        assert!(rotated(&all, end_ms, true).await.unwrap().unwrap() == all[2..]);
    }

    #[tokio::test]
    async fn a_key_of_a_replaced_secret_is_retired_like_one_in_plain_text() {
        let outdated = Stored { is_encrypted: true, is_outdated: true, ..draw(0).await.unwrap() };
        let both = rotated(&[outdated], DAY_MS, true).await.unwrap().unwrap();
        assert_eq!(both.iter().map(Stored::is_protected).collect::<Vec<_>>(), [false, true]);

        let end_ms = DAY_MS + LEAD_MS + EXPOSED_REST_MS;
        assert!(rotated(&both, end_ms - 1, true).await.unwrap().is_none());
        assert!(rotated(&both, end_ms, true).await.unwrap().unwrap() == both[1..]);
    }

    #[test]
    fn revision_2_of_the_record_can_be_read() {
        let body = std::fs::read("tests/formats/push-keys-revision-2.json").unwrap().into();
        let found = Record { name: PUSH_KEYS.into(), version: 1, body };
        let read = |file: Option<String>| -> Vec<_> {
            let secret = file.map(|text| SigningSecret::parse(&text).unwrap());
            let (keys, _) = decode(&found, secret.as_ref()).unwrap();
            keys.iter().map(|key| (key.is_encrypted, key.is_outdated, key.follows_loss)).collect()
        };

        let all = [(false, false, true), (true, true, false), (true, false, false)];
        let (secret, other) = ("s".repeat(32), "o".repeat(32));
        assert_eq!(read(Some(format!("{other}\n{secret}"))), all);
        assert_eq!(read(Some(secret)), all);
        assert_eq!(read(Some(other)), all[..1]);
        assert_eq!(read(None), all[..1]);
    }

    #[test]
    fn a_loss_shows_as_no_key_or_as_a_recent_plain_key_after_an_encrypted_one() {
        let key = |is_encrypted| Stored {
            id: String::new(),
            pkcs8: String::new(),
            created_ms: 0,
            is_encrypted,
            is_outdated: false,
            follows_loss: false,
        };

        assert!(shows_loss(&[], 0));
        assert!(shows_loss(&[key(true), key(false)], LEAD_MS - 1));
        assert!(!shows_loss(&[key(true), key(false)], LEAD_MS));
        assert!(!shows_loss(&[key(false), key(true)], 0));
        assert!(!shows_loss(&[key(false), key(false)], 0));
    }

    #[tokio::test]
    async fn the_first_key_of_a_store_is_not_in_doubt() {
        let connector = Connector::open(crate::broker::embedded::Embedded::memory(), Default::default()).await.unwrap();
        assert!(!Keys::new(connector.clone()).current().await.unwrap().is_in_doubt(connector.real_time_ms()));
    }

    #[tokio::test]
    async fn a_token_is_verified_by_the_published_key() {
        let stored = rotated(&[], 1000, false).await.unwrap().unwrap();
        let keys = KeySet::read(&stored).unwrap();
        let token = keys.sign(&serde_json::json!({ "aud": "x" }), 1000).unwrap();
        let (text, signature) = token.rsplit_once('.').unwrap();
        let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
        let jwks = serde_json::to_value(keys.jwks()).unwrap();
        let number = |name: &str| URL_SAFE_NO_PAD.decode(jwks["keys"][0][name].as_str().unwrap()).unwrap();
        let key = RsaPublicKeyComponents { n: number("n"), e: number("e") };
        assert!(key.verify(&RSA_PKCS1_2048_8192_SHA256, text.as_bytes(), &signature).is_ok());
        assert!(key.verify(&RSA_PKCS1_2048_8192_SHA256, b"another text", &signature).is_err());
        assert_eq!(["kty", "alg", "use"].map(|name| jwks["keys"][0][name].as_str().unwrap()), ["RSA", "RS256", "sig"]);
        assert_eq!((&jwks["keys"][0]["kid"], &jwks["keys"][0]["e"]), (&stored[0].id.as_str().into(), &"AQAB".into()));
        assert_eq!(URL_SAFE_NO_PAD.decode(jwks["keys"][0]["n"].as_str().unwrap()).unwrap().len(), 256);
    }

    #[tokio::test]
    async fn all_nodes_of_a_store_have_the_same_keys() {
        let broker = crate::broker::embedded::Embedded::memory();
        let one = Keys::new(Connector::start(broker.clone(), Default::default(), Default::default()).await.unwrap());
        let other = Keys::new(Connector::start(broker, Default::default(), Default::default()).await.unwrap());
        let (one, other) = tokio::join!(one.current(), other.current());
        let shown = |keys: Arc<KeySet>| serde_json::to_string(&keys.jwks()).unwrap();
        assert_eq!(shown(one.unwrap()), shown(other.unwrap()));
    }
}
