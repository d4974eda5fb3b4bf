//! The redirects of single sign-on: to the identity provider, and back from it.

use std::sync::Arc;

use axum::extract::State;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::StatusCode;
use serde_json::json;

use super::{
    exchange::{Failure, Request, Response, see_other},
    gate::next_page,
    login,
};
use crate::{
    admin::{Admin, auth},
    auth::{
        Caller,
        sign_on::{Attempt, SignOn},
    },
    model::text::clipped,
};

/// Begins the name of the cookie that holds an [`Attempt`] and the page to open afterwards.
const ATTEMPT_COOKIE: &str = "landline_sign_on";
const ATTEMPT_SECONDS: u32 = 900;
/// Browsers do not send a `Strict` cookie after a redirect from the provider's site.
const SAME_SITE: &str = "SameSite=Lax";
/// Browsers drop a cookie of more than 4 KiB.
const MAX_NEXT_BYTES: usize = 2000;
/// For the cookies of earlier attempts together. By default, nginx rejects a header of more than 8 KiB.
const MAX_EARLIER_BYTES: usize = 4000;

pub async fn start(State(admin): State<Arc<Admin>>, request: Request) -> Result<Response, Failure> {
    let sign_on = admin.console.sign_on.as_ref().ok_or_else(Failure::nothing)?;
    let next = request.query.get("next").filter(|next| next.len() <= MAX_NEXT_BYTES).map_or("/", String::as_str);
    let (url, attempt) = match sign_on.begin().await {
        Ok(begun) => begun,
        Err(why) => return Ok(login::page(&admin, StatusCode::SERVICE_UNAVAILABLE, next, Some(failed(&why).text))),
    };

    let mut response = see_other(&url);
    remove_earlier_attempts(&mut response, sign_on, &request);
    set_attempt(&mut response, sign_on, &cookie_name(&attempt.state), Some(&attempt), next);
    Ok(response)
}

pub async fn callback(State(admin): State<Arc<Admin>>, request: Request) -> Result<Response, Failure> {
    let sign_on = admin.console.sign_on.as_ref().ok_or_else(Failure::nothing)?;
    let (attempt, next) = attempt(&request).unwrap_or_default();

    Ok(sign_in(&admin, sign_on, &request, attempt, &next).await.unwrap_or_else(|failure| {
        admin.record_failed_sign_in(request.peer);
        login::page(&admin, failure.status, &next, Some(failure.text))
    }))
}

async fn sign_in(
    admin: &Admin,
    sign_on: &SignOn,
    request: &Request,
    attempt: Option<Attempt>,
    next: &str,
) -> Result<Response, Failure> {
    let mut response = see_other(next_page(next));
    let (Some(attempt), Some(code)) = (attempt, request.query.get("code")) else {
        // The back button repeats a callback. Keycloak also returns an error to a tab that waited while another one signed in.
        return match auth::signed_on(admin, &request.headers, request.peer).await? {
            Some(_) if request.query.get("error").is_none_or(|error| error == "temporarily_unavailable") => Ok(response),
            _ => Err(failed(&why_incomplete(request))),
        };
    };

    let own_cookie = cookie_name(&attempt.state);
    let (identity, tokens) = sign_on.complete(attempt, code).await.map_err(|error| failed(&error.to_string()))?;

    let caller = Caller::of_session(identity.members.clone(), request.peer).ok_or_else(|| failed("the user has no subject"))?;
    let caller = Arc::new(caller.with_display_name(identity.profile.display_name.clone()));
    let operator = auth::principal(admin, caller.clone(), None)?;
    let groups = clipped(&identity.profile.groups.join(",")).into_owned();
    let notes = identity.profile.notes.join(" ");

    let token = admin.sessions()?.create(identity, &tokens, auth::session(&request.headers)).await?;
    tracing::info!(caller = caller.name(), groups, notes, "signed in through single sign-on");
    admin.record_sign_in(Some(&operator), request.peer);

    auth::set_cookie(&mut response, auth::COOKIE, &token, SAME_SITE, is_secure(sign_on));
    set_attempt(&mut response, sign_on, &own_cookie, None, next);
    Ok(response)
}

/// Why a callback has no attempt or no code.
fn why_incomplete(request: &Request) -> String {
    if attempt(request).is_none_or(|(attempt, _)| attempt.is_none()) {
        return "the attempt has expired, or was started in another browser".into();
    }

    let error: Vec<_> = ["error", "error_description"].into_iter().filter_map(|name| request.query.get(name).cloned()).collect();
    format!("the provider returned {}", if error.is_empty() { "no code".into() } else { clipped(&error.join(": ")).into_owned() })
}

/// This browser's attempt and the page to open, if the provider's response belongs to them. A completed attempt is `None`.
fn attempt(request: &Request) -> Option<(Option<Attempt>, String)> {
    let state = request.query.get("state")?;
    let cookie = auth::cookie(&request.headers, &cookie_name(state))?;

    let json = URL_SAFE_NO_PAD.decode(cookie).ok()?;
    let (attempt, next): (Option<Attempt>, String) = serde_json::from_slice(&json).ok()?;
    attempt.as_ref().is_none_or(|attempt| *state == attempt.state).then_some((attempt, next))
}

fn set_attempt(response: &mut Response, sign_on: &SignOn, cookie: &str, attempt: Option<&Attempt>, next: &str) {
    let value = URL_SAFE_NO_PAD.encode(json!([attempt, next]).to_string());
    auth::set_cookie(response, cookie, &value, &format!("{SAME_SITE}; Max-Age={ATTEMPT_SECONDS}"), is_secure(sign_on));
}

/// Keeps the newest ones, up to [`MAX_EARLIER_BYTES`].
fn remove_earlier_attempts(response: &mut Response, sign_on: &SignOn, request: &Request) {
    let prefix = cookie_name("");
    let earlier: Vec<_> = auth::cookies(&request.headers).filter(|(name, _)| name.starts_with(&prefix)).collect();

    let mut bytes = 0;
    for (name, value) in earlier.into_iter().rev() {
        bytes += name.len() + value.len();
        if bytes > MAX_EARLIER_BYTES {
            auth::set_cookie(response, name, "", SAME_SITE, is_secure(sign_on));
        }
    }
}

fn cookie_name(state: &str) -> String {
    format!("{ATTEMPT_COOKIE}_{state}")
}

fn is_secure(sign_on: &SignOn) -> bool {
    sign_on.settings.console_url.starts_with("https://")
}

/// Also logs the cause.
fn failed(cause: &str) -> Failure {
    tracing::warn!(cause, "single sign-on failed");
    Failure::new(StatusCode::UNAUTHORIZED, format!("Single sign-on failed: {}.", cause.trim_end_matches('.')))
}
