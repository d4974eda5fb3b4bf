//! The console's middleware: sends browsers to sign in, and checks their forms.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Request as HttpRequest, State},
    middleware::Next,
    response::IntoResponse,
};
use http::{HeaderValue, Method, StatusCode, header};

use super::{
    exchange::{Failure, Request, Response, TEXT, respond, see_other},
    names::segment,
};
use crate::admin::{
    Admin,
    auth::{Console, SIGN_IN, check_csrf, check_host, identify, operators::Operator, session},
    http::peer::Peer,
};

/// The field of forms that must hold the session's token.
pub const CSRF_FIELD: &str = "csrf";

/// Middleware that rejects unknown methods and host names.
pub async fn check_request(State(console): State<Arc<Console>>, http_request: HttpRequest, next: Next) -> Response {
    if ![Method::GET, Method::HEAD, Method::POST].contains(http_request.method()) {
        return respond(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Only GET, HEAD and POST.\n");
    }
    match check_host(&console, http_request.headers()) {
        Ok(()) => next.run(http_request).await,
        Err(failure) => failure.into_response(),
    }
}

/// An extension of a response: a text for the next page that this browser loads.
#[derive(Clone)]
pub struct Notice(pub String);

/// A notice that cannot be stored must not turn a successful change into an error.
async fn set_stored_notice(admin: &Admin, token: &str, notice: Option<String>) {
    if let Ok(sessions) = admin.sessions()
        && let Err(error) = sessions.set_notice(token, notice).await
    {
        tracing::debug!(%error, "cannot store a session's notice");
    }
}

/// Middleware that identifies the caller, and renders failures as pages for browsers.
pub async fn authenticate(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<Peer>,
    mut http_request: HttpRequest,
    next: Next,
) -> Response {
    let console = &admin.console;
    let mut operator = match identify(&admin, http_request.headers(), &peer).await {
        Ok(None) if console.requires_credentials(&peer) => return ask_to_sign_in(&http_request),
        Ok(operator) => operator,
        Err(failure) => return failure.into_response(),
    };

    let token = session(http_request.headers()).unwrap_or_default().to_owned();
    if let Some(operator) = &mut operator {
        if http_request.headers().contains_key("hx-request") {
            // An automatic refresh does not display the notice.
            operator.notice = None;
        } else if operator.notice.is_some() {
            set_stored_notice(&admin, &token, None).await;
        } else {
            operator.notice = console.operators.as_ref().and_then(|operators| operators.take_notice(&token));
        }
        http_request.extensions_mut().insert(operator.clone());
    }

    let is_script = operator.as_ref().is_some_and(|operator| operator.csrf.is_none());
    let mut response = next.run(http_request).await;
    if let Some(Notice(text)) = response.extensions_mut().remove() {
        if operator.as_ref().is_some_and(|operator| operator.session.is_some()) {
            set_stored_notice(&admin, &token, Some(text)).await;
        } else if let Some(operators) = &console.operators {
            operators.notify(&token, &text);
        }
    }

    match response.extensions_mut().remove::<Failure>() {
        Some(failure) if !is_script => failure.page(admin.frame("", "", operator)),
        _ => response,
    }
}

/// Somebody unknown: a browser goes to sign in, anything else is told how.
fn ask_to_sign_in(http_request: &HttpRequest) -> Response {
    let accept = http_request.headers().get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accept.contains("text/html") {
        let uri = http_request.uri();
        return see_other(&match (http_request.method() == Method::POST, uri.path()) {
            (true, "/logout") => "/login".into(),
            (true, path) => format!("/login?unsent=1&next={}", segment(&page_of_form(path))),
            (false, _) => format!("/login?next={}", segment(uri.path_and_query().map_or("/", |uri| uri.as_str()))),
        });
    }

    let mut refused = respond(StatusCode::UNAUTHORIZED, TEXT, format!("{SIGN_IN}\n"));
    refused.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    refused
}

/// The page that has the form with this action.
pub fn page_of_form(action: &str) -> String {
    match action.split('/').skip(1).collect::<Vec<_>>()[..] {
        [_, "new"] | [_, _, _, "edit"] => action.into(),
        [list @ ("sessions" | "snapshots"), ..] => format!("/{list}"),
        [collection, project, id, _] => format!("/{collection}/{project}/{id}"),
        _ => "/".into(),
    }
}

/// Checks that a form is one that the console itself made for this operator.
///
/// # Errors
/// 403 with what is missing.
pub fn check_form(console: &Console, request: &Request, operator: &Operator) -> Result<(), Failure> {
    check_csrf(console, &request.headers, request.field(CSRF_FIELD), operator)
}

/// Where to go after signing in: a page of the console, whatever the address says.
pub fn next_page(next: &str) -> &str {
    let own = next.starts_with('/') && !next.starts_with("//") && !next.contains(|c: char| c == '\\' || c.is_control());
    if own && !next.starts_with("/login") { next } else { "/" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_in_leads_to_own_pages_only() {
        assert_eq!(next_page("/topics?project=a"), "/topics?project=a");
        for foreign in ["//evil.example", "/\t/evil.example", "https://evil.example", "/\\evil.example", "", "/login?next=/login"]
        {
            assert_eq!(next_page(foreign), "/", "{foreign}");
        }
    }
}
