//! A local archive. A file is private, and gets its name only when it is complete and synced.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Write},
    os::{fd::AsFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tempfile::TempPath;

use crate::util::platform;

const PARTIAL_PREFIX: &str = ".landline-partial-";
/// A partial file that has not grown for this long was left by a killed backup.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

pub(super) struct Output {
    file: File,
    path: PathBuf,
    temporary: Option<TempPath>,
}

pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The names in a directory.
pub(super) fn list(directory: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(at(directory))?;
    Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

impl Output {
    pub fn stdout() -> io::Result<Self> {
        if io::stdout().is_terminal() {
            return Err(io::Error::other("standard output is a terminal; name a file or use a pipe"));
        }
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);

        // The file of a shell's `>` is usually readable by everyone. Only its owner can change that.
        if let Some(metadata) = file.metadata().ok().filter(fs::Metadata::is_file) {
            let _ = file.set_permissions(fs::Permissions::from_mode(metadata.permissions().mode() & 0o7770));
        }
        Ok(Self { file, path: "standard output".into(), temporary: None })
    }

    pub fn file(path: &Path) -> io::Result<Self> {
        // A device or a pipe must not be replaced.
        if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(Self {
                file: File::options().write(true).open(path).map_err(at(path))?,
                path: path.into(),
                temporary: None,
            });
        }
        let path = if path.is_symlink() { fs::canonicalize(path).map_err(at(path))? } else { path.into() };
        let created = tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempfile_in(directory_of(&path));
        let (file, temporary) = created.map_err(|error| at(&path)(error.kind().into()))?.into_parts();
        Ok(Self { file, path, temporary: Some(temporary) })
    }

    pub fn in_directory(directory: &Path, name: &str) -> io::Result<Self> {
        fs::create_dir_all(directory).map_err(at(directory))?;
        for partial in list(directory)?.iter().filter(|name| name.starts_with(PARTIAL_PREFIX)).map(|name| directory.join(name)) {
            if fs::metadata(&partial)
                .and_then(|file| file.modified())
                .is_ok_and(|time| time + ABANDONED_AFTER < SystemTime::now())
            {
                // Failing to clean up must not prevent a backup.
                let _ = fs::remove_file(partial);
            }
        }
        Self::file(&directory.join(name))
    }

    pub fn finish(self) -> io::Result<PathBuf> {
        if let Some(temporary) = self.temporary {
            platform::sync_all(&self.file).map_err(at(&self.path))?;
            temporary.persist(&self.path).map_err(|failed| at(&self.path)(failed.error))?;
            match File::open(directory_of(&self.path)).and_then(|directory| platform::sync_all(&directory)) {
                // Some network file systems cannot sync a directory.
                Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {}
                synced => synced.map_err(at(&self.path))?,
            }
        }
        Ok(self.path)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all(bytes).map(|()| bytes.len()).map_err(at(&self.path))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
