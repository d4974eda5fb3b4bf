//! Writes the files of an installation.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

use super::InitError;
use crate::util::{platform, text_file};

pub(super) struct NewFile {
    pub name: String,
    pub purpose: String,
    pub is_secret: bool,
    pub content: String,
}

impl NewFile {
    pub fn public(name: &str, purpose: &str, content: String) -> Self {
        Self { name: name.to_owned(), purpose: purpose.to_owned(), is_secret: false, content }
    }

    /// A file that only its owner can read.
    pub fn secret(name: &str, purpose: &str, content: String) -> Self {
        Self { is_secret: true, ..Self::public(name, purpose, content) }
    }
}

/// A directory in which no other `landline init` runs.
pub(super) struct Directory {
    path: PathBuf,
    handle: File,
}

impl Directory {
    pub fn create(path: &Path) -> Result<Self, InitError> {
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(InitError::file(path))?;
        Self::lock(path)
    }

    pub fn lock(path: &Path) -> Result<Self, InitError> {
        let handle = File::open(path).map_err(InitError::file(path))?;
        match handle.try_lock() {
            Err(TryLockError::WouldBlock) => Err(InitError::Busy(path.to_owned())),
            // Some network file systems cannot lock a directory. Files are still created exclusively there.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Self { path: path.to_owned(), handle }),
        }
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn has(&self, name: &str) -> bool {
        self.join(name).exists()
    }

    pub fn read(&self, name: &str) -> Result<String, InitError> {
        let path = self.join(name);
        text_file::read(&path).map_err(InitError::file(&path))
    }

    /// The path of a secret that an action needs. A clone has none.
    pub fn secret(&self, name: &str) -> Result<PathBuf, InitError> {
        let path = self.join(name);
        if matches!(path.try_exists(), Ok(false)) { Err(InitError::MissingSecret(path)) } else { Ok(path) }
    }

    /// Creates all of the files or none.
    pub fn write_new(&self, files: &[NewFile]) -> Result<(), InitError> {
        let mut created = Vec::new();
        let result = files.iter().try_for_each(|file| {
            let path = self.join(&file.name);
            let mut handle = create(&path, file.is_secret)?;
            created.push(path.clone());
            write(&mut handle, &file.content).map_err(InitError::file(&path))
        });

        if result.is_err() {
            for path in created {
                // The first error is the one to report.
                let _ = fs::remove_file(path);
            }
        }
        result.and_then(|()| self.sync())
    }

    /// Writes the next version of a file under a temporary name, which has the same extension.
    pub fn stage(&self, name: &str, content: &str) -> Result<NamedTempFile, InitError> {
        let file = self.stage_secret(name, content)?;

        let path = self.join(name);
        fs::metadata(&path).and_then(|old| file.as_file().set_permissions(old.permissions())).map_err(InitError::file(&path))?;
        Ok(file)
    }

    /// The same for a file that only its owner can read, and that need not exist.
    pub fn stage_secret(&self, name: &str, content: &str) -> Result<NamedTempFile, InitError> {
        let stage = || {
            let mut file = tempfile::Builder::new().suffix(name).tempfile_in(&self.path)?;
            write(file.as_file_mut(), content)?;
            Ok(file)
        };
        stage().map_err(InitError::file(&self.join(name)))
    }

    /// Replaces a file atomically with its next version.
    pub fn commit(&self, name: &str, staged: NamedTempFile) -> Result<(), InitError> {
        let path = self.join(name);
        staged.persist(&path).map_err(|failure| InitError::File(path, failure.error))?;
        self.sync()
    }

    /// Creates or replaces a file atomically.
    pub fn replace(&self, file: &NewFile) -> Result<(), InitError> {
        if self.has(&file.name) && !file.is_secret {
            return self.commit(&file.name, self.stage(&file.name, &file.content)?);
        }

        let staged = self.stage_secret(&file.name, &file.content)?;
        if !file.is_secret {
            staged
                .as_file()
                .set_permissions(fs::Permissions::from_mode(0o644))
                .map_err(InitError::file(&self.join(&file.name)))?;
        }
        self.commit(&file.name, staged)
    }

    /// Copies a file to its name followed by the first unused number. Returns that name.
    pub fn keep_copy(&self, name: &str) -> Result<String, InitError> {
        let mut number = 1;
        while self.join(&format!("{name}.{number}")).symlink_metadata().is_ok() {
            number += 1;
        }

        let copy = format!("{name}.{number}");
        let path = self.join(&copy);
        fs::copy(self.join(name), &path).map_err(InitError::file(&path))?;
        Ok(copy)
    }

    fn sync(&self) -> Result<(), InitError> {
        self.handle.sync_all().map_err(InitError::file(&self.path))
    }
}

fn create(path: &Path, is_secret: bool) -> Result<File, InitError> {
    let mode = if is_secret { 0o600 } else { 0o644 };
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => InitError::Exists(path.to_owned()),
        _ => InitError::File(path.to_owned(), error),
    })
}

fn write(file: &mut File, content: &str) -> io::Result<()> {
    file.write_all(content.as_bytes())?;
    platform::sync_all(file)
}
