//! Authentication for the console and the admin API: host names, the password, principals, sessions and CSRF checks.

pub(super) mod operators;
pub(super) mod sessions;

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use http::{HeaderMap, HeaderValue, StatusCode, header};

use self::{
    operators::{Operator, Operators, Refusal},
    sessions::{Resumed, Sessions},
};
use super::{
    Admin,
    access::Access,
    http::{
        peer::Peer,
        response::{Failure, Response},
    },
};
use crate::auth::{Caller, Mode, is_token, sign_on::SignOn};

/// The cookie of a session.
pub const COOKIE: &str = "landline_console";
pub const SIGN_IN: &str =
    "Send the console's password as Authorization: Bearer, or sign in. With AUTH=enforce, a token also works.";
/// Parts of the names of headers that proxies, tunnels and load balancers add. Browsers and HTTP clients send none of them.
const PROXY_HEADER_PARTS: &[&str] = &[
    "forward",
    "proxy",
    "-ip",
    "clientip",
    "x-real-",
    "x-original",
    "x-remote-",
    "x-client-",
    "x-scheme",
    "x-url-scheme",
    "x-ssl-",
    "front-end-https",
    "x-request-start",
    "x-auth-request-",
    "cdn-loop",
    "cf-ray",
    "cf-visitor",
    "cf-access-",
    "cloudfront-",
    "fastly-",
    "fly-",
    "ngrok-",
    "tailscale-",
    "l5d-",
    "x-amzn-",
    "x-appgw-",
    "x-arr-",
    "x-azure-",
    "x-envoy-",
    "x-goog-iap-",
    "x-varnish",
];

/// What the console obeys.
#[derive(Debug, Clone, Default)]
pub struct ConsoleOptions {
    /// File of the operators' password; empty leaves the console read-only.
    pub password_file: PathBuf,
    /// Names the console is reached by, beside addresses and localhost; lower case.
    pub hosts: Vec<String>,
}

/// The console's state. One per process.
pub struct Console {
    pub(super) operators: Option<Operators>,
    pub(super) sign_on: Option<Arc<SignOn>>,
    hosts: Vec<String>,
    /// The admin API shows messages although the node has no password.
    has_open_messages: bool,
    /// Credentials are required although the node has neither a password nor single sign-on.
    is_closed: bool,
}

impl Console {
    /// Reads the password.
    ///
    /// # Errors
    /// What is wrong with its file.
    pub fn open(options: &ConsoleOptions) -> Result<Self, String> {
        let has_password = !options.password_file.as_os_str().is_empty();
        let operators = has_password.then(|| Operators::open(&options.password_file)).transpose()?;
        Ok(Self::new(operators, options.hosts.clone()))
    }

    /// A console and admin API that give everyone full access, for the emulator.
    pub(crate) fn unrestricted(hosts: Vec<String>) -> Self {
        Self::new(Some(Operators::unrestricted()), hosts)
    }

    fn new(operators: Option<Operators>, hosts: Vec<String>) -> Self {
        Self { operators, sign_on: None, hosts, has_open_messages: false, is_closed: false }
    }

    pub(crate) fn with_sign_on(mut self, sign_on: Option<SignOn>) -> Self {
        self.hosts.extend(sign_on.iter().map(|sign_on| sign_on.host().to_owned()));
        Self { sign_on: sign_on.map(Arc::new), ..self }
    }

    pub(crate) fn with_required_credentials(self, is_closed: bool) -> Self {
        Self { is_closed, ..self }
    }

    /// Whether anyone who reaches the admin address sees the resources of every project.
    pub(crate) fn is_public(&self) -> bool {
        self.operators.is_none() && self.sign_on.is_none() && !self.is_closed
    }

    pub(super) fn requires_credentials(&self, peer: &Peer) -> bool {
        !self.is_public() || peer.is_on_console_address
    }

    /// Lets everyone peek and tail if no password is set. For a node whose Pub/Sub API allows the same users as much.
    pub(crate) fn with_open_messages(self, has_open_messages: bool) -> Self {
        Self { has_open_messages, ..self }
    }

    /// Reads the password again, to be called when its file changed.
    ///
    /// # Errors
    /// What is wrong with the file; the former password stays in use then.
    pub fn reread(&self) -> Result<(), String> {
        self.operators.as_ref().map_or(Ok(()), Operators::reread)
    }
}

impl Admin {
    /// Fails without single sign-on, or before the broker is open.
    pub(super) fn sessions(&self) -> Result<Sessions, Failure> {
        let sign_on = self.console.sign_on.clone();
        let sign_on = sign_on.ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "This node has no single sign-on."))?;
        let connector = self.connector().ok_or_else(Failure::not_ready)?;
        Ok(Sessions { broker: connector.engine().clone(), sign_on, checks: connector.supervisor.tracker() })
    }

    pub(super) async fn resume_session(&self, headers: &HeaderMap) -> Result<Resumed, Failure> {
        match session(headers).filter(|_| self.console.sign_on.is_some()) {
            Some(token) => Ok(self.sessions()?.resume(token).await?),
            None => Ok(Resumed::Unknown),
        }
    }

    /// Ends a session for an administrator, and describes that.
    pub(super) async fn end_session(&self, id: &str) -> Result<String, Failure> {
        let session = self.sessions()?.end(id, "an administrator ended it").await?;
        let session = session.ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "The session does not exist or has ended."))?;

        let name = session.profile.display_name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
        Ok(format!("The session of {}{name} was ended.", session.subject()))
    }
}

/// Whether the console answers for a host. Addresses and localhost always: a page of somebody else can have a name of its own
/// resolve to this server, but then the browser names that. Other names have to be set.
pub fn is_own_host(headers: &HeaderMap, names: &[String]) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.parse::<IpAddr>().is_ok() || names.contains(&name)
}

pub fn check_host(console: &Console, headers: &HeaderMap) -> Result<(), Failure> {
    let text = "The console accepts only IP addresses, localhost and the host names in CONNECTORS_GCP_ADMIN_HOSTS.";
    if is_own_host(headers, &console.hosts) { Ok(()) } else { Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, text)) }
}

/// Checks the host name and credentials of an API request. Returns `None` if the console is read-only.
pub async fn admit(admin: &Admin, headers: &HeaderMap, peer: &Peer) -> Result<Option<Operator>, Failure> {
    check_host(&admin.console, headers)?;
    match identify(admin, headers, peer).await? {
        None if admin.console.requires_credentials(peer) => Err(Failure::new(StatusCode::UNAUTHORIZED, SIGN_IN)),
        operator => Ok(operator),
    }
}

/// Whether an admitted request without an operator may read messages. One from another site or through a proxy may not.
pub(crate) fn may_read_messages(console: &Console, headers: &HeaderMap) -> bool {
    console.has_open_messages && !is_proxied(headers) && check_origin(console, headers).is_ok()
}

fn is_proxied(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name == header::VIA || PROXY_HEADER_PARTS.iter().any(|part| name.as_str().contains(part)))
}

/// The current access of an admitted request, or `None` if its password or session has become invalid. This does not count as
/// a sign-in attempt.
pub async fn current_access(
    admin: &Admin,
    operator: Option<&Operator>,
    headers: &HeaderMap,
    peer: IpAddr,
) -> Result<Option<Access>, Failure> {
    Ok(match operator {
        Some(Operator { session: Some(_), .. }) => signed_on(admin, headers, peer).await?.map(|operator| operator.access),
        Some(Operator { access: Access::Unrestricted, .. }) if is_password_revoked(&admin.console, headers) => None,
        _ => Some(Operator::access_of(operator)),
    })
}

fn is_password_revoked(console: &Console, headers: &HeaderMap) -> bool {
    console.operators.as_ref().filter(|operators| operators.has_password()).is_some_and(|operators| match bearer(headers) {
        Some(password) => !operators.is_password(password),
        None => session(headers).and_then(|token| operators.of_session(token)).is_none(),
    })
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    str::from_utf8(headers.get(header::AUTHORIZATION)?.as_bytes()).ok()?.strip_prefix("Bearer ").map(str::trim)
}

/// What the cookie of a session holds.
pub fn session(headers: &HeaderMap) -> Option<&str> {
    cookie(headers, COOKIE)
}

pub fn cookie<'h>(headers: &'h HeaderMap, wanted: &str) -> Option<&'h str> {
    cookies(headers).find(|(name, _)| *name == wanted).map(|(_, value)| value)
}

/// Names and values. Browsers send the oldest first.
pub fn cookies(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='))
}

/// Sets the cookie of a session, or with an empty one takes it away.
pub fn set_session(to: &mut Response, token: &str, secure: bool) {
    set_cookie(to, COOKIE, token, "SameSite=Strict", secure);
}

/// An empty value removes the cookie.
pub fn set_cookie(to: &mut Response, name: &str, value: &str, attributes: &str, secure: bool) {
    let secure = if secure { "; Secure" } else { "" };
    let age = if value.is_empty() { "; Max-Age=0" } else { "" };
    if let Ok(cookie) = HeaderValue::from_str(&format!("{name}={value}; Path=/; HttpOnly; {attributes}{secure}{age}")) {
        to.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// Identifies the caller by a bearer token or password, a session or a client certificate, in this order.
///
/// # Errors
/// If the credentials are rejected and the address requires some.
pub async fn identify(admin: &Admin, headers: &HeaderMap, peer: &Peer) -> Result<Option<Operator>, Failure> {
    let operators = admin.console.operators.as_ref();
    if operators.is_some_and(|operators| !operators.has_password()) {
        // With an empty token, changes are still subject to the origin check.
        return Ok(Some(Operator::new("developer", Some(String::new()), Access::Unrestricted)));
    }

    // The other modes allow every request, so they must not stand in for the password.
    let authenticator = admin.authenticator().filter(|authenticator| authenticator.mode() == Mode::Enforce);
    let token = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes).filter(|header| is_token(header));
    let password = operators.zip(bearer(headers));

    // Tokens neither count toward the password's lockout nor are subject to it.
    if let Some(authenticator) = &authenticator
        && token.is_some()
        && !password.is_some_and(|(operators, password)| operators.is_password(password))
    {
        return match authenticator.identify(token, &peer.credentials).await {
            Ok(caller) => principal(admin, caller, None).map(Some),
            // A proxy in front of a read-only console can forward a token of its own.
            Err(_) if !admin.console.requires_credentials(peer) => Ok(None),
            Err(reason) => {
                let status = if reason.is_temporary() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::UNAUTHORIZED };
                Err(Failure::new(status, format!("The credentials were not accepted: {reason}.")))
            }
        };
    }

    if let Some((operators, password)) = password {
        operators.check(password, peer.address).inspect_err(|_| admin.record_failed_sign_in(peer.address)).map_err(refused)?;
        return Ok(Some(Operator::new("script", None, Access::Unrestricted)));
    }

    if let Some(operator) = operators.and_then(|operators| operators.of_session(session(headers)?)) {
        return Ok(Some(operator));
    }

    if let Some(operator) = signed_on(admin, headers, peer.address).await? {
        return Ok(Some(operator));
    }

    // A proxy's own certificate does not identify its visitors.
    let certified =
        authenticator.filter(|_| !is_proxied(headers)).and_then(|authenticator| authenticator.known(None, &peer.credentials));
    certified.map(|caller| principal(admin, caller, Some(String::new()))).transpose()
}

/// The user of a valid session from single sign-on.
pub async fn signed_on(admin: &Admin, headers: &HeaderMap, peer: IpAddr) -> Result<Option<Operator>, Failure> {
    let Resumed::Valid(session) = admin.resume_session(headers).await? else { return Ok(None) };
    let Some(caller) = Caller::of_session(session.members.clone(), peer) else { return Ok(None) };

    let caller = Arc::new(caller.with_display_name(session.profile.display_name.clone()));
    let operator = principal(admin, caller, Some(session.csrf.clone()))?;
    Ok(Some(Operator { notice: session.notice.clone(), session: Some(session), ..operator }))
}

pub fn principal(admin: &Admin, caller: Arc<Caller>, csrf: Option<String>) -> Result<Operator, Failure> {
    let guard = admin.guard().ok_or_else(Failure::not_ready)?;
    Ok(Operator::new(caller.name(), csrf, Access::Principal(guard.clone(), caller.clone())))
}

/// What a refused password gets.
pub fn refused(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::Wrong => Failure::new(StatusCode::UNAUTHORIZED, "Incorrect password."),
        Refusal::Wait(seconds) => {
            let text = format!("Too many failed sign-in attempts from this address. Try again in {seconds} seconds.");
            Failure::new(StatusCode::TOO_MANY_REQUESTS, text)
        }
    }
}

/// Checks the origin and the CSRF token of a change that a browser requests.
pub fn check_csrf(console: &Console, headers: &HeaderMap, given: &str, operator: &Operator) -> Result<(), Failure> {
    // A proxy can add a user's token to a request that another site has caused.
    if operator.csrf.is_some() || matches!(operator.access, Access::Principal(..)) {
        check_origin(console, headers)?;
    }

    let Some(expected) = &operator.csrf else { return Ok(()) };
    if verify_slices_are_equal(given.as_bytes(), expected.as_bytes()).is_ok() {
        return Ok(());
    }
    let text = "Invalid CSRF token. Reload the page and try again.";
    Err(Failure::new(StatusCode::FORBIDDEN, text))
}

/// A browser says which page a form is on. A proxy may replace the `Host` header, so `CONSOLE_URL` is accepted too.
///
/// # Errors
/// 403 for a page of somebody else.
pub fn check_origin(console: &Console, headers: &HeaderMap) -> Result<(), Failure> {
    let [origin, host] =
        [header::ORIGIN, header::HOST].map(|name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default());
    let is_console_url = console.sign_on.as_ref().is_some_and(|sign_on| sign_on.settings.console_url == origin);
    if origin.is_empty()
        || is_console_url
        || origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
    {
        return Ok(());
    }
    Err(Failure::new(StatusCode::FORBIDDEN, "Cross-origin form submissions are not allowed."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: header::HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn only_own_hosts_are_answered() {
        let names = vec!["console.example".to_owned()];
        for host in ["localhost", "localhost:9090", "127.0.0.1:9090", "[::1]:9090", "192.0.2.1", "Console.Example.:80"] {
            assert!(is_own_host(&headers(header::HOST, host), &names), "{host}");
        }
        for host in ["evil.example", "localhost.evil.example:9090", "127.0.0.1.evil.example", "", "[evil]"] {
            assert!(!is_own_host(&headers(header::HOST, host), &names), "{host}");
        }
        assert!(!is_own_host(&HeaderMap::new(), &names));
    }

    #[test]
    fn a_session_is_found_among_other_cookies() {
        let found = headers(header::COOKIE, "a=b; landline_console=abc; landline_console2=x");
        assert_eq!(session(&found), Some("abc"));
        assert_eq!(session(&headers(header::COOKIE, "xlandline_console=abc")), None);
    }
}
