//! A bucket of an S3-compatible store.

use std::{error::Error, path::PathBuf, sync::Arc};

use bytes::Bytes;
use object_store::{ObjectStore, PutPayload, RetryConfig, aws::AmazonS3, aws::AmazonS3Builder, path::Path as Key};
use reqwest::Url;

pub(in crate::sinks::exports) use super::http::{Failure, Http};
use super::{
    credentials::{Credentials, Source, Unobtainable},
    http,
};
use crate::model::export::{Fault, FaultKind};

pub(in crate::sinks::exports) struct Options {
    /// Includes the bucket's name if `is_virtual_hosted` is set.
    pub endpoint: Url,
    pub is_virtual_hosted: bool,
    pub region: String,
    pub bucket: String,
    pub prefix: String,
    pub credentials: Source,
    pub encryption: Encryption,
    pub http: Http,
}

pub(in crate::sinks::exports) enum Encryption {
    /// Whatever the bucket does by default.
    Default,
    /// The value of `x-amz-server-side-encryption`, and a KMS key.
    Managed(String, Option<String>),
    /// In base64.
    CustomerKey(String),
}

pub(in crate::sinks::exports) struct Bucket {
    pub client: AmazonS3,
    pub prefix: Key,
    /// The store, the bucket and the prefix, to compare with those of other buckets.
    pub location: PathBuf,
}

impl Bucket {
    /// The builder always gets an endpoint and credentials. Without them it would contact AWS or the instance metadata address.
    pub fn new(options: Options) -> Result<Self, String> {
        let Options { endpoint, is_virtual_hosted, region, bucket, prefix, credentials, encryption, http } = options;
        let prefix = Key::parse(prefix).map_err(|error| error.to_string())?;
        let store = endpoint.authority().strip_prefix(&format!("{bucket}.")).filter(|_| is_virtual_hosted);
        let location = [store.unwrap_or(endpoint.authority()), &bucket, prefix.as_ref()].iter().collect();
        let builder = AmazonS3Builder::new()
            .with_endpoint(endpoint.as_str().trim_end_matches('/'))
            .with_virtual_hosted_style_request(is_virtual_hosted)
            .with_credentials(Arc::new(Credentials::new(credentials, http.clone())))
            .with_http_connector(http)
            .with_region(region)
            .with_bucket_name(bucket)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { max_retries: 2, ..RetryConfig::default() });
        // The library has these keys only by name.
        let set = |builder: AmazonS3Builder, key: &str, value: String| key.parse().map(|key| builder.with_config(key, value));
        let builder = match encryption {
            Encryption::Default => Ok(builder),
            Encryption::Managed(kind, None) => set(builder, "server_side_encryption", kind),
            Encryption::Managed(kind, Some(key)) => set(builder.with_sse_kms_encryption(key), "server_side_encryption", kind),
            Encryption::CustomerKey(key) => set(builder, "server_side_encryption", "sse-c".into())
                .and_then(|builder| set(builder, "sse_customer_key_base64", key)),
        };
        let client = builder.and_then(AmazonS3Builder::build).map_err(|error| error.to_string())?;
        Ok(Self { client, prefix, location })
    }

    /// An upload needs the permission to write and no other, and is invisible until it is completed.
    pub async fn check(&self, name: &str) -> Result<(), Fault> {
        let mut upload = self.client.put_multipart_opts(&self.key(name)?, Default::default()).await.map_err(fault)?;
        if let Err(error) = upload.abort().await {
            tracing::debug!(reason = fault(error).reason, "cannot abort a test upload");
        }
        Ok(())
    }

    pub async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), Fault> {
        self.client.put_opts(&self.key(name)?, PutPayload::from_iter(parts), Default::default()).await.map(drop).map_err(fault)
    }

    fn key(&self, name: &str) -> Result<Key, Fault> {
        Key::parse(format!("{}/{name}", self.prefix)).map_err(|error| FaultKind::PermissionDenied.because(error))
    }
}

fn unobtainable(error: &object_store::Error) -> Option<&Unobtainable> {
    let mut causes = std::iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
    causes.find_map(|cause| cause.downcast_ref())
}

pub(in crate::sinks::exports) fn fault(error: object_store::Error) -> Fault {
    unobtainable(&error).map_or_else(|| http::fault(&error), |cause| cause.0.clone())
}

pub(in crate::sinks::exports) fn failure(error: &object_store::Error) -> Failure {
    unobtainable(error).map_or_else(|| http::failure(error), |cause| cause.1)
}
