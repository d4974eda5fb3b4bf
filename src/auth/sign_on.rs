//! Single sign-on: OpenID Connect's authorization code flow with PKCE. The ID token is verified like a token on the API.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use oauth2::{
    AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, ExtraTokenFields, HttpRequest, HttpResponse,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, RefreshToken, RequestTokenError, Scope, StandardRevocableToken,
    StandardTokenResponse, TokenResponse, TokenUrl,
    basic::{BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse, BasicTokenType},
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::{sync::Mutex, time::Instant};

use super::{
    Authenticator, Caller,
    claims::{self, Profile},
    jwt::{self, Unverified},
    oidc,
};
use crate::{
    model::text::{clipped, with_causes},
    util::text_file,
};

/// Anyone can start a sign-in, so the result of discovery is reused for this long, even if it failed.
const DISCOVERY_REUSE: Duration = Duration::from_secs(10);
/// Longer than for other requests: a code or a rotating refresh token is spent even if its response is abandoned.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(20);
/// The errors of a token endpoint that concern the provider or the console's own credentials, and not the user.
/// `invalid_request` is not among them: Dex returns it for a refresh token that is revoked or expired.
const NOT_ABOUT_THE_USER: [&str; 5] =
    ["invalid_client", "unauthorized_client", "server_error", "temporarily_unavailable", "slow_down"];
/// Shorter text can occur in an error by chance.
const MIN_SECRET_BYTES: usize = 6;

type Response = StandardTokenResponse<IdToken, BasicTokenType>;
type Client = oauth2::Client<
    BasicErrorResponse,
    Response,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

#[derive(Debug, Serialize, Deserialize)]
struct IdToken {
    /// Optional in the response to a refresh token.
    id_token: Option<String>,
}

impl ExtraTokenFields for IdToken {}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SignOnError {
    /// The provider rejects the user.
    #[error("{0}")]
    Denied(String),
    /// The provider has not said whether the user has access.
    #[error("{0}")]
    Failed(String),
}

impl From<String> for SignOnError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

/// A user, as the provider has described them.
pub(crate) struct Identity {
    /// The first is the user's subject.
    pub members: Vec<String>,
    pub profile: Profile,
}

/// What is needed to ask the provider about a user again.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Tokens {
    access: String,
    refresh: Option<String>,
    /// The claims of the latest ID token, except those that UserInfo renews.
    claims: Map<String, Value>,
    /// Whether UserInfo has given the user a principal that the ID token did not.
    needs_user_info: bool,
    /// Of the access token or the ID token, whichever is shorter.
    pub lifetime_seconds: Option<u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct SignOnSettings {
    /// Empty if single sign-on is off.
    pub issuer: String,
    pub client_id: String,
    /// Empty for a public client.
    pub client_secret_file: PathBuf,
    /// In addition to `openid`.
    pub scopes: Vec<String>,
    /// The console's origin.
    pub console_url: String,
}

impl Default for SignOnSettings {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            client_id: String::new(),
            client_secret_file: PathBuf::new(),
            scopes: vec!["email".into(), "profile".into()],
            console_url: String::new(),
        }
    }
}

/// The secrets of one sign-in. The browser keeps them, so that any node can complete it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub state: String,
    nonce: String,
    verifier: String,
}

#[derive(Clone)]
struct Provider {
    authorization_url: AuthUrl,
    token_url: TokenUrl,
    user_info_url: Option<String>,
    http: reqwest::Client,
}

pub(crate) struct SignOn {
    pub settings: SignOnSettings,
    redirect_url: RedirectUrl,
    authenticator: Arc<Authenticator>,
    discovered: Mutex<Option<(Instant, Result<Provider, String>)>>,
}

impl SignOn {
    /// Checks the secret's file, and does not contact the provider.
    pub fn new(settings: SignOnSettings, authenticator: Arc<Authenticator>) -> Result<Self, String> {
        let redirect_url = RedirectUrl::new(format!("{}/login/callback", settings.console_url));
        let redirect_url = redirect_url.map_err(|error| format!("CONSOLE_URL: {error}"))?;

        let sign_on = Self { settings, redirect_url, authenticator, discovered: Mutex::default() };
        sign_on.secret()?;
        Ok(sign_on)
    }

    /// The console's host name.
    pub fn host(&self) -> &str {
        self.redirect_url.url().host_str().unwrap_or_default()
    }

    /// Returns the URL of the provider's sign-in page.
    pub async fn begin(&self) -> Result<(String, Attempt), String> {
        let provider = self.provider().await?;
        let client = self.client()?.set_auth_uri(provider.authorization_url);
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = CsrfToken::new_random().into_secret();

        let mut request = client
            .authorize_url(CsrfToken::new_random)
            .add_scope(Scope::new("openid".into()))
            .add_scopes(self.settings.scopes.iter().filter(|scope| *scope != "openid").cloned().map(Scope::new))
            .add_extra_param("nonce", nonce.clone())
            .set_pkce_challenge(challenge);
        if claims::is_google(&self.settings.issuer) {
            // Google has no `offline_access` scope, and issues a refresh token only after its consent page.
            request = request.add_extra_param("access_type", "offline").add_extra_param("prompt", "consent");
        }

        let (url, state) = request.url();
        Ok((url.into(), Attempt { state: state.into_secret(), nonce, verifier: verifier.into_secret() }))
    }

    /// Exchanges the code for an ID token, and verifies that. The caller must have compared the state.
    pub async fn complete(&self, attempt: Attempt, code: &str) -> Result<(Identity, Tokens), SignOnError> {
        let provider = self.provider().await?;
        let client = self.client()?.set_token_uri(provider.token_url.clone());
        let http = provider.http.clone();
        let transport = move |request| send(http.clone(), request);

        let request = client.exchange_code(AuthorizationCode::new(code.into()));
        let response = request.set_pkce_verifier(PkceCodeVerifier::new(attempt.verifier)).request_async(&transport).await;
        let response = response.map_err(|error| self.token_error(error, code))?;

        let mut tokens = Tokens::default();
        self.accept(&response, Some(&attempt.nonce), &mut tokens).await?;
        if tokens.claims.is_empty() {
            return Err(SignOnError::Failed("the provider's response has no ID token".into()));
        }

        let user_info = provider.user_info(&tokens).await;
        Ok((self.identify(&mut tokens, user_info), tokens))
    }

    /// Asks the provider about a user again. Store `tokens` even after an error: the refresh token may have changed.
    pub async fn renew(&self, tokens: &mut Tokens) -> Result<Identity, SignOnError> {
        let provider = self.provider().await?;
        let mut has_id_token = false;
        if let Some(refresh) = tokens.refresh.clone().map(RefreshToken::new) {
            let client = self.client()?.set_token_uri(provider.token_url.clone());
            let http = provider.http.clone();
            let transport = move |request| send(http.clone(), request);

            let response = client.exchange_refresh_token(&refresh).request_async(&transport).await;
            let response = response.map_err(|error| self.token_error(error, refresh.secret()))?;
            self.accept(&response, None, tokens).await?;
            has_id_token = response.extra_fields().id_token.is_some();
        }

        let identity = match provider.user_info(tokens).await {
            Err(SignOnError::Denied(why)) if tokens.refresh.is_none() => {
                return Err(SignOnError::Denied(format!("the provider issued no refresh token, and {why}")));
            }
            // The refresh has shown that the user has access, whatever UserInfo says.
            Err(error) if tokens.needs_user_info || !has_id_token => return Err(error.to_string().into()),
            user_info => self.identify(tokens, user_info),
        };

        if !has_id_token && self.has_expired_groups(tokens) {
            return Err(SignOnError::Failed("only the ID token has the groups, and the provider does not renew it".into()));
        }
        Ok(identity)
    }

    fn has_expired_groups(&self, tokens: &Tokens) -> bool {
        let claims = Value::Object(tokens.claims.clone());
        let has_groups = !self.authenticator.mappings.profile(&self.settings.issuer, &claims).groups.is_empty();
        has_groups && claims["exp"].as_f64().is_some_and(|expires| expires <= jwt::now() as f64)
    }

    /// Takes the tokens from a response, and the claims from its ID token.
    async fn accept(&self, response: &Response, nonce: Option<&str>, tokens: &mut Tokens) -> Result<(), SignOnError> {
        tokens.access.clone_from(response.access_token().secret());
        tokens.refresh = response.refresh_token().map(|token| token.secret().clone()).or(tokens.refresh.take());
        tokens.lifetime_seconds = response.expires_in().map(|lifetime| lifetime.as_secs()).or(tokens.lifetime_seconds);
        let Some(id_token) = &response.extra_fields().id_token else { return Ok(()) };

        let (claims, expires) = self.verify(id_token, nonce).await.map_err(|why| format!("the ID token is invalid: {why}"))?;
        if tokens.claims.get("sub").is_some_and(|subject| claims.get("sub") != Some(subject)) {
            return Err(SignOnError::Denied("the provider's new ID token is about another subject".into()));
        }

        let access_seconds = response.expires_in().map_or(u64::MAX, |lifetime| lifetime.as_secs());
        tokens.lifetime_seconds = Some(expires.saturating_sub(jwt::now()).min(access_seconds));
        tokens.claims = claims;
        Ok(())
    }

    /// Returns the token's claims and its expiry. The token in the response to a refresh token needs no nonce.
    pub(super) async fn verify(&self, id_token: &str, nonce: Option<&str>) -> Result<(Map<String, Value>, u64), String> {
        let SignOnSettings { issuer, client_id, .. } = &self.settings;
        let token = Unverified::decode_of_any_size(id_token).map_err(|error| error.to_string())?;
        let claims = token.payload().unwrap_or_default();

        if claims["iss"] != *issuer {
            return Err(format!("its issuer is {}, not CONSOLE_OIDC_ISSUER", clipped(&claims["iss"].to_string())));
        }
        if nonce.is_some_and(|nonce| claims["nonce"] != nonce) || claims.get("azp").is_some_and(|party| *party != *client_id) {
            return Err("it was issued for another sign-in or another client".into());
        }
        let caller =
            self.authenticator.check_provider(token, std::slice::from_ref(client_id)).await.map_err(|error| error.to_string())?;
        Ok((claims.as_object().cloned().unwrap_or_default(), caller.expires.unwrap_or_default()))
    }

    fn identify(&self, tokens: &mut Tokens, user_info: Result<Map<String, Value>, SignOnError>) -> Identity {
        let issuer = &self.settings.issuer;
        let mappings = &self.authenticator.mappings;
        let from_token = mappings.principals(issuer, &Value::Object(tokens.claims.clone()));
        let (claims, failure) = match user_info {
            Ok(more) => (tokens.merge(more), None),
            Err(error) => (tokens.claims.clone(), Some(format!("Only the ID token's claims are used, because {error}."))),
        };
        let claims = Value::Object(claims);

        let mut profile = mappings.profile(issuer, &claims);
        profile.notes.extend(failure);
        if tokens.refresh.is_none() {
            let note = "The provider issued no refresh token, so the session ends when the access token expires. \
                        It may need offline_access in CONSOLE_OIDC_SCOPES.";
            profile.notes.push(note.into());
        }

        let subject = claims["sub"].as_str().unwrap_or_default();
        let principals = mappings.principals(issuer, &claims);
        tokens.needs_user_info = principals != from_token;

        let caller = Caller::subject_with(issuer, subject, principals, 0);
        Identity { members: caller.members().into(), profile }
    }

    /// A provider's description can quote the `grant` or the client's secret.
    fn token_error(&self, error: RequestTokenError<io::Error, BasicErrorResponse>, grant: &str) -> SignOnError {
        let response = match error {
            RequestTokenError::ServerResponse(response) => response,
            // The parser's error can quote a token.
            RequestTokenError::Parse(..) => return SignOnError::Failed("the token endpoint's response is invalid".into()),
            RequestTokenError::Request(error) => return format!("the token request failed: {}", with_causes(&error)).into(),
            RequestTokenError::Other(why) => return format!("the token request failed: {why}").into(),
        };

        let client_secret = self.secret().ok().flatten().unwrap_or_default();
        let secrets = [grant, &client_secret].into_iter().filter(|secret| secret.len() >= MIN_SECRET_BYTES);
        let text = secrets.fold(response.to_string(), |text, secret| text.replace(secret, "[redacted]"));

        let why = format!("the provider returned {}", clipped(&text));
        if NOT_ABOUT_THE_USER.contains(&response.error().as_ref()) { SignOnError::Failed(why) } else { SignOnError::Denied(why) }
    }

    fn client(&self) -> Result<Client, String> {
        let client = Client::new(ClientId::new(self.settings.client_id.clone())).set_redirect_uri(self.redirect_url.clone());
        Ok(match self.secret()? {
            Some(secret) => client.set_client_secret(ClientSecret::new(secret)),
            None => client,
        })
    }

    /// Reads the file every time, so that the secret can be rotated.
    fn secret(&self) -> Result<Option<String>, String> {
        let path = &self.settings.client_secret_file;
        if path.as_os_str().is_empty() {
            return Ok(None);
        }

        let invalid = |why: &str| {
            let path = text_file::path::shown(path);
            format!("CONNECTORS_GCP_CONSOLE_OIDC_CLIENT_SECRET_FILE={path:?}: must be the path of a file, or empty: {why}")
        };
        let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;
        match text.trim() {
            secret if secret.lines().count() == 1 => Ok(Some(secret.into())),
            _ => Err(invalid("the file must contain the secret on one line")),
        }
    }

    async fn provider(&self) -> Result<Provider, String> {
        let mut discovered = self.discovered.lock().await;
        if let Some((_, result)) = discovered.as_ref().filter(|(at, _)| at.elapsed() < DISCOVERY_REUSE) {
            return result.clone();
        }

        let result = self.discover().await;
        *discovered = Some((Instant::now(), result.clone()));
        result
    }

    async fn discover(&self) -> Result<Provider, String> {
        let (document, http) = self.authenticator.issuers.discover(&self.settings.issuer).await?;
        let secure = |url: Option<String>| url.filter(|url| oidc::is_secure(url));

        let authorization_url = secure(document.authorization_endpoint).and_then(|url| AuthUrl::new(url).ok());
        let token_url = secure(document.token_endpoint).and_then(|url| TokenUrl::new(url).ok());
        let (authorization_url, token_url) = authorization_url
            .zip(token_url)
            .ok_or("the provider's authorization_endpoint and token_endpoint must be https URLs")?;
        Ok(Provider { authorization_url, token_url, user_info_url: secure(document.userinfo_endpoint), http })
    }
}

impl Provider {
    /// In the code flow, a provider may return claims only from its UserInfo endpoint.
    async fn user_info(&self, tokens: &Tokens) -> Result<Map<String, Value>, SignOnError> {
        let failed = |why: String| SignOnError::Failed(format!("the UserInfo request failed: {why}"));
        let url = self.user_info_url.as_ref().ok_or_else(|| SignOnError::Denied("there is no UserInfo endpoint".into()))?;

        let response = self.http.get(url).bearer_auth(&tokens.access).send().await.map_err(oidc::failed).map_err(failed)?;
        match response.status().as_u16() {
            200..=299 => {}
            400 | 401 | 403 => return Err(SignOnError::Denied("the UserInfo endpoint rejects the access token".into())),
            status => return Err(failed(format!("HTTP status {status}"))),
        }

        let body = oidc::read_body(response).await.map_err(failed)?;
        let mut claims: Map<String, Value> =
            serde_json::from_slice(&body).map_err(|_| failed("the response is not a JSON object".into()))?;
        if claims.remove("sub").as_ref() != tokens.claims.get("sub") {
            return Err(failed("the response is about another subject".into()));
        }
        Ok(claims)
    }
}

impl Tokens {
    /// Returns the ID token's claims, and those of UserInfo that it lacks.
    fn merge(&mut self, mut user_info: Map<String, Value>) -> Map<String, Value> {
        let mut claims = self.claims.clone();
        claims.retain(|_, value| !value.is_null());
        user_info.retain(|_, value| !value.is_null());

        // `email_verified` is about the address from the same source.
        if user_info.get("email") != claims.get("email")
            && (claims.contains_key("email") || claims.contains_key("email_verified"))
        {
            user_info.remove("email");
            user_info.remove("email_verified");
        }

        // The next check may bring no ID token. A group that UserInfo no longer lists must not survive here.
        self.claims.retain(|name, _| name == "email" || !user_info.contains_key(name));

        user_info.extend(claims);
        user_info
    }
}

async fn send(http: reqwest::Client, request: HttpRequest) -> io::Result<HttpResponse> {
    let failed = |error| io::Error::other(oidc::failed(error));
    let mut request = reqwest::Request::try_from(request).map_err(failed)?;
    *request.timeout_mut() = Some(TOKEN_TIMEOUT);
    let response = http.execute(request).await.map_err(failed)?;

    let status = response.status();
    let mut converted = HttpResponse::default();
    *converted.status_mut() = status;
    converted.headers_mut().clone_from(response.headers());

    // Other statuses come from a proxy or an overloaded provider, whatever the body says.
    if !matches!(status.as_u16(), 200 | 400 | 401 | 403) {
        return Err(io::Error::other(format!("HTTP status {}", status.as_u16())));
    }
    *converted.body_mut() = with_numeric_lifetime(oidc::read_body(response).await.map_err(io::Error::other)?);
    Ok(converted)
}

/// Entra ID can send `expires_in` as text, which the oauth2 crate rejects.
fn with_numeric_lifetime(body: Vec<u8>) -> Vec<u8> {
    let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&body) else { return body };
    if let Some(lifetime) = fields.get_mut("expires_in") {
        let seconds = lifetime.as_f64().or_else(|| lifetime.as_str()?.trim().parse().ok());
        *lifetime = seconds.filter(|seconds| *seconds > 0.0).map(|seconds| seconds as u64).into();
    }
    Value::Object(fields).to_string().into_bytes()
}
