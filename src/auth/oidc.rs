//! Identity providers (OpenID Connect): their signing keys, fetched, remembered and fetched again.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Once, Weak},
    time::Duration,
};

use jsonwebtoken::{DecodingKey, jwk::Jwk};
use parking_lot::RwLock;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};

use super::{AuthConfig, TokenError, jwt};
use crate::{
    model::text::with_causes,
    tls,
    util::{retry::Backoff, text_file},
};

/// Time a provider has to answer; a caller waits for it.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of a provider's answer: keys with their certificates take a few KiB each.
const MAX_ANSWER_BYTES: usize = 1024 * 1024;
/// Least time between two fetches: tokens with made-up key ids must not become load on the provider.
const MIN_REFRESH: Duration = Duration::from_secs(10);
/// Delays between fetches while a provider is failing.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), MIN_REFRESH);
/// Keys older than this are fetched again; if that fails, they stay in use.
const MAX_AGE: Duration = Duration::from_secs(3600);

/// A provider that is trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerSpec {
    /// The `iss` of its tokens.
    pub issuer: String,
    /// Where its keys are, a URL or the path of a file; by default its discovery document says so.
    pub keys: Option<String>,
}

impl IssuerSpec {
    /// Reads `ISSUER` or `ISSUER=KEYS`. Plain HTTP is for the own machine alone: who can change the answer can sign tokens.
    pub fn parse(text: &str) -> Option<Self> {
        let (issuer, keys) = text.split_once('=').map_or((text, None), |(issuer, keys)| (issuer, Some(keys.to_owned())));
        let fetchable = |url: &str| {
            url.strip_prefix("https://").is_some_and(|rest| !rest.is_empty())
                || url.strip_prefix("http://").is_some_and(|rest| {
                    let host = rest.split('/').next().unwrap_or_default();
                    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
                    matches!(host, "localhost" | "127.0.0.1" | "[::1]")
                })
        };
        let legal = match &keys {
            None => fetchable(issuer),
            Some(keys) => !issuer.is_empty() && (fetchable(keys) || !keys.contains("://") && !keys.is_empty()),
        };
        legal.then(|| Self { issuer: issuer.to_owned(), keys })
    }

    /// Fails if the keys are in a file that is unusable. A node reads the file only when it gets the provider's first token.
    pub(crate) fn check_key_file(&self) -> Result<(), String> {
        let Some(path) = self.keys.as_deref().filter(|keys| !keys.contains("://")) else { return Ok(()) };
        let invalid = |reason: String| format!("AUTH_OIDC_ISSUERS: {}: {reason}", text_file::path::shown(Path::new(path)));

        let text = read_key_file(path).map_err(invalid)?;
        serde_json::from_str::<KeySet>(&text).map(drop).map_err(|error| invalid(format!("not a JSON Web Key Set: {error}")))
    }
}

impl std::fmt::Display for IssuerSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.issuer)?;
        self.keys.iter().try_for_each(|keys| write!(f, "={keys}"))
    }
}

/// The providers that are trusted.
pub struct Issuers {
    issuers: Vec<Arc<Issuer>>,
}

struct Issuer {
    spec: IssuerSpec,
    client: reqwest::Client,
    /// Holds the bearer token for this provider. Read for every request, because Kubernetes rotates it.
    token_file: Option<PathBuf>,
    cache: RwLock<Option<(Instant, Keys)>>,
    /// Locked during a fetch, so that concurrent callers share its outcome.
    schedule: Arc<Mutex<Schedule>>,
    renewal: Once,
}

/// Public keys with their IDs.
type Keys = Vec<(Option<String>, DecodingKey)>;

struct Schedule {
    next_fetch: Instant,
    /// Present if the last fetch failed.
    outage: Option<Backoff>,
}

impl Issuers {
    /// Fails if the CA file or a token file is unusable. Keys are fetched on first use.
    pub fn new(options: &AuthConfig) -> Result<Self, String> {
        let builder = tls::http_client(&options.issuer_roots).map_err(|error| error.to_string())?;
        let client = builder.timeout(FETCH_TIMEOUT).build().map_err(|error| with_causes(&error))?;
        for (issuer, path) in &options.issuer_token_files {
            if !options.issuers.iter().any(|spec| spec.issuer == *issuer) {
                return Err(format!("AUTH_OIDC_TOKEN_FILES: {issuer} is not listed in AUTH_OIDC_ISSUERS"));
            }
            read_token(Path::new(path))?;
        }
        let issuer = |spec: &IssuerSpec| {
            let token_file = options.issuer_token_files.iter().find(|(issuer, _)| *issuer == spec.issuer);
            Arc::new(Issuer {
                spec: spec.clone(),
                client: client.clone(),
                token_file: token_file.map(|(_, path)| path.into()),
                cache: RwLock::default(),
                renewal: Once::new(),
                schedule: Arc::new(Mutex::new(Schedule { next_fetch: Instant::now(), outage: None })),
            })
        };
        Ok(Self { issuers: options.issuers.iter().map(issuer).collect() })
    }

    /// True for a provider that is trusted.
    pub fn knows(&self, issuer: &str) -> bool {
        self.issuers.iter().any(|known| known.spec.issuer == issuer)
    }

    /// Fetches a provider's discovery document. Also returns the HTTP client that trusts the provider.
    pub(super) async fn discover(&self, issuer: &str) -> Result<(Discovery, reqwest::Client), String> {
        let issuer = self.issuers.iter().find(|known| known.spec.issuer == issuer).ok_or("the issuer is not trusted")?;
        Ok((issuer.discover().await?, issuer.client.clone()))
    }

    /// The keys of a provider that may have signed a token with this key id.
    ///
    /// # Errors
    /// [`TokenError::Issuer`], [`TokenError::UnknownKey`], or [`TokenError::Provider`] if the key is not cached and the last
    /// fetch failed.
    pub async fn keys(&self, issuer: &str, key_id: Option<&str>) -> Result<Vec<DecodingKey>, TokenError> {
        let issuer = self.issuers.iter().find(|known| known.spec.issuer == issuer).ok_or(TokenError::Issuer)?;
        issuer.renewal.call_once(|| drop(crate::util::task::spawn(Issuer::renew(Arc::downgrade(issuer)))));

        let cached = issuer.find(key_id);
        if !cached.is_empty() {
            return Ok(cached);
        }
        let schedule = issuer.schedule.clone().lock_owned().await;
        // In its own task, so that the fetch completes even if this caller's deadline is shorter.
        let available = crate::util::task::spawn(issuer.clone().refresh(schedule)).await.unwrap_or(false);
        match issuer.find(key_id) {
            keys if !keys.is_empty() => Ok(keys),
            _ if available => Err(TokenError::UnknownKey),
            _ => Err(TokenError::Provider),
        }
    }
}

impl Issuer {
    fn find(&self, key_id: Option<&str>) -> Vec<DecodingKey> {
        let cache = self.cache.read();
        let fits = |id: &Option<String>| id.as_deref().zip(key_id).is_none_or(|(id, wanted)| id == wanted);
        cache.iter().flat_map(|(_, keys)| keys).filter(|(id, _)| fits(id)).map(|(_, key)| key.clone()).collect()
    }

    /// Replaces old keys in the background. No caller waits for that, and an idle node also learns that a key was revoked.
    async fn renew(issuer: Weak<Self>) {
        loop {
            tokio::time::sleep(MIN_REFRESH).await;
            let Some(issuer) = issuer.upgrade() else { return };

            let is_old = issuer.cache.read().as_ref().is_some_and(|(fetched, _)| fetched.elapsed() >= MAX_AGE);
            if is_old {
                let schedule = issuer.schedule.clone().lock_owned().await;
                issuer.refresh(schedule).await;
            }
        }
    }

    /// Fetches the keys if a fetch is due. Returns whether the latest fetch succeeded.
    async fn refresh(self: Arc<Self>, mut schedule: OwnedMutexGuard<Schedule>) -> bool {
        if Instant::now() >= schedule.next_fetch {
            let delay = match self.fetch().await {
                Ok(keys) => {
                    *self.cache.write() = Some((Instant::now(), keys));
                    schedule.outage = None;
                    MIN_REFRESH
                }
                Err(error) => {
                    tracing::warn!(issuer = self.spec.issuer, error, "cannot fetch the identity provider's keys");
                    schedule.outage.get_or_insert(BACKOFF).next_delay()
                }
            };
            schedule.next_fetch = Instant::now() + delay;
        }
        schedule.outage.is_none()
    }

    async fn fetch(&self) -> Result<Keys, String> {
        let location = match &self.spec.keys {
            Some(location) => location.clone(),
            None => self.discover().await?.jwks_uri,
        };
        let set: KeySet = self.read(&location).await?;
        Ok(set.keys.into_iter().filter_map(read_key).collect())
    }

    async fn discover(&self) -> Result<Discovery, String> {
        let url = format!("{}/.well-known/openid-configuration", self.spec.issuer.trim_end_matches('/'));
        let document: Discovery = self.read(&url).await?;
        if document.issuer != self.spec.issuer {
            return Err(format!("{url}: the document names a different issuer, {:?}", document.issuer));
        }
        if is_secure(&document.jwks_uri) { Ok(document) } else { Err(format!("{url}: jwks_uri must be an https URL")) }
    }

    /// Reads JSON from a URL or a file.
    async fn read<T: DeserializeOwned>(&self, location: &str) -> Result<T, String> {
        let text = if location.contains("://") { self.get(location).await } else { read_key_file(location) };
        text.and_then(|text| serde_json::from_str(&text).map_err(|e| e.to_string())).map_err(|e| format!("{location}: {e}"))
    }

    async fn get(&self, url: &str) -> Result<String, String> {
        let mut request = self.client.get(url);
        if let Some(path) = &self.token_file {
            request = request.bearer_auth(read_token(path)?);
        }
        let response = request.send().await.map_err(failed)?;
        match response.status().as_u16() {
            200..=299 => {}
            status @ (401 | 403) => {
                return Err(format!(
                    "HTTP status {status}; if the provider requires a bearer token, check AUTH_OIDC_TOKEN_FILES"
                ));
            }
            status => return Err(format!("HTTP status {status}")),
        }
        text_file::decode(&read_body(response).await?).map_err(|error| error.to_string())
    }
}

/// Whether a URL uses HTTPS or is on this host.
pub(super) fn is_secure(url: &str) -> bool {
    url.contains("://") && IssuerSpec::parse(&format!("x={url}")).is_some()
}

pub(super) fn failed(error: reqwest::Error) -> String {
    with_causes(&error.without_url())
}

pub(super) async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_ANSWER_BYTES {
            return Err(format!("the response is larger than {MAX_ANSWER_BYTES} bytes"));
        }
    }
    Ok(body)
}

fn read_token(path: &Path) -> Result<String, String> {
    let invalid = |reason: &str| format!("AUTH_OIDC_TOKEN_FILES: {}: {reason}", text_file::path::shown(path));
    let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;
    match text.trim() {
        token if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.to_owned()),
        _ => Err(invalid("the file must contain one bearer token")),
    }
}

/// The part of a discovery document that is of use.
#[derive(Deserialize)]
pub(super) struct Discovery {
    issuer: String,
    jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub userinfo_endpoint: Option<String>,
}

/// A JWK set (RFC 7517). Keys are parsed one by one, so that an unusable key does not hide the others.
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<serde_json::Value>,
}

fn read_key_file(path: &str) -> Result<String, String> {
    let text = text_file::read(path).map_err(|error| error.to_string())?;
    text_file::check_small(&text, "JSON Web Keys").map(|()| text)
}

fn read_key(json: serde_json::Value) -> Option<(Option<String>, DecodingKey)> {
    let jwk: Jwk = serde_json::from_value(jwt::without_nulls(json)).ok()?;
    let key = jwt::verification_key(&jwk)?;
    Some((jwk.common.key_id, key))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_provider_is_reached_over_tls_or_on_the_own_machine() {
        for text in [
            "https://accounts.example.com",
            "https://accounts.example.com/realms/shop",
            "http://localhost:8080/realms/shop",
            "http://127.0.0.1:1",
            "kubernetes/serviceaccount=/etc/keys.json",
            "https://kubernetes.default.svc=https://10.0.0.1/openid/v1/jwks",
        ] {
            assert_eq!(IssuerSpec::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "https://", "http://example.com", "http://localhost.example.com", "ftp://x", "x=", "=y", "x=http://y"] {
            assert_eq!(IssuerSpec::parse(text), None, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cached_key_is_used_during_a_fetch_and_revoked_without_a_request() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, r#"{"keys":[{"kty":"RSA","n":"AQAB","e":"AQAB"}]}"#).unwrap();
        let spec = IssuerSpec { issuer: "a".into(), keys: Some(file.path().display().to_string()) };
        let issuers = Issuers::new(&AuthConfig { issuers: vec![spec], ..AuthConfig::default() }).unwrap();
        assert!(issuers.keys("a", None).await.is_ok());

        let hanging_fetch = issuers.issuers[0].schedule.lock().await;
        tokio::time::sleep(2 * MAX_AGE).await;
        assert!(matches!(futures::FutureExt::now_or_never(issuers.keys("a", None)), Some(Ok(_))));

        std::fs::write(&file, r#"{"keys":[]}"#).unwrap();
        drop(hanging_fetch);
        tokio::time::sleep(MIN_REFRESH).await;
        assert_eq!(issuers.keys("a", None).await.err(), Some(TokenError::UnknownKey));
    }

    #[test]
    fn keys_that_do_not_sign_are_left_out() {
        let read = |text: &str| read_key(serde_json::from_str(text).unwrap());
        assert!(read(r#"{"kty":"RSA","n":"AQAB","e":"AQAB","use":"sig","alg":"RS256"}"#).is_some());
        assert!(read(r#"{"kty":"RSA","n":"AQAB","e":"AQAB","use":null,"alg":null,"kid":null,"crv":null}"#).is_some());
        assert!(read(r#"{"kty":"EC","crv":"P-256","x":"AQAB","y":"AQAB"}"#).is_some());
        assert!(read(r#"{"kty":"RSA","n":"AQAB","e":"AQAB","use":"enc"}"#).is_none());
        assert!(read(r#"{"kty":"RSA","n":"AQAB","e":"AQAB","use":"jwt-svid"}"#).is_some());
        assert!(read(r#"{"kty":"RSA","n":"AQAB","e":"AQAB","use":"x509-svid"}"#).is_none());
        assert!(read(r#"{"kty":"RSA","e":"AQAB"}"#).is_none());
        assert!(read(r#"{"kty":"oct","k":"AQAB"}"#).is_none());
    }
}
