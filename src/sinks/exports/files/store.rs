//! A directory or an S3-compatible bucket. A file appears complete and durable, or not at all.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use rustix::fs::{Access, access};
use tokio::sync::Semaphore;

use super::s3::Bucket;
use crate::{
    model::export::{Fault, FaultKind},
    util::platform,
};

/// Limits the threads that a hung file system can hold.
const DIRECTORY_THREADS: usize = 8;

pub(in crate::sinks::exports) enum Store {
    Directory { root: PathBuf, threads: Arc<Semaphore> },
    S3(Bucket),
}

impl Store {
    pub fn directory(root: PathBuf) -> Self {
        Self::Directory { root, threads: Arc::new(Semaphore::new(DIRECTORY_THREADS)) }
    }

    /// Whether a file with this name could be written.
    pub async fn check(&self, name: &str) -> Result<(), Fault> {
        match self {
            Self::Directory { root, threads } => in_directory(root, threads, name, check_directory).await,
            Self::S3(bucket) => bucket.check(name).await,
        }
    }

    pub async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), Fault> {
        match self {
            Self::Directory { root, threads } => {
                in_directory(root, threads, name, move |root, name| write(root, name, &parts)).await
            }
            Self::S3(bucket) => bucket.put(name, parts).await,
        }
    }
}

async fn in_directory(
    root: &Path,
    threads: &Arc<Semaphore>,
    name: &str,
    work: impl FnOnce(&Path, &Path) -> io::Result<()> + Send + 'static,
) -> Result<(), Fault> {
    let (permit, directory, name) = (threads.clone().acquire_owned().await, root.to_owned(), PathBuf::from(name));
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work(&directory, &name)
    });
    task.await.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
        let kind = match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => FaultKind::NotFound,
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => FaultKind::PermissionDenied,
            _ => FaultKind::Unavailable,
        };
        kind.because(format!("{}: {error}", root.display()))
    })
}

/// The directories that lead to a file, beginning with the root.
fn directories(root: &Path, name: &Path) -> Vec<PathBuf> {
    let mut directories: Vec<_> = name.ancestors().skip(1).map(|parent| root.join(parent)).collect();
    directories.reverse();
    directories
}

/// Syncing a directory needs the permission to read it.
fn open_directory(path: &Path) -> io::Result<File> {
    File::open(path.join(".")).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => {
            io::Error::new(error.kind(), format!("a directory must be readable to be synced: {error}"))
        }
        _ => error,
    })
}

fn check_directory(root: &Path, name: &Path) -> io::Result<()> {
    let mut existing = directories(root, name);
    existing.truncate(existing.iter().rposition(|directory| directory.exists()).unwrap_or_default() + 1);
    existing.iter().try_for_each(|directory| platform::sync_all(&open_directory(directory)?))?;
    Ok(access(existing.last().map_or(root, PathBuf::as_path), Access::WRITE_OK | Access::EXEC_OK)?)
}

/// The root is never created: if it is missing, a volume is probably not mounted.
fn write(root: &Path, name: &Path, parts: &[Bytes]) -> io::Result<()> {
    let directories = directories(root, name);
    for directory in directories.iter().skip(1) {
        fs::create_dir(directory).or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })?;
    }
    // Whatever fails after the file has its name would leave a copy for each retry.
    let opened = directories.iter().map(|directory| open_directory(directory)).collect::<io::Result<Vec<_>>>()?;
    let parent = directories.last().map_or(root, PathBuf::as_path);
    let mut file = tempfile::Builder::new()
        .prefix(".landline-")
        .suffix(".tmp")
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(parent)?;
    parts.iter().try_for_each(|part| file.write_all(part))?;
    platform::sync_all(file.as_file())?;
    let path = root.join(name);
    file.persist_noclobber(&path)?;
    opened.iter().rev().try_for_each(File::sync_all).inspect_err(|_| drop(fs::remove_file(&path)))
}
