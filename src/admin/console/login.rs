//! Signing in and out.

use std::sync::Arc;

use askama::Template;
use axum::{Extension, extract::State, response::IntoResponse};
use http::{Method, StatusCode};

use super::{
    context::Context,
    exchange::{Failure, Frame, Request, Response, render, see_other},
    gate,
    names::segment,
};
use crate::admin::{
    Admin,
    auth::{
        self,
        sessions::{Resumed, id_of},
    },
    http::peer::Peer,
};

#[derive(Template)]
#[template(path = "login.html")]
struct Login<'a> {
    frame: Frame,
    next: &'a str,
    problem: Option<String>,
    has_password: bool,
    sign_on_url: Option<String>,
}

/// The sign-in page.
pub fn page(admin: &Admin, status: StatusCode, next: &str, problem: Option<String>) -> Response {
    let next = gate::next_page(next);
    // The link is absolute, because the attempt's cookie must be set for the host that the provider redirects to.
    let console_url = admin.console.sign_on.as_ref().map(|sign_on| &sign_on.settings.console_url);
    let sign_on_url = console_url.map(|url| format!("{url}/login/start?next={}", segment(next)));

    let has_password = admin.console.operators.is_some();
    render(status, &Login { frame: admin.frame("", "Sign in", None), next, problem, has_password, sign_on_url })
}

/// The form, or what becomes of it.
pub async fn respond(State(admin): State<Arc<Admin>>, Extension(peer): Extension<Peer>, request: Request) -> Response {
    let operators = admin.console.operators.as_ref().filter(|operators| operators.has_password());
    if operators.is_none() && admin.console.sign_on.is_none() {
        let text = "This node has no sign-in for browsers. Send a token as Authorization: Bearer, or set ADMIN_PASSWORD_FILE.";
        return if admin.console.requires_credentials(&peer) {
            Failure::new(StatusCode::UNAUTHORIZED, text).into_response()
        } else {
            see_other("/")
        };
    }

    let form = |status, next, problem| page(&admin, status, next, problem);
    let Some(operators) = operators.filter(|_| request.method == Method::POST) else {
        return form(
            StatusCode::OK,
            request.query.get("next").map_or("/", String::as_str),
            why_signed_out(&admin, &request).await,
        );
    };
    let next = request.field("next");
    if let Err(failure) = auth::check_origin(&admin.console, &request.headers) {
        return form(failure.status, next, Some(failure.text));
    }
    if let Err(refusal) = operators.check(request.field("password"), request.peer) {
        admin.record_failed_sign_in(request.peer);
        let Failure { status, text } = auth::refused(refusal);
        return form(status, next, Some(text));
    }
    let token = operators.sign_in(request.field("name"));
    admin.record_sign_in(operators.of_session(&token).as_ref(), request.peer);
    let mut answer = see_other(gate::next_page(next));
    auth::set_session(&mut answer, &token, request.secure);
    answer
}

/// What a user who was sent here should know.
async fn why_signed_out(admin: &Admin, request: &Request) -> Option<String> {
    let cause = match admin.resume_session(&request.headers).await {
        Ok(Resumed::Rejected(cause)) => Some(cause),
        _ => None,
    };
    if !request.query.contains_key("unsent") {
        return cause;
    }

    let cause = cause.as_deref().unwrap_or("Your session has ended.");
    Some(format!("{cause} Nothing was changed. Sign in, and send the form again."))
}

/// Ends the session.
pub async fn leave(context: Context) -> Result<Response, Failure> {
    if context.operator.as_ref().is_some_and(|operator| operator.session.is_some()) {
        let id = id_of(auth::session(&context.request.headers).unwrap_or_default());
        context.admin.sessions()?.end(&id, "you signed out").await?;
    }
    if let (Some(operators), Some(token)) = (&context.console.operators, auth::session(&context.request.headers)) {
        operators.sign_out(token);
    }
    let mut answer = see_other("/login");
    auth::set_session(&mut answer, "", context.request.secure);
    Ok(answer)
}
