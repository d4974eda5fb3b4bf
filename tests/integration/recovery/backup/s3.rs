//! Archives in a store that fails for a while.

use std::{collections::HashMap, fs, path::Path, sync::Arc};

use axum::{Router, body::Bytes, extract::State};
use http::{HeaderMap, Method, StatusCode, Uri};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;

use super::{fails, files::landline, format_1, succeeds};

const SESSION: &str = "<R><AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>c</SessionToken>\
    <Expiration>2999-01-01T00:00:00Z</Expiration></R>";

#[derive(Default)]
struct Store {
    /// By operation: how many requests still fail, with which status and code.
    errors: HashMap<&'static str, (u32, u16, &'static str)>,
    /// The only part of the last upload.
    part: Bytes,
    object: Bytes,
    /// A completion takes effect even if it returns an error.
    loses_responses: bool,
}

async fn respond(
    State(store): State<Arc<Mutex<Store>>>,
    method: Method,
    uri: Uri,
    request: HeaderMap,
    body: Bytes,
) -> (StatusCode, HeaderMap, Bytes) {
    let operation = match method {
        Method::POST if uri.path() == "/sts" => "sts",
        Method::POST if uri.query().is_some_and(|query| query.contains("uploadId")) => "complete",
        Method::POST => "create",
        Method::PUT => "part",
        Method::GET => "get",
        _ => "other",
    };
    let mut store = store.lock();
    let mut headers: HeaderMap = HeaderMap::from_iter([(http::header::ETAG, "\"1\"".parse().unwrap())]);

    if operation == "complete" && (store.loses_responses || store.errors.get(operation).is_none_or(|error| error.0 == 0)) {
        store.object = store.part.clone();
    }
    if let Some((remaining @ 1.., status, code)) = store.errors.get_mut(operation) {
        *remaining -= 1;
        return (StatusCode::from_u16(*status).unwrap(), headers, format!("<Error><Code>{code}</Code></Error>").into());
    }

    let (status, response): (_, Bytes) = match operation {
        "sts" => (StatusCode::OK, SESSION.into()),
        "create" | "complete" => (StatusCode::OK, "<R><UploadId>1</UploadId><ETag>1</ETag></R>".into()),
        "part" => {
            store.part = body;
            (StatusCode::OK, Bytes::new())
        }
        // Like rclone's server, this one sends a range with the status 200.
        "get" if request.contains_key("range") => {
            let range = request["range"].to_str().unwrap().trim_start_matches("bytes=");
            let (first, last) = range.split_once('-').unwrap();
            let length = store.object.len();
            let first: usize = first.parse().unwrap();
            let last = last.parse::<usize>().unwrap().min(length - 1);

            headers.insert("content-range", format!("bytes {first}-{last}/{length}").parse().unwrap());
            (StatusCode::OK, store.object.slice(first.min(last)..=last))
        }
        _ => (StatusCode::OK, store.object.clone()),
    };
    (status, headers, response)
}

/// Starts a store, and fills the directory with its `s3.json` and a broker to back up.
async fn start(directory: &Path) -> Arc<Mutex<Store>> {
    let store = Arc::<Mutex<Store>>::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().fallback(respond).with_state(store.clone());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = hyper_util::service::TowerToHyperService::new(router.clone());
            tokio::spawn(
                hyper::server::conn::http1::Builder::new().serve_connection(hyper_util::rt::TokioIo::new(stream), service),
            );
        }
    });

    let settings = json!({
        "endpoint": endpoint, "sts_endpoint": format!("{endpoint}/sts"), "role_arn": "backup",
        "web_identity_token_file": directory.join("token"),
    });
    fs::write(directory.join("token"), "token").unwrap();
    fs::write(directory.join("s3.json"), settings.to_string()).unwrap();
    succeeds(landline(directory, &["restore"]).arg(format_1()));
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transient_errors_are_retried_and_others_are_not() {
    let directory = tempfile::tempdir().unwrap();
    let store = start(directory.path()).await;
    let mut backup = landline(directory.path(), &["backup", "--out=s3://lake/archive", "--s3-file=s3.json"]);

    // The library itself makes three attempts.
    store.lock().errors = HashMap::from([
        ("sts", (1, 400, "IDPCommunicationError")),
        ("create", (3, 503, "SlowDown")),
        ("part", (3, 400, "RequestTimeout")),
        ("complete", (3, 200, "InternalError")),
        ("get", (3, 500, "InternalError")),
    ]);
    assert!(succeeds(&mut backup).contains("IDPCommunicationError; retrying"));
    let report = succeeds(&mut landline(directory.path(), &["restore", "s3://lake/archive", "--s3-file=s3.json", "--dry-run"]));
    assert!(report.contains("37 messages"), "{report}");
    assert!(store.lock().errors.values().all(|(remaining, ..)| *remaining == 0));

    store.lock().errors = HashMap::from([("sts", (1, 400, "InvalidIdentityToken"))]);
    assert!(succeeds(&mut backup).contains("InvalidIdentityToken; retrying"));

    for (operation, status, code) in [("sts", 403, "AccessDenied"), ("part", 403, "AccessDenied")] {
        store.lock().errors = HashMap::from([(operation, (1, status, code))]);
        fails(&mut backup, code);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_completion_counts_only_if_the_object_is_the_new_archive() {
    let directory = tempfile::tempdir().unwrap();
    let store = start(directory.path()).await;
    let mut backup = landline(directory.path(), &["backup", "--out=s3://lake/archive", "--s3-file=s3.json"]);

    store.lock().errors = HashMap::from([("complete", (2, 404, "NoSuchUpload"))]);
    store.lock().loses_responses = true;
    succeeds(&mut backup);

    let length = store.lock().object.len();
    store.lock().object = vec![0; length].into();
    store.lock().loses_responses = false;
    fails(&mut backup, "NoSuchUpload");
}
