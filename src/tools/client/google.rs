//! Google's Application Default Credentials: gcloud's login, workload identity, impersonation or the metadata server.

use std::{
    error::Error,
    sync::{Arc, Weak},
    time::Duration,
};

use google_cloud_auth::credentials::{
    Builder, CacheableResource, Credentials, external_account, impersonated, service_account, user_account,
};
use http::{Extensions, HeaderMap};
use parking_lot::Mutex;
use serde_json::Value;

use crate::util::{stderr::note, text_file};

/// The library caches a token and renews it minutes before it expires, so most polls make no request.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the headers that authenticate a request, and keeps them current until they are dropped.
pub(super) async fn headers() -> Result<Arc<Mutex<HeaderMap>>, String> {
    let (credentials, first) = fetch(None).await?;
    let headers = Arc::new(Mutex::new(first));
    crate::util::task::spawn(refresh(Some(credentials), Arc::downgrade(&headers)));
    Ok(headers)
}

/// Loads the credentials again after a failure, so that a new `gcloud` login takes effect without a restart.
async fn refresh(mut credentials: Option<Credentials>, headers: Weak<Mutex<HeaderMap>>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(headers) = headers.upgrade() else { return };
        match fetch(credentials.take()).await {
            Ok((working, current)) => {
                credentials = Some(working);
                *headers.lock() = current;
            }
            Err(error) => note(&format!("landline: warning: {error}")),
        }
    }
}

async fn fetch(loaded: Option<Credentials>) -> Result<(Credentials, HeaderMap), String> {
    let credentials = loaded
        .map_or_else(|| Builder::default().build().or_else(|error| from_other_encoding().ok_or(error)), Ok)
        .map_err(|e| describe(&e))?;
    let response = tokio::time::timeout(TIMEOUT, credentials.headers(Extensions::new())).await.map_err(|e| describe(&e))?;
    match response.map_err(|e| describe(&e))? {
        CacheableResource::New { data, .. } => Ok((credentials, data)),
        CacheableResource::NotModified => Err("Application Default Credentials returned no token".into()),
    }
}

/// The library reads only plain UTF-8, while Windows tools add a byte order mark or write UTF-16.
fn from_other_encoding() -> Option<Credentials> {
    let text = text_file::read(std::env::var_os("GOOGLE_APPLICATION_CREDENTIALS")?).ok()?;
    let file: Value = serde_json::from_str(&text).ok()?;
    let built = match file["type"].as_str()? {
        "authorized_user" => user_account::Builder::new(file).build(),
        "external_account" => external_account::Builder::new(file).build(),
        "impersonated_service_account" => impersonated::Builder::new(file).build(),
        "service_account" => service_account::Builder::new(file).build(),
        _ => return None,
    };
    built.ok()
}

fn describe(error: &(dyn Error + 'static)) -> String {
    let causes: Vec<_> = std::iter::successors(Some(error), |&error| error.source()).map(ToString::to_string).collect();
    format!("cannot get a token from Application Default Credentials: {}", causes.join(": "))
}
