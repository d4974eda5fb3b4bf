//! S3 credentials. They come only from the files and the token service that the operator names.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use object_store::{
    CredentialProvider,
    aws::AwsCredential,
    client::{HttpError, HttpService},
};
use reqwest::Url;
use tokio::sync::Mutex;

use super::http::{Failure, Http, element, failure, fault};
use crate::{
    model::export::{Fault, FaultKind},
    util::{rfc3339, text_file},
};

/// The least that STS grants, and so the longest that credentials are used if the two clocks disagree.
const SHORTEST_SESSION: Duration = Duration::from_secs(900);

/// Files are read each time that they are needed, so rotation needs no reload.
pub(in crate::sinks::exports) enum Source {
    Keys { key_id: PathBuf, secret: PathBuf, session_token: Option<PathBuf> },
    WebIdentity { token: PathBuf, role_arn: String, sts_endpoint: Url },
}

pub(super) struct Credentials {
    source: Source,
    http: Http,
    /// What STS returned, and when to renew it.
    session: Mutex<Option<(Arc<AwsCredential>, Instant)>>,
}

/// Carries a fault through the library.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.reason)]
pub(super) struct Unobtainable(pub Fault, pub Failure);

impl From<Fault> for Unobtainable {
    fn from(fault: Fault) -> Self {
        Self(fault, Failure::Permanent)
    }
}

impl From<HttpError> for Unobtainable {
    fn from(error: HttpError) -> Self {
        Self(fault(&error), failure(&error))
    }
}

/// Errors name the file, and never its contents.
pub(in crate::sinks::exports) fn read_secret(path: &Path) -> Result<String, String> {
    match text_file::read(path).as_deref().map(str::trim) {
        Ok(secret) if !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(secret.to_owned()),
        Ok(_) => Err(format!("{}: must hold one key or token and nothing else", path.display())),
        Err(error) => Err(format!("{}: {error}", text_file::path::shown(path))),
    }
}

fn read(path: &Path) -> Result<String, Fault> {
    read_secret(path).map_err(|why| FaultKind::PermissionDenied.because(why))
}

impl Credentials {
    pub fn new(source: Source, http: Http) -> Self {
        Self { source, http, session: Mutex::default() }
    }

    async fn current(&self) -> Result<Arc<AwsCredential>, Unobtainable> {
        match &self.source {
            Source::Keys { key_id, secret, session_token } => {
                let token = session_token.as_deref().map(read).transpose()?;
                Ok(Arc::new(AwsCredential { key_id: read(key_id)?, secret_key: read(secret)?, token }))
            }
            Source::WebIdentity { token, role_arn, sts_endpoint } => {
                let mut session = self.session.lock().await;
                if let Some((credential, _)) = session.as_ref().filter(|(_, renew_at)| Instant::now() < *renew_at) {
                    return Ok(credential.clone());
                }
                let assumed = self.assume_role(&read(token)?, role_arn, sts_endpoint).await;
                let (credential, lifetime) = assumed.map_err(|Unobtainable(fault, failure)| {
                    Unobtainable(Fault { reason: format!("STS: {}", fault.reason), ..fault }, failure)
                })?;
                Ok(session.insert((Arc::new(credential), Instant::now() + lifetime / 2)).0.clone())
            }
        }
    }

    /// The library's own exchange puts the token in the URL, where proxies log it, and includes the file's final line feed.
    async fn assume_role(&self, token: &str, role_arn: &str, endpoint: &Url) -> Result<(AwsCredential, Duration), Unobtainable> {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("Action", "AssumeRoleWithWebIdentity")
            .append_pair("Version", "2011-06-15")
            .append_pair("RoleArn", role_arn)
            .append_pair("RoleSessionName", "landline")
            .append_pair("WebIdentityToken", token)
            .finish();
        let request = http::Request::post(endpoint.as_str()).header("content-type", "application/x-www-form-urlencoded");
        let request = request.body(form.into()).map_err(|error| FaultKind::Unavailable.because(error))?;
        let response = self.http.call(request).await?;
        let body = response.into_body().bytes().await?;
        session_in(&String::from_utf8_lossy(&body))
            .ok_or_else(|| FaultKind::Unavailable.because("the response has no credentials").into())
    }
}

/// The credentials in a response of STS, and their lifetime.
fn session_in(xml: &str) -> Option<(AwsCredential, Duration)> {
    let text = |name| element(xml, name).filter(|text| text.bytes().all(|byte| byte.is_ascii_graphic())).map(String::from);
    let expires_at = rfc3339::parse(&text("Expiration")?)?;
    let lifetime = expires_at.duration_since(std::time::SystemTime::now()).unwrap_or_default().min(SHORTEST_SESSION);
    Some((
        AwsCredential { key_id: text("AccessKeyId")?, secret_key: text("SecretAccessKey")?, token: Some(text("SessionToken")?) },
        lifetime,
    ))
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.current().await.map_err(|cause| object_store::Error::Generic { store: "S3", source: Box::new(cause) })
    }
}
