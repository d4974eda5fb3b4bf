//! Makes a form take effect once, however often and to whichever nodes a browser sends it.
//!
//! Every rendered form has a random token. The first request with that token and those values creates a record in the broker,
//! runs, and stores its outcome there. A repetition waits for the outcome and shows it. A rejected form has changed nothing, so its
//! record is deleted, and a repetition runs again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use aws_lc_rs::digest;
use axum::{
    body::Body,
    extract::{FromRequest, FromRequestParts, Path, Request as HttpRequest, State},
    middleware::Next,
};
use http::{Method, StatusCode, request::Parts};
use serde::{Deserialize, Serialize};

use super::{
    actions::{self, Question, Target},
    changes::respond,
    context::{Context, ResourcePath},
    exchange::{Failure, Request, Response},
    gate::{self, Notice},
    problem::{Problem, Reason},
    redrive,
};
use crate::{
    admin::Admin,
    broker::{Engine, EngineError, Kind},
    connector::{
        ConnectorError,
        cluster::records::{self, CONSOLE_FORMS},
        record,
    },
};

const FIELD: &str = "once";
/// Outlasts every session.
const LIFETIME_MS: u64 = 24 * 3600 * 1000;
/// How long after the first request a repetition waits: longer than a redrive runs, and shorter than proxies usually wait.
const MAX_WAIT_MS: u64 = 45_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each submission adds one record, and examines this many for expiry.
const SWEPT_RECORDS: usize = 100;

/// An extension of the response to a form that has taken effect.
#[derive(Clone, Serialize, Deserialize)]
pub struct Completed {
    pub text: String,
    /// The path of the page that shows the text. It is stored without its query, because a search can quote an encrypted message.
    pub page: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Running,
    Completed(Completed),
    /// A failure of the server, which may have come after the change.
    Failed(String),
}

#[derive(Serialize, Deserialize)]
struct Submission {
    started_ms: u64,
    outcome: Outcome,
}

enum Claim {
    First {
        version: u64,
        started_ms: u64,
    },
    Repeated(Outcome),
    /// The broker is full. A purge or a deletion must still be able to free space.
    Unrecorded,
}

/// The token of a form that is being rendered.
pub fn token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Whether a form comes from a page, and not from a script.
pub fn has_token(request: &Request) -> bool {
    !request.field(FIELD).is_empty()
}

/// The fields of a form without its two tokens.
pub fn entered(request: &Request) -> BTreeMap<String, String> {
    let fields = request.form.iter().filter(|(name, _)| ![FIELD, gate::CSRF_FIELD].contains(&name.as_str()));
    fields.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// The middleware. Signing out must work without the broker, and is harmless to repeat.
pub async fn guard(State(admin): State<Arc<Admin>>, http_request: HttpRequest, next: Next) -> Result<Response, Failure> {
    if http_request.method() != Method::POST || http_request.uri().path() == "/logout" {
        return Ok(next.run(http_request).await);
    }

    let (mut parts, body) = http_request.into_parts();
    let request = Request::from_request(HttpRequest::from_parts(parts.clone(), body), &admin).await?;
    let is_guarded = has_token(&request);
    parts.extensions.insert(request);
    if !is_guarded {
        return Ok(next.run(HttpRequest::from_parts(parts, Body::empty())).await);
    }

    // The second click of a double click closes the first connection, which must not interrupt the change.
    let context = Context::from_request(HttpRequest::from_parts(parts.clone(), Body::empty()), &admin).await?;
    let submitted = crate::util::task::spawn(submit(context, parts, next)).await;
    submitted.map_err(|_| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "The change was interrupted."))
}

async fn submit(context: Context, parts: Parts, next: Next) -> Response {
    let (broker, name) = (context.connector.engine().clone(), record_name(parts.uri.path(), &context.request));
    let (version, started_ms) = match claim(broker.as_ref(), &name).await {
        Ok(Claim::First { version, started_ms }) => (version, started_ms),
        Ok(Claim::Unrecorded) => return next.run(HttpRequest::from_parts(parts, Body::empty())).await,
        Ok(Claim::Repeated(outcome)) => return repeat(&context, parts, outcome).await,
        Err(error) => return offer_again(&context, parts, error.into()).await,
    };

    let response = next.run(HttpRequest::from_parts(parts, Body::empty())).await;
    match outcome_of(&response) {
        Some(outcome) => {
            if let Err(error) = write(broker.as_ref(), &name, version, &Submission { started_ms, outcome }).await {
                tracing::warn!(%error, "cannot store the outcome of a console form");
            }
        }
        None => records::delete(broker.as_ref(), &name, version).await,
    }

    crate::util::task::spawn(async move { sweep(broker.as_ref(), &name).await });
    response
}

/// A form that was changed after the browser's Back button keeps its token, but is a new submission.
fn record_name(path: &str, request: &Request) -> String {
    let mut content = form_urlencoded::Serializer::new(String::new());
    content.append_pair(path, request.field(FIELD)).extend_pairs(entered(request));
    format!("{CONSOLE_FORMS}{}", hex::encode(digest::digest(&digest::SHA256, content.finish().as_bytes())))
}

async fn claim(broker: &dyn Engine, name: &str) -> Result<Claim, ConnectorError> {
    loop {
        if let Some(found) = broker.get(Kind::System, name).await? {
            let Submission { started_ms, outcome } = record::decode(&found)?;
            if !matches!(outcome, Outcome::Running) || broker.now_ms() >= started_ms + MAX_WAIT_MS {
                return Ok(Claim::Repeated(outcome));
            }
        } else {
            let started_ms = broker.now_ms();
            match write(broker, name, records::ABSENT, &Submission { started_ms, outcome: Outcome::Running }).await {
                Ok(version) => return Ok(Claim::First { version, started_ms }),
                Err(ConnectorError::Full(_)) => return Ok(Claim::Unrecorded),
                Err(ConnectorError::Contended) => {}
                Err(error) => return Err(error),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn write(broker: &dyn Engine, name: &str, version: u64, submission: &Submission) -> Result<u64, ConnectorError> {
    Ok(records::write(broker, name, version, record::encode(submission)?).await?)
}

/// `None` if the request has changed nothing.
fn outcome_of(response: &Response) -> Option<Outcome> {
    let extensions = response.extensions();
    if let Some(Completed { text, page }) = extensions.get() {
        // The notice also has the link to an undo.
        let text = extensions.get::<Notice>().map_or(text, |notice| &notice.0);
        let path = page.split('?').next().unwrap_or_default();
        return Some(Outcome::Completed(Completed { text: text.clone(), page: path.to_owned() }));
    }

    let failure = extensions.get::<Failure>().map(|failure| failure.text.as_str());
    let reason = extensions.get::<Reason>().map(|reason| reason.0.as_str()).or(failure);
    response.status().is_server_error().then(|| Outcome::Failed(reason.unwrap_or("The service is unavailable.").to_owned()))
}

async fn repeat(context: &Context, parts: Parts, outcome: Outcome) -> Response {
    let state = match outcome {
        Outcome::Completed(Completed { text, page }) => {
            let page = if page.ends_with("/messages") { redrive::result_page(&page, &context.request) } else { page };
            return respond(context, format!("This form was already submitted. {text}"), &page);
        }
        Outcome::Running => "is still running or was interrupted.".to_owned(),
        Outcome::Failed(reason) => format!("failed: {reason}"),
    };

    let text = format!("This form was already submitted, and {state} Check whether it took effect before you submit it again.");
    offer_again(context, parts, Problem::conflict(text)).await
}

/// Shows the form with its values and a new token.
async fn offer_again(context: &Context, mut parts: Parts, problem: Problem) -> Response {
    let path = parts.uri.path().to_owned();
    if let Ok(Path((project, id))) = ResourcePath::from_request_parts(&mut parts, &()).await
        && let Some(target) = Target::of_path(&path, &project, &id)
    {
        return actions::show_again(context, &target, &problem).await;
    }

    let paragraphs = vec![problem.failure.text.clone(), "What you entered is kept in this page.".to_owned()];
    let question = Question::new(context, "Submit the form again?", paragraphs, "Submit again", gate::page_of_form(&path));
    problem.on_page(question.page())
}

/// Deletes expired records among those that follow `name`. Names are random, so every record has its turn.
async fn sweep(broker: &dyn Engine, name: &str) -> Result<(), EngineError> {
    for found in broker.list(Kind::System, CONSOLE_FORMS, name, SWEPT_RECORDS).await? {
        if record::decode::<Submission>(&found).is_ok_and(|old| old.started_ms + LIFETIME_MS <= broker.now_ms()) {
            records::delete(broker, &found.name, found.version).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[test]
    fn the_stored_form_of_a_submission_does_not_change() {
        for stored in std::fs::read_to_string("tests/formats/console-forms.jsonl").unwrap().lines() {
            let submission: Submission = serde_json::from_str(stored).unwrap();
            assert_eq!(serde_json::to_string(&submission).unwrap(), stored);
        }
    }

    #[tokio::test]
    async fn an_interrupted_submission_is_not_run_again_until_its_record_expires() {
        let rig = Rig::new().await;
        let (broker, name): (Arc<dyn Engine>, _) = (rig.broker.clone(), format!("{CONSOLE_FORMS}b"));
        assert!(matches!(claim(broker.as_ref(), &name).await, Ok(Claim::First { .. })));

        rig.pass(Duration::from_millis(MAX_WAIT_MS));
        sweep(broker.as_ref(), CONSOLE_FORMS).await.unwrap();
        assert!(matches!(claim(broker.as_ref(), &name).await, Ok(Claim::Repeated(Outcome::Running))));

        rig.pass(Duration::from_millis(LIFETIME_MS));
        sweep(broker.as_ref(), CONSOLE_FORMS).await.unwrap();
        assert!(matches!(claim(broker.as_ref(), &name).await, Ok(Claim::First { .. })));
    }
}
