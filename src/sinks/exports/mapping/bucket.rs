//! An entry under `buckets`.

use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::entry::Entry;
use crate::{
    sinks::exports::files::{
        credentials::{Source, read_secret},
        s3::{Bucket, Encryption, Http, Options},
        store::Store,
    },
    util::text_file::yaml::Error,
};

/// Those after the first two are for S3.
pub const KEYS: &[&str] = &[
    "url",
    "projects",
    "endpoint",
    "addressing",
    "region",
    "ca_file",
    "access_key_id_file",
    "secret_access_key_file",
    "session_token_file",
    "web_identity_token_file",
    "role_arn",
    "sts_endpoint",
    "server_side_encryption",
    "kms_key_id",
    "customer_key_file",
];

fn is_plain(url: &Url) -> bool {
    url.username().is_empty() && url.password().is_none() && url.query().or(url.fragment()).is_none()
}

pub fn parse_url(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| is_plain(url) && url.port().is_none() && text.contains("://"))
}

pub fn open(_: &str, entry: Entry<'_>) -> Result<Store, Error> {
    let invalid = || entry.error("url", "must be file:///DIRECTORY or s3://BUCKET[/PREFIX]");
    let url = parse_url(entry.required("url")?).ok_or_else(invalid)?;
    match (url.scheme(), url.host_str()) {
        ("file", None) => {
            entry.forbid(&KEYS[2..], "does not apply to a directory")?;
            Ok(Store::directory(url.to_file_path().map_err(|()| invalid())?))
        }
        ("s3", Some(_)) => open_s3(&url, entry).map(Store::S3),
        _ => Err(invalid()),
    }
}

pub fn open_s3(url: &Url, entry: Entry<'_>) -> Result<Bucket, Error> {
    let bucket = url.host_str().unwrap_or_default();
    let (endpoint, is_virtual_hosted) = bucket_endpoint(entry, bucket)?;
    let options = Options {
        credentials: credentials(entry, &endpoint)?,
        endpoint,
        is_virtual_hosted,
        region: entry.word("region")?.unwrap_or("us-east-1").into(),
        bucket: bucket.into(),
        prefix: percent_decode_str(url.path()).decode_utf8().map_err(|why| entry.error("url", why))?.into(),
        encryption: encryption(entry)?,
        http: Http::new(entry.text("ca_file")?.map(Path::new)).map_err(|why| entry.error("ca_file", why))?,
    };
    Bucket::new(options).map_err(|why| entry.error("url", why))
}

fn endpoint(entry: Entry<'_>, key: &str) -> Result<Url, Error> {
    let url = Url::parse(entry.required(key)?).ok().filter(|url| matches!(url.scheme(), "http" | "https") && is_plain(url));
    url.ok_or_else(|| entry.error(key, "must be an http or https URL without credentials or a query"))
}

/// Also returns whether the bucket's name is in the host.
fn bucket_endpoint(entry: Entry<'_>, bucket: &str) -> Result<(Url, bool), Error> {
    let mut url = endpoint(entry, "endpoint")?;
    match entry.text("addressing")? {
        None | Some("path") => Ok((url, false)),
        Some("virtual_hosted") => {
            let host = url.domain().map(|domain| format!("{bucket}.{domain}"));
            let is_set = host.is_some_and(|host| url.set_host(Some(&host)).is_ok());
            if is_set {
                Ok((url, true))
            } else {
                Err(entry.error("addressing", "virtual_hosted needs an endpoint with a host name"))
            }
        }
        Some(_) => Err(entry.error("addressing", "must be path or virtual_hosted")),
    }
}

fn credentials(entry: Entry<'_>, store: &Url) -> Result<Source, Error> {
    let Some(token) = entry.secret_file("web_identity_token_file")? else {
        entry.forbid(&["role_arn", "sts_endpoint"], "needs web_identity_token_file")?;
        let file =
            |key| entry.secret_file(key)?.ok_or_else(|| entry.error(key, "is required, unless web_identity_token_file is set"));
        return Ok(Source::Keys {
            key_id: file("access_key_id_file")?,
            secret: file("secret_access_key_file")?,
            session_token: entry.secret_file("session_token_file")?,
        });
    };
    entry.forbid(&["access_key_id_file", "secret_access_key_file", "session_token_file"], "excludes web_identity_token_file")?;
    let sts_endpoint = endpoint(entry, "sts_endpoint")?;
    if sts_endpoint.scheme() == "http" && store.scheme() == "https" {
        return Err(entry.error("sts_endpoint", "must use https, as the endpoint does"));
    }
    Ok(Source::WebIdentity { token, role_arn: entry.required("role_arn")?.into(), sts_endpoint })
}

fn encryption(entry: Entry<'_>) -> Result<Encryption, Error> {
    if let Some(path) = entry.text("customer_key_file")? {
        entry.forbid(&["server_side_encryption", "kms_key_id"], "excludes customer_key_file")?;
        let key = read_secret(path.as_ref()).map_err(|why| entry.error("customer_key_file", why))?;
        if !STANDARD.decode(&key).is_ok_and(|bytes| bytes.len() == 32) {
            return Err(entry.error("customer_key_file", "must hold 32 bytes in base64"));
        }
        return Ok(Encryption::CustomerKey(key));
    }
    match (entry.text("server_side_encryption")?, entry.word("kms_key_id")?) {
        (None, None) => Ok(Encryption::Default),
        (None | Some("AES256"), Some(_)) => Err(entry.error("kms_key_id", "needs server_side_encryption: aws:kms")),
        (Some(kind @ ("AES256" | "aws:kms" | "aws:kms:dsse")), key) => {
            Ok(Encryption::Managed(kind.into(), key.map(String::from)))
        }
        (Some(_), _) => Err(entry.error("server_side_encryption", "must be AES256, aws:kms or aws:kms:dsse")),
    }
}
