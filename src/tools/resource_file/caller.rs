//! Calls of the API in its JSON shape, of this process or of another.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::{Method, Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::Value;
use tonic::body::Body;
use tower::Service;

use super::Created;
use crate::{
    api::{
        proto::rpc::Code,
        rest::{self, Rest, SetupError},
    },
    model::quota::Quota,
    tools::client::Connection,
    util::{retry::Backoff, stderr::note},
};

/// Attempts of a call over the network, and the delays between them.
const TRIES: u32 = 5;
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(400), Duration::from_secs(4));
/// How long an exhausted quota or an outage is retried while no call succeeds. Google's quotas are per minute.
const RETRY_TIMEOUT: Duration = Duration::from_secs(75);
/// Codes that Google's clients retry in addition to `UNAVAILABLE`.
const TRANSIENT: [&str; 5] = ["ABORTED", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN"];
/// Methods that must not be repeated after those codes: a second commit adds a revision, and a policy's etag stays outdated.
const NOT_REPEATABLE: [&str; 3] = [":commit", ":rollback", ":setIamPolicy"];
/// Longest time one call may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A call that failed: the name of its code, such as `NOT_FOUND`, and the API's text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub status: String,
    pub message: String,
}

impl Failure {
    pub(crate) fn of(status: &tonic::Status) -> Self {
        let code = Code::try_from(status.code() as i32).unwrap_or(Code::Unknown);
        Self { status: code.as_str_name().into(), message: status.message().into() }
    }

    /// The failure in one line, with what it concerns.
    pub(crate) fn about(&self, subject: &str) -> String {
        format!("{subject}: {}: {}", self.status, self.message)
    }

    /// Adds the remedy for an unknown issuer, for a command that has `--ca-file`.
    pub(crate) fn with_issuer_hint(mut self) -> Self {
        if let Some(hint) = crate::tools::client::issuer_hint(&self.message) {
            self.message = format!("{}; {hint}", self.message);
        }
        self
    }

    /// True where there is no such resource.
    pub fn is_not_found(&self) -> bool {
        self.status == "NOT_FOUND"
    }

    pub(crate) fn has_code(&self, code: Code) -> bool {
        self.status == code.as_str_name()
    }

    fn is_temporary_shortage(&self) -> bool {
        self.has_code(Code::ResourceExhausted) && !Quota::is_count_error(&self.message)
    }

    fn is_transient(&self, path: &str) -> bool {
        let is_repeatable = !NOT_REPEATABLE.iter().any(|method| path.ends_with(method));
        self.status == "UNAVAILABLE" || is_repeatable && TRANSIENT.contains(&self.status.as_str())
    }
}

const ESCAPED_IN_PATHS: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b':')
    .remove(b'@')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'+');

/// The retry policy of the calls to one endpoint; cheap to clone.
#[derive(Clone)]
pub(crate) struct Retries {
    tries: u32,
    /// Shared by all calls, so that a permanent limit delays a large file once and not once per resource.
    failing_since: Arc<Mutex<Option<Instant>>>,
    /// A wrong address fails after a few attempts, but an endpoint that has responded is given time to recover.
    has_responded: Arc<AtomicBool>,
}

impl Retries {
    fn new(tries: u32) -> Self {
        Self { tries, failing_since: Arc::default(), has_responded: Arc::default() }
    }

    /// For calls over the network.
    pub(crate) fn remote() -> Self {
        Self::new(TRIES)
    }

    /// Gives `attempt` the time limit and the retries of a call to `path`.
    pub(crate) async fn run<T, F>(&self, path: &str, attempt: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let (mut backoff, mut tries) = (BACKOFF, self.tries);
        loop {
            let timed_out = |_| Err(Failure { status: "UNAVAILABLE".into(), message: "no response within 60 seconds".into() });
            let answer = tokio::time::timeout(TIMEOUT, attempt()).await.unwrap_or_else(timed_out);
            match answer {
                Err(failure) if failure.is_transient(path) && tries > 1 => tries -= 1,
                Err(failure) if failure.is_transient(path) && self.has_responded.load(Relaxed) && self.waits(&failure) => {}
                Err(failure) if failure.is_temporary_shortage() && self.waits(&failure) => {}
                Err(failure) if !failure.is_not_found() => return Err(failure),
                answer => {
                    *self.failing_since.lock() = None;
                    self.has_responded.store(true, Relaxed);
                    return answer;
                }
            }
            backoff.wait().await;
        }
    }

    fn waits(&self, failure: &Failure) -> bool {
        let announce = || {
            note(&format!("landline: {}", failure.about("retrying")));
            Instant::now()
        };
        self.tries > 1 && self.failing_since.lock().get_or_insert_with(announce).elapsed() < RETRY_TIMEOUT
    }
}

/// Makes calls; cheap to clone.
#[derive(Clone)]
pub struct Caller<S> {
    rest: S,
    retries: Retries,
    /// `None` within the process, where a new resource exists at once.
    created: Option<Created>,
}

impl Caller<Rest<Connection>> {
    /// Calls another process.
    ///
    /// # Errors
    /// When the API's descriptors are faulty.
    pub fn remote(connection: Connection) -> Result<Self, SetupError> {
        Ok(Self { rest: rest::service(connection)?, retries: Retries::remote(), created: Some(Created::default()) })
    }
}

impl<S> Caller<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
{
    /// Calls a service within the process, once.
    pub fn within(rest: S) -> Self {
        Self { rest, retries: Retries::new(1), created: None }
    }

    /// Reads something that may not be there.
    ///
    /// # Errors
    /// Any other failure.
    pub async fn read(&self, path: &str) -> Result<Option<Value>, Failure> {
        match self.call(&Method::GET, path, None).await {
            Err(failure) if failure.is_not_found() => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Reads a list to its end: `projects/p/topics`, and the field that has the items.
    ///
    /// # Errors
    /// What the API says against it.
    pub async fn list(&self, path: &str, field: &str) -> Result<Vec<Value>, Failure> {
        let (mut items, mut token) = (Vec::new(), String::new());
        let separator = if path.contains('?') { '&' } else { '?' };
        loop {
            let page = if token.is_empty() { path.to_owned() } else { format!("{path}{separator}pageToken={token}") };
            let answer = self.call(&Method::GET, &page, None).await?;
            items.extend(answer[field].as_array().into_iter().flatten().cloned());
            token = answer["nextPageToken"].as_str().map(escaped).unwrap_or_default();
            if token.is_empty() {
                return Ok(items);
            }
        }
    }

    /// One call; `path` is what comes after `/v1/`, names as they are.
    ///
    /// # Errors
    /// What the API says against it.
    pub async fn call(&self, method: &Method, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
        let attempt = || self.retrying(path, || self.once(method, path, body));
        let Some(created) = &self.created else { return attempt().await };

        let subject = subject_of(path);
        let mut names = vec![subject];
        body.into_iter().for_each(|body| collect_names(body, &mut names));
        let response = created.wait_for(&names, attempt).await?;

        if method == Method::DELETE {
            created.remove(subject);
        } else if method == Method::PUT || method == Method::POST && subject.ends_with("/schemas") {
            response["name"].as_str().into_iter().for_each(|name| created.add(name));
        }
        Ok(response)
    }

    /// Gives `attempt` the time limit and the retries of a call to `path`.
    pub(crate) async fn retrying<T, F>(&self, path: &str, attempt: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.retries.run(path, attempt).await
    }

    async fn once(&self, method: &Method, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
        let local = |message: String| Failure { status: "UNKNOWN".into(), message };
        let (name, query) = path.split_once('?').map_or((path, None), |(name, query)| (name, Some(query)));
        let name = percent_encoding::utf8_percent_encode(name, ESCAPED_IN_PATHS);
        let uri = query.map_or_else(|| format!("/v1/{name}"), |query| format!("/v1/{name}?{query}"));
        let body = Body::new(body.map(Value::to_string).unwrap_or_default());
        let request = Request::builder().method(method).uri(uri).body(body).map_err(|e| local(e.to_string()))?;
        let Ok(answer) = self.rest.clone().call(request).await;
        let code = answer.status();
        let text = answer.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let value: Value = serde_json::from_slice(&text).unwrap_or_default();
        if code.is_success() {
            return Ok(value);
        }
        let text = |field: &str| value["error"][field].as_str().unwrap_or(code.as_str()).to_owned();
        Err(Failure { status: text("status"), message: text("message") })
    }
}

/// A path without its query and its custom verb. A project's ID can have a colon too.
fn subject_of(path: &str) -> &str {
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    path.rsplit_once(':').filter(|(_, verb)| !verb.contains('/')).map_or(path, |(name, _)| name)
}

/// Adds the names of the resources that a request refers to.
fn collect_names<'a>(value: &'a Value, names: &mut Vec<&'a str>) {
    match value {
        Value::String(text) if text.starts_with("projects/") => names.push(text),
        Value::Object(fields) => fields.values().for_each(|field| collect_names(field, names)),
        _ => {}
    }
}

/// A page token in a query.
fn escaped(token: &str) -> String {
    percent_encoding::utf8_percent_encode(token, percent_encoding::NON_ALPHANUMERIC).to_string()
}
