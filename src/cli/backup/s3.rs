//! `s3://` locations, which use the client of exports.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use tokio_util::sync::CancellationToken;

pub(super) use crate::sinks::exports::archives::{Location, Object, Upload};

#[derive(Debug, Clone, Args)]
pub(super) struct S3Options {
    /// Endpoint and credentials for an s3:// location: YAML with the keys of a bucket in EXPORTS_FILE
    #[arg(long, value_name = "FILE")]
    s3_file: Option<PathBuf>,
}

impl S3Options {
    /// `None` for a local path.
    pub fn locate(&self, path: &Path, interrupted: CancellationToken) -> io::Result<Option<Location>> {
        match (path.to_str().filter(|path| path.starts_with("s3://")), &self.s3_file) {
            (Some(url), Some(file)) => Location::new(url, file, super::runtime()?, interrupted).map(Some),
            (Some(_), None) => Err(io::Error::other("an s3:// location needs --s3-file, with the endpoint and the credentials")),
            (None, Some(_)) => Err(io::Error::other("--s3-file needs a location that begins with s3://")),
            (None, None) => Ok(None),
        }
    }
}
