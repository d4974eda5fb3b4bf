//! Authentication and authorization: token or certificate -> caller -> permission.
//!
//! Credentials come from keys that Landline issues ([`keys`]), identity providers (`oidc`) and client certificates. The
//! transport authenticates a request before it reads the body; the API asks [`Guard`] for each permission a call needs.

mod admission;
mod caller;
mod claims;
mod guard;
pub mod jwt;
mod key_usage;
pub mod keys;
mod oidc;
mod policy;
mod quotas;
mod requirements;
mod review;
mod roles;
pub(crate) mod sign_on;
mod token;

use std::{
    net::IpAddr,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use tonic::Code;

pub(crate) use admission::{AdmissionError, Requester};
pub use caller::{Caller, CallerRef};
pub(crate) use claims::{ClaimSettings, Profile};
pub(crate) use guard::AccessError;
pub use guard::{Guard, Need};
pub(crate) use key_usage::{KeyUsage, UsedKey};
pub use keys::{KeyFile, KeysError, Registry};
pub use oidc::IssuerSpec;
pub(crate) use policy::ACT_AS;
pub use policy::{MEMBERS, ProjectPolicies, is_member};
pub use quotas::{Cost, Creating};
pub(crate) use quotas::{QuotaError, overrides::ProjectLimits};
pub(crate) use requirements::{Requirements, parent};
pub(crate) use review::{Grant, Key, Review, resource::ResourceReview};
pub use token::GRANT;

use self::{
    claims::ClaimMappings,
    jwt::Unverified,
    keys::IssuedKey,
    oidc::Issuers,
    token::{LIFE_SECONDS, Statement, Tokens},
};
use crate::{
    audit::{Actor, AuditLog, Record, method},
    connector::{key_uses::KeyUses, operations::key_ledger::KeyLedger},
};

/// The `AUTH` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Requests are neither authenticated nor authorized.
    Off,
    /// Requests that `Enforce` would deny are logged and counted, but allowed.
    Audit,
    /// A request without valid credentials or the required permission is denied.
    Enforce,
}

/// The settings of authentication and authorization.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuthConfig {
    /// `None` means off, and is valid only on loopback addresses and without keys, administrators, issuers or grants.
    pub mode: Option<Mode>,
    /// The file of service accounts' public keys; empty for none.
    pub keys_file: PathBuf,
    /// Policies of projects; empty for none.
    pub policy_file: PathBuf,
    /// Members that may do everything in every project.
    pub admins: Vec<String>,
    pub issuers: Vec<IssuerSpec>,
    /// The audiences that an identity provider's token must have one of. Service account tokens can also use them.
    pub audiences: Vec<String>,
    /// CA certificates for identity providers, in addition to the system's; empty for none.
    pub issuer_roots: PathBuf,
    /// Issuers that require a bearer token for discovery, each with the path of the file that holds it.
    pub issuer_token_files: Vec<(String, String)>,
    pub claims: ClaimSettings,
    /// For the projects that have no quotas in the policy file.
    pub limits: ProjectLimits,
}

impl AuthConfig {
    pub fn mode(&self) -> Mode {
        self.mode.unwrap_or(Mode::Off)
    }
}

/// Why credentials are not valid. The text is for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("the request has no credentials")]
    Missing,
    #[error("the token is malformed")]
    Malformed,
    #[error("the token's signature is not valid")]
    Signature,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet; check for clock skew")]
    NotYet,
    #[error("the token's signing key is unknown")]
    UnknownKey,
    #[error("the token's issuer is not trusted")]
    Issuer,
    #[error("the token is for another audience")]
    Audience,
    #[error("the identity provider is unavailable")]
    Provider,
    #[error("a token that is signed with a service account key must expire within one hour")]
    Lifetime,
    #[error("the service account key has expired")]
    KeyExpired,
    #[error("the service account key has been revoked")]
    KeyRevoked,
}

impl TokenError {
    /// Whether the credentials could not be checked, so that a retry may succeed.
    pub fn is_temporary(self) -> bool {
        self == Self::Provider
    }
}

/// A service account token without an audience must have one of these scopes.
const SCOPES: [&str; 2] = ["https://www.googleapis.com/auth/cloud-platform", "https://www.googleapis.com/auth/pubsub"];
/// For Cloud Monitoring, it can also have one of these.
const MONITORING_SCOPES: [&str; 2] =
    ["https://www.googleapis.com/auth/monitoring", "https://www.googleapis.com/auth/monitoring.read"];
/// Hosts that Google's clients put into the audience of a token for this service, whatever address they call.
const OWN_HOSTS: [&str; 4] = ["pubsub.googleapis.com", "localhost", "127.0.0.1", "[::1]"];
/// Audiences of the assertions that Google's clients exchange for a token, whatever address they send them to.
const TOKEN_HOSTS: [&str; 3] = ["oauth2.googleapis.com", "accounts.google.com", "www.googleapis.com"];
/// Follows the name of a setting that suggests that access is restricted, on a node that has no mode.
pub(crate) const MODE_REQUIRED: &str =
    "restricts nothing by itself, so AUTH must be given: enforce, audit, or off to allow unauthenticated access";
/// The maximum lifetime of a self-signed token. Google's clients use one hour.
const MAX_LIFE_SECONDS: u64 = LIFE_SECONDS + jwt::SKEW_SECONDS;

/// The most keys that are tried for a token without a key ID. Each takes tens of microseconds.
const MAX_TRIED_KEYS: usize = 16;

/// The API that a request calls. A token that was signed for Cloud Monitoring is not valid for Pub/Sub.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Api {
    PubSub,
    Monitoring,
}

/// Checks credentials; one per process.
pub struct Authenticator {
    mode: Mode,
    registry: RwLock<Registry>,
    /// Increases when the registry changes, which invalidates the tokens that connections have cached.
    generation: AtomicU64,
    issuers: Issuers,
    mappings: ClaimMappings,
    audiences: Vec<String>,
    tokens: OnceLock<Tokens>,
    unauthenticated: AtomicU64,
    denied: AtomicU64,
    key_uses: Arc<KeyUses>,
    key_ledger: OnceLock<Arc<KeyLedger>>,
    pub(crate) audit_log: AuditLog,
}

/// A connection's verified credentials, so that a token is not verified again for every request.
#[derive(Default)]
pub struct Peer {
    /// The principal of the connection's client certificate.
    certificate: Option<Arc<Caller>>,
    address: Option<IpAddr>,
    seen: Mutex<Vec<Seen>>,
}

struct Seen {
    authorization: Box<[u8]>,
    caller: Arc<Caller>,
    generation: u64,
}

/// Tokens cached per connection. A client uses one, but a proxy can share a connection among several clients.
const SEEN_TOKENS: usize = 8;

impl Peer {
    /// `certificate` is the name in the client's verified certificate.
    pub fn new(certificate: Option<&str>) -> Self {
        Self { certificate: certificate.map(|name| Arc::new(Caller::certificate(name))), ..Self::default() }
    }

    /// Sets the remote address of a new connection, for the audit log.
    pub(crate) fn at(mut self, address: Option<IpAddr>) -> Self {
        self.address = address.map(|address| address.to_canonical());
        if let Some(caller) = self.certificate.as_mut().and_then(Arc::get_mut) {
            caller.address = self.address;
        }
        self
    }

    fn find(&self, authorization: &[u8], generation: u64) -> Option<Arc<Caller>> {
        let mut seen = self.seen.lock();
        let index = seen.iter().position(|seen| *seen.authorization == *authorization)?;
        let found = &seen[index];
        if found.generation == generation && !found.caller.has_expired(jwt::now()) {
            return Some(found.caller.clone());
        }
        seen.remove(index);
        None
    }

    fn remember(&self, authorization: &[u8], caller: &Arc<Caller>, generation: u64) {
        let mut seen = self.seen.lock();
        if seen.len() >= SEEN_TOKENS {
            seen.remove(0);
        }
        seen.push(Seen { authorization: authorization.into(), caller: caller.clone(), generation });
    }
}

impl Authenticator {
    /// Reads the keys. `advertised` is `ADVERTISED_ENDPOINT`, and can be empty. Fails if a file is unreadable or invalid.
    pub(crate) fn new(config: &AuthConfig, advertised: &str) -> Result<Self, String> {
        let registry = load(&config.keys_file).map_err(|e| e.to_string())?;
        let mut audiences = config.audiences.clone();
        if !advertised.is_empty() {
            audiences.push(advertised.to_owned());
        }
        Ok(Self {
            mode: config.mode(),
            registry: RwLock::new(registry),
            generation: AtomicU64::new(0),
            issuers: Issuers::new(config)?,
            mappings: ClaimMappings::new(&config.issuers, &config.claims)?,
            audiences,
            tokens: OnceLock::new(),
            unauthenticated: AtomicU64::new(0),
            denied: AtomicU64::new(0),
            key_uses: Arc::default(),
            key_ledger: OnceLock::new(),
            audit_log: AuditLog::default(),
        })
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// From now on, access tokens are issued and accepted under the cluster secret and the signing secret.
    pub(crate) fn use_secrets(
        &self,
        keyring: Arc<crate::connector::secret::Keyring>,
        signing: Option<Arc<crate::connector::secret::Signing>>,
    ) {
        let _ = self.tokens.set(Tokens { keyring, signing });
    }

    /// Replaces the registry. The tokens of removed keys are rejected immediately.
    pub fn replace_keys(&self, registry: Registry) {
        *self.registry.write() = registry;
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Fails if the caller's key has been revoked or has expired.
    pub(crate) fn check_key(&self, caller: &Caller) -> Result<(), TokenError> {
        let Some(id) = &caller.key_id else { return Ok(()) };
        let has_expired = self.registry.read().find(id).ok_or(TokenError::KeyRevoked)?.has_expired();
        if has_expired { Err(TokenError::KeyExpired) } else { Ok(()) }
    }

    pub(crate) fn keys(&self) -> Vec<IssuedKey> {
        self.registry.read().keys.clone()
    }

    /// The number of requests that lacked a permission, including those that audit mode allowed.
    pub fn denied(&self) -> u64 {
        self.denied.load(Ordering::Relaxed)
    }

    fn count_denied(&self) {
        self.denied.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests without valid credentials, including those that audit mode allowed.
    pub fn unauthenticated(&self) -> u64 {
        self.unauthenticated.load(Ordering::Relaxed)
    }

    /// Returns the caller if this connection has already verified its token or certificate.
    pub fn known(&self, authorization: Option<&[u8]>, peer: &Peer) -> Option<Arc<Caller>> {
        match authorization {
            Some(authorization) => {
                peer.find(authorization, self.generation.load(Ordering::Acquire)).inspect(|caller| self.note_use(caller))
            }
            None => peer.certificate.clone(),
        }
    }

    /// Identifies the caller. A token overrides a client certificate. In audit mode, invalid credentials count as anonymous.
    pub(crate) async fn identify(&self, authorization: Option<&[u8]>, peer: &Peer) -> Result<Arc<Caller>, TokenError> {
        self.identify_for(Api::PubSub, authorization, peer).await
    }

    pub(crate) async fn identify_for(
        &self,
        api: Api,
        authorization: Option<&[u8]>,
        peer: &Peer,
    ) -> Result<Arc<Caller>, TokenError> {
        let generation = self.generation.load(Ordering::Acquire);
        let checked = match (authorization, &peer.certificate) {
            (None, Some(caller)) => return Ok(caller.clone()),
            (None, None) => Err(TokenError::Missing),
            (Some(authorization), _) => match bearer(authorization) {
                Some(token) => self.check(token, api).await.map(|caller| Arc::new(caller.at(peer.address))),
                None => Err(TokenError::Malformed),
            },
        };
        match (checked.inspect(|caller| self.note_use(caller)), authorization) {
            // A remembered token is accepted for every API.
            (Ok(caller), Some(authorization)) if api == Api::PubSub => {
                peer.remember(authorization, &caller, generation);
                Ok(caller)
            }
            (Ok(caller), _) => Ok(caller),
            (Err(reason), _) => {
                self.unauthenticated.fetch_add(1, Ordering::Relaxed);
                if self.mode == Mode::Audit {
                    tracing::debug!(%reason, "audit: request without valid credentials");
                    return Ok(Arc::new(Caller::anonymous()));
                }

                self.record_rejection(reason, authorization.and_then(bearer).unwrap_or_default(), peer.address);
                Err(reason)
            }
        }
    }

    /// The record names the key only if it has expired, because its signature has been verified in that case.
    pub(crate) fn record_rejection(&self, reason: TokenError, token: &str, address: Option<IpAddr>) {
        let signer = if reason == TokenError::KeyExpired { self.claimed_signer(token) } else { None };
        let actor = signer.map_or_else(|| Actor::anonymous(address), |caller| caller.at(address).actor());

        let record = Record::new(actor, method::AUTHENTICATE, "");
        self.audit_log.deny(&record.with_outcome(Code::Unauthenticated, &reason.to_string()));
    }

    fn claimed_signer(&self, token: &str) -> Option<Caller> {
        let id = if Tokens::is_own(token) {
            self.tokens.get()?.read(token).ok()?.key
        } else {
            Unverified::decode(token).ok()?.header.kid?
        };
        self.registry.read().find(&id).map(|key| service_account(key, 0))
    }

    async fn check(&self, token: &str, api: Api) -> Result<Caller, TokenError> {
        if Tokens::is_own(token) {
            return self.check_own(token);
        }
        let unverified = Unverified::decode(token)?;
        if self.issuers.knows(&unverified.claims.iss) {
            return self.check_provider(unverified, &self.audiences).await;
        }
        let (claims, key) = self.verify_issued(unverified)?;
        let end = claims.valid_until(jwt::now())?;

        let is_monitoring = api == Api::Monitoring;
        let scoped =
            claims.scope.split(' ').any(|scope| SCOPES.contains(&scope) || is_monitoring && MONITORING_SCOPES.contains(&scope));
        let is_accepted =
            |audience: &str| self.is_own_audience(audience) || is_monitoring && self.is_monitoring_audience(audience);
        if claims.aud.iter().any(is_accepted) || claims.aud.iter().next().is_none() && scoped {
            Ok(service_account(&key, end))
        } else {
            Err(TokenError::Audience)
        }
    }

    /// Verifies an access token that Landline issued.
    fn check_own(&self, token: &str) -> Result<Caller, TokenError> {
        let statement = self.tokens.get().ok_or(TokenError::Provider)?.read(token)?;
        if statement.expires <= jwt::now() {
            return Err(TokenError::Expired);
        }
        let registry = self.registry.read();
        let key = registry.find(&statement.key).ok_or(TokenError::UnknownKey)?;
        if key.has_expired() { Err(TokenError::KeyExpired) } else { Ok(service_account(key, statement.expires)) }
    }

    /// Verifies a token that was signed with a service account key. Returns its claims and that key.
    fn verify_issued(&self, unverified: Unverified<'_>) -> Result<(jwt::Claims, IssuedKey), TokenError> {
        let key = {
            let registry = self.registry.read();
            let id = unverified.header.kid.as_deref();
            // Some clients omit the key ID, so the keys of the issuing account are tried.
            let fits = |key: &&IssuedKey| id.map_or(key.email == unverified.claims.iss, |id| key.id == id);
            let mut found = Err(TokenError::UnknownKey);
            for key in registry.keys.iter().filter(fits).take(MAX_TRIED_KEYS) {
                found = Err(TokenError::Signature);
                if key.public_key().is_some_and(|public| unverified.is_signed_by(&public)) {
                    found = Ok(key.clone());
                    break;
                }
            }
            found?
        };
        if key.has_expired() {
            return Err(TokenError::KeyExpired);
        }

        let claims = unverified.claims;
        if claims.iss != key.email || !claims.sub.is_empty() && claims.sub != key.email {
            return Err(TokenError::Issuer);
        }
        let now = jwt::now();
        if claims.exp.is_some_and(|end| end > (now + MAX_LIFE_SECONDS) as f64) {
            // A token of the permitted length expires this late only if the client's clock is ahead.
            let is_skewed = claims.iat.zip(claims.exp).is_some_and(|(start, end)| end - start <= MAX_LIFE_SECONDS as f64);
            return Err(if is_skewed { TokenError::NotYet } else { TokenError::Lifetime });
        }
        Ok((claims, key))
    }

    /// Verifies an identity provider's token.
    async fn check_provider(&self, unverified: Unverified<'_>, audiences: &[String]) -> Result<Caller, TokenError> {
        let keys = self.issuers.keys(&unverified.claims.iss, unverified.header.kid.as_deref()).await?;
        if !keys.iter().take(MAX_TRIED_KEYS).any(|key| unverified.verify(key)) {
            return Err(TokenError::Signature);
        }
        let claims = &unverified.claims;
        let end = claims.valid_until(jwt::now())?;
        if claims.sub.is_empty() {
            return Err(TokenError::Malformed);
        }
        // Only the configured audiences are accepted, because a provider also issues tokens for other services.
        if !claims.aud.iter().any(|audience| audiences.iter().any(|own| own == audience)) {
            return Err(TokenError::Audience);
        }
        let payload = unverified.payload().ok_or(TokenError::Malformed)?;
        let principals = self.mappings.principals(&claims.iss, &payload);
        Ok(Caller::subject_with(&claims.iss, &claims.sub, principals, end).with_display_name(claims::display_name(&payload)))
    }

    /// Whether the audience is a configured one, or a URL with one of this service's host names.
    fn is_own_audience(&self, audience: &str) -> bool {
        let host = host(audience);
        let bare = without_port(host);
        // The Java client omits the port.
        self.audiences.iter().any(|own| own == audience || own == host || without_port(own) == host)
            || OWN_HOSTS.contains(&bare)
            || bare.ends_with("-pubsub.googleapis.com")
            || bare.starts_with("pubsub.") && bare.ends_with(".rep.googleapis.com")
    }

    /// Whether the audience is Cloud Monitoring in a domain where this service is Pub/Sub.
    fn is_monitoring_audience(&self, audience: &str) -> bool {
        host(audience)
            .strip_prefix("monitoring.")
            .is_some_and(|domain| self.is_own_audience(&format!("https://pubsub.{domain}/")))
    }

    /// Exchanges a signed assertion for an access token. Returns the token and its lifetime in seconds.
    pub(crate) fn exchange_assertion(&self, assertion: &str) -> Result<(String, u64), TokenError> {
        let (claims, key) = self.verify_issued(Unverified::decode(assertion)?)?;
        let now = jwt::now();
        claims.valid_until(now)?;
        let is_token_address = |audience: &str| {
            let host = host(audience);
            audience.ends_with("/token") && (TOKEN_HOSTS.contains(&host) || self.is_own_audience(audience))
        };
        if !claims.aud.iter().any(is_token_address) {
            return Err(TokenError::Audience);
        }
        self.key_uses.note(&key.id);

        let tokens = self.tokens.get().ok_or(TokenError::Provider)?;
        Ok((tokens.write(&Statement { key: key.id, expires: now + LIFE_SECONDS }), LIFE_SECONDS))
    }

    /// Exchanges an identity provider's token (RFC 8693). Returns the access token and its lifetime in seconds.
    ///
    /// The access token is the verified subject token itself. Every node accepts it, and it cannot outlive either its own expiry
    /// or the trust in its issuer.
    pub(crate) async fn exchange_subject(&self, token: &str) -> Result<(String, u64), TokenError> {
        let caller = self.check_provider(Unverified::decode(token)?, &self.audiences).await?;
        let remaining = caller.expires.unwrap_or_default().saturating_sub(jwt::now());
        Ok((token.to_owned(), remaining.clamp(1, LIFE_SECONDS)))
    }
}

pub(crate) const KEYS_NOT_RELOADED: &str = "the new keys file can't be used; keeping the previous keys";

pub(crate) fn reload_keys(authenticator: &Authenticator, path: &std::path::Path) -> Result<(), KeysError> {
    let registry = load(path)?;
    tracing::info!(keys = registry.keys.len(), "reloaded the keys file");

    let changed = authenticator.registry.read().changed_ids(&registry);
    authenticator.replace_keys(registry);
    authenticator.audit_log.record(&Record::new(Actor::system("reload"), method::RELOAD_KEYS, "").with_fields(&changed));
    Ok(())
}

/// A connection caches a caller until its expiry plus the allowed clock skew. That must not outlast the key.
fn service_account(key: &IssuedKey, token_expires: u64) -> Caller {
    let key_expires = key.expires.map_or(u64::MAX, |end| end.saturating_sub(jwt::SKEW_SECONDS));
    Caller::service_account(&key.email, &key.id, token_expires.min(key_expires))
}

fn load(path: &std::path::Path) -> Result<Registry, KeysError> {
    if path.as_os_str().is_empty() { Ok(Registry::default()) } else { Registry::load(path) }
}

/// Whether an `Authorization` header has the form of a token, valid or not, as opposed to a password.
pub(crate) fn is_token(authorization: &[u8]) -> bool {
    bearer(authorization).is_some_and(|token| Tokens::is_own(token) || Unverified::decode(token).is_ok())
}

/// The token of an `Authorization` header.
fn bearer(authorization: &[u8]) -> Option<&str> {
    let (scheme, token) = std::str::from_utf8(authorization).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The host and port of a URL.
fn host(url: &str) -> &str {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or(url);
    rest.split('/').next().unwrap_or_default()
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests;
