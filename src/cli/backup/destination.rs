//! Where `landline backup` puts its archive, and which older ones `--keep` deletes.
//!
//! The job may be unable to read or decrypt its archives, and scripts match their names. So beside each dated archive is an empty
//! file, its *tag*, whose name says which data the archive is of.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use tokio_util::sync::CancellationToken;

use super::{
    Backup,
    output::{self, Output},
    s3::{Location, Upload},
};
use crate::util::rfc3339::{self, Digits};

/// The name of a dated archive; each 0 stands for a digit.
const DATED: &str = "landline-00000000T000000Z.backup";
const ENCRYPTED_SUFFIX: &str = ".age";

pub(super) struct Destination {
    /// The value of `--out` or `--out-dir`.
    path: PathBuf,
    s3: Option<Location>,
    /// The archive's name within `--out-dir`.
    name: Option<String>,
}

/// An archive that is discarded unless it is finished.
pub(super) enum Unfinished {
    File(Output),
    S3(Box<Upload>, PathBuf),
}

fn is_dated(name: &str) -> bool {
    name.strip_suffix(ENCRYPTED_SUFFIX).unwrap_or(name).replace(|c: char| c.is_ascii_digit(), "0") == DATED
}

fn tag_of(archive: &str, data_id: u64) -> String {
    format!(".{archive}.data-{data_id:016x}")
}

/// The archive that a tag belongs to.
fn tagged_by(name: &str) -> Option<&str> {
    name.strip_prefix('.')?.rsplit_once(".data-").map(|(archive, _)| archive).filter(|archive| is_dated(archive))
}

impl Destination {
    pub fn new(options: &Backup, interrupted: CancellationToken) -> io::Result<Self> {
        let time = rfc3339::now(Digits::Secs).replace(['-', ':'], "");
        let suffix = if options.recipient.is_empty() { "" } else { ENCRYPTED_SUFFIX };
        let name = options.out_dir.is_some().then(|| format!("landline-{time}.backup{suffix}"));

        let path = options.out_dir.as_ref().or(options.out.as_ref()).cloned().unwrap_or_default();
        Ok(Self { s3: options.s3.locate(&path, interrupted)?, path, name })
    }

    pub fn create(&self) -> io::Result<Unfinished> {
        Ok(match (&self.s3, &self.name) {
            (Some(prefix), Some(name)) => Unfinished::S3(Box::new(prefix.join(name).upload()?), self.path.join(name)),
            (Some(object), None) => Unfinished::S3(Box::new(object.upload()?), self.path.clone()),
            (None, Some(name)) => Unfinished::File(Output::in_directory(&self.path, name)?),
            (None, None) if self.path == Path::new("-") => Unfinished::File(Output::stdout()?),
            (None, None) => Unfinished::File(Output::file(&self.path)?),
        })
    }

    /// Records which data the finished archive is of. An archive that an interruption leaves without a tag is never pruned.
    pub fn tag(&self, data_id: Option<u64>) -> io::Result<()> {
        let Some(tag) = self.name.as_ref().zip(data_id).map(|(name, id)| tag_of(name, id)) else { return Ok(()) };
        let path = self.path.join(&tag);

        let created = self.s3.as_ref().map_or_else(|| fs::write(&path, ""), |prefix| prefix.join(&tag).create_empty());
        created.map_err(output::at(&path))
    }

    /// Deletes the oldest dated archives of the same data, and returns the names of those that are not known to be. The one just
    /// written is kept even if the clock was set back.
    pub fn prune(&self, keep: NonZeroUsize, data_id: Option<u64>) -> io::Result<Vec<String>> {
        let names = BTreeSet::from_iter(self.s3.as_ref().map_or_else(|| output::list(&self.path), Location::list)?);
        let earlier = names.iter().filter(|name| is_dated(name) && Some(*name) != self.name.as_ref());
        let (same, others): (Vec<_>, Vec<_>) =
            earlier.partition(|name| data_id.is_some_and(|id| names.contains(&tag_of(name, id))));

        let expired = &same[..same.len().saturating_sub(keep.get() - 1)];
        let is_needless =
            |tag: &&String| tagged_by(tag).is_some_and(|of| !names.contains(of) || expired.iter().any(|name| *name == of));
        for name in expired.iter().copied().chain(names.iter().filter(is_needless)) {
            let path = self.path.join(name);
            let deleted = self.s3.as_ref().map_or_else(|| fs::remove_file(&path), |prefix| prefix.join(name).delete());
            deleted.map_err(output::at(&path))?;
        }
        Ok(others.into_iter().cloned().collect())
    }
}

impl Unfinished {
    pub fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::File(output) => output,
            Self::S3(upload, _) => upload,
        }
    }

    /// Returns where the archive is.
    pub fn finish(self) -> io::Result<PathBuf> {
        match self {
            Self::File(output) => output.finish(),
            Self::S3(upload, url) => upload.finish().map(|()| url),
        }
    }
}
