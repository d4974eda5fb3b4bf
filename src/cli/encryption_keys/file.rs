//! Changes the file of keys under a lock, and in one step for the nodes that read it.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use super::EncryptionKeysError as Error;
use crate::{
    cli::init::{self, encryption::ORIGIN},
    model::encryption::EncryptionKeys,
    util::{platform, text_file},
};

pub(super) struct KeysFile {
    /// Without a link at its end, because replacing the link would leave a destroyed secret in its target.
    path: PathBuf,
}

impl KeysFile {
    pub fn new(path: &Path) -> Result<Self, Error> {
        let resolved = if path.is_symlink() { path.canonicalize() } else { Ok(path.to_owned()) };
        Ok(Self { path: resolved.map_err(|error| Error::File(path.to_owned(), error))? })
    }

    pub fn read(&self) -> Result<EncryptionKeys, Error> {
        EncryptionKeys::read(&self.path).map_err(Error::Unreadable)
    }

    pub fn exists(&self) -> Result<bool, Error> {
        self.path.try_exists().map_err(|error| Error::File(self.path.clone(), error))
    }

    /// Returns whether the file has changed, and the result of `edit`.
    pub fn change<T>(&self, edit: impl FnOnce(&mut EncryptionKeys) -> Result<T, Error>) -> Result<(bool, T), Error> {
        // Read first, so that a mistyped path leaves no lock file.
        self.read()?;
        self.create_or_change(edit)
    }

    pub fn create_or_change<T>(&self, edit: impl FnOnce(&mut EncryptionKeys) -> Result<T, Error>) -> Result<(bool, T), Error> {
        let failed = |error| Error::File(self.path.clone(), error);
        let _lock = self.lock().map_err(failed)?;

        let exists = self.exists()?;
        let is_from_init = exists && text_file::read(&self.path).map_err(failed)?.contains(ORIGIN);
        if is_from_init && !init::is_directory(self.directory()) {
            return Err(Error::Copy(self.path.clone()));
        }

        let before = if exists { self.read()? } else { EncryptionKeys::default() };
        let mut keys = before.clone();
        let result = edit(&mut keys)?;

        if keys != before {
            let text = if is_from_init { init::encryption::text(&keys) } else { keys.render() };
            EncryptionKeys::parse(&text).map_err(|(_, why)| Error::WouldBeUnreadable(why))?;
            self.replace(&text).map_err(failed)?;
        }
        Ok((keys != before, result))
    }

    fn lock(&self) -> io::Result<File> {
        let lock = File::create(self.sibling("lock"))?;
        lock.lock()?;
        Ok(lock)
    }

    /// The temporary file has a fixed name, so that the next change removes the secrets that an interruption has left in it.
    fn replace(&self, text: &str) -> io::Result<()> {
        let next = self.sibling("new");
        match fs::remove_file(&next) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
        let mut write = || {
            self.keep_readers(&file)?;
            file.write_all(text.as_bytes())?;
            platform::sync_all(&file)?;
            fs::rename(&next, &self.path)
        };
        // The first error is the one to report.
        write().inspect_err(|_| _ = fs::remove_file(&next))?;

        platform::sync_all(&File::open(self.directory())?)
    }

    /// A node must still be able to read the file after a run with `sudo`. Its group keeps access only if others had none.
    fn keep_readers(&self, next: &File) -> io::Result<()> {
        let Ok(old) = fs::metadata(&self.path) else { return Ok(()) };
        let is_for_group = old.mode() & 0o044 == 0o040;

        fchown(next, Some(old.uid()), is_for_group.then(|| old.gid()))?;
        next.set_permissions(Permissions::from_mode(if is_for_group { 0o640 } else { 0o600 }))
    }

    fn directory(&self) -> &Path {
        self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    fn sibling(&self, extension: &str) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{extension}"));
        name.into()
    }
}
