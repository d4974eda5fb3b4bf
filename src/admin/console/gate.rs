//! Which requests the console takes: by the host they name, by who asks, and by what their forms carry.

use std::{net::IpAddr, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::{
    Extension,
    extract::{Request, State},
    middleware::Next,
    response::IntoResponse,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use super::{
    Console,
    exchange::{Answer, Ask, Failure, TEXT, answer, see_other},
    names::segment,
    operators::{Operator, Operators, Refusal},
};
use crate::admin::server::Peer;

/// The cookie of a session.
const COOKIE: &str = "landline_console";
/// The field of forms that must hold the session's token.
const CSRF_FIELD: &str = "csrf";
const SIGN_IN: &str = "Send the console's password as Authorization: Bearer, or sign in.";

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

/// Middleware that rejects unknown methods and host names.
pub async fn check_request(State(console): State<Arc<Console>>, request: Request, next: Next) -> Answer {
    if ![Method::GET, Method::HEAD, Method::POST].contains(request.method()) {
        return answer(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Only GET, HEAD and POST.\n");
    }
    match check_host(&console, request.headers()) {
        Ok(()) => next.run(request).await,
        Err(failure) => failure.into_response(),
    }
}

fn check_host(console: &Console, headers: &HeaderMap) -> Result<(), Failure> {
    let text = "The console accepts only IP addresses, localhost and the host names in CONNECTORS_GCP_ADMIN_HOSTS.";
    if is_own_host(headers, &console.hosts) { Ok(()) } else { Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, text)) }
}

/// Checks the host name and credentials of an API request. Returns `None` if the console is read-only.
pub fn admit(console: &Console, headers: &HeaderMap, peer: IpAddr) -> Result<Option<Operator>, Failure> {
    check_host(console, headers)?;
    let Some(operators) = &console.operators else { return Ok(None) };
    let operator = identify(operators, headers, peer).map_err(refused)?;
    operator.map(Some).ok_or_else(|| Failure::new(StatusCode::UNAUTHORIZED, SIGN_IN))
}

/// Whether the credentials of an admitted request have since become invalid. This does not count as a sign-in attempt.
pub fn is_revoked(console: &Console, headers: &HeaderMap) -> bool {
    console.operators.as_ref().filter(|operators| operators.has_password()).is_some_and(|operators| match bearer(headers) {
        Some(password) => !operators.is_password(password),
        None => session(headers).and_then(|token| operators.of_session(token)).is_none(),
    })
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    str::from_utf8(headers.get(header::AUTHORIZATION)?.as_bytes()).ok()?.strip_prefix("Bearer ").map(str::trim)
}

/// Shows `text` on the next page that this browser loads.
pub fn notify(console: &Console, headers: &HeaderMap, text: &str) {
    if let Some(operators) = &console.operators {
        operators.notify(session(headers).unwrap_or_default(), text);
    }
}

/// Middleware that requires a session or the password, if one is set, and renders failures as pages for browsers.
pub async fn authenticate(
    State(console): State<Arc<Console>>,
    Extension(peer): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Answer {
    let operator = match console.operators.as_ref().map(|operators| identify(operators, request.headers(), peer.address)) {
        None => None,
        Some(Ok(Some(mut operator))) => {
            let token = session(request.headers()).unwrap_or_default();
            // An automatic refresh does not display the notice.
            if !request.headers().contains_key("hx-request") {
                operator.notice = console.operators.as_ref().and_then(|operators| operators.take_notice(token));
            }
            Some(request.extensions_mut().get_or_insert(operator).clone())
        }
        Some(Ok(None)) => return ask_to_sign_in(&request),
        Some(Err(refusal)) => return refused(refusal).into_response(),
    };
    let is_script = operator.as_ref().is_some_and(|operator| operator.csrf.is_none());
    let mut response = next.run(request).await;
    match response.extensions_mut().remove::<Failure>() {
        Some(failure) if !is_script => failure.page(console.frame("", "", operator)),
        _ => response,
    }
}

/// What the cookie of a session holds.
pub fn session(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| *name == COOKIE).map(|(_, value)| value)
}

/// Sets the cookie of a session, or with an empty one takes it away.
pub fn set_session(to: &mut Answer, token: &str, secure: bool) {
    let secure = if secure { "; Secure" } else { "" };
    let age = if token.is_empty() { "; Max-Age=0" } else { "" };
    let cookie = format!("{COOKIE}={token}; Path=/; HttpOnly; SameSite=Strict{secure}{age}");
    if let Ok(value) = HeaderValue::from_str(&cookie) {
        to.headers_mut().insert(header::SET_COOKIE, value);
    }
}

/// Who sends a request: by the password in its `Authorization: Bearer`, or by its session. `None` for nobody.
///
/// # Errors
/// A password that is not accepted.
pub fn identify(operators: &Operators, headers: &HeaderMap, peer: IpAddr) -> Result<Option<Operator>, Refusal> {
    if !operators.has_password() {
        // With an empty token, changes are still subject to the origin check.
        return Ok(Some(Operator { name: "developer".into(), csrf: Some(String::new()), notice: None }));
    }
    match bearer(headers) {
        Some(password) => {
            operators.check(password, peer)?;
            Ok(Some(Operator { name: "script".into(), csrf: None, notice: None }))
        }
        None => Ok(session(headers).and_then(|token| operators.of_session(token))),
    }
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

/// Somebody unknown: a browser goes to sign in, anything else is told how.
fn ask_to_sign_in(request: &Request) -> Answer {
    let accept = request.headers().get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if request.method() != Method::POST && accept.contains("text/html") {
        return see_other(&format!("/login?next={}", segment(request.uri().path_and_query().map_or("/", |uri| uri.as_str()))));
    }
    let mut refused = answer(StatusCode::UNAUTHORIZED, TEXT, format!("{SIGN_IN}\n"));
    refused.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    refused
}

/// Checks that a form is one that the console itself made for this operator.
///
/// # Errors
/// 403 with what is missing.
pub fn check_form(ask: &Ask, operator: &Operator) -> Result<(), Failure> {
    check_csrf(&ask.headers, ask.field(CSRF_FIELD), operator)
}

/// Checks the origin and the CSRF token of a change that a browser requests.
pub fn check_csrf(headers: &HeaderMap, given: &str, operator: &Operator) -> Result<(), Failure> {
    let Some(expected) = &operator.csrf else { return Ok(()) };
    check_origin(headers)?;
    if verify_slices_are_equal(given.as_bytes(), expected.as_bytes()).is_ok() {
        return Ok(());
    }
    let text = "Invalid CSRF token. Reload the page and try again.";
    Err(Failure::new(StatusCode::FORBIDDEN, text))
}

/// A browser says which page a form is on.
///
/// # Errors
/// 403 for a page of somebody else.
pub fn check_origin(headers: &HeaderMap) -> Result<(), Failure> {
    let [origin, host] =
        [header::ORIGIN, header::HOST].map(|name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default());
    if origin.is_empty() || origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    Err(Failure::new(StatusCode::FORBIDDEN, "Cross-origin form submissions are not allowed."))
}

/// Where to go after signing in: a page of the console, whatever the address says.
pub fn next_page(next: &str) -> &str {
    let own = next.starts_with('/') && !next.starts_with("//") && !next.contains(['\\', '\r', '\n']);
    if own && !next.starts_with("/login") { next } else { "/" }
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

    #[test]
    fn signing_in_leads_to_own_pages_only() {
        assert_eq!(next_page("/topics?project=a"), "/topics?project=a");
        for foreign in ["//evil.example", "https://evil.example", "/\\evil.example", "", "/login?next=/login"] {
            assert_eq!(next_page(foreign), "/", "{foreign}");
        }
    }
}
