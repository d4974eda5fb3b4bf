//! Where an archive is written. A file is private, and gets its name only when it is complete and synced.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Read, Write},
    num::NonZeroUsize,
    os::fd::AsFd,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tempfile::TempPath;

use crate::platform;

/// The name of a dated archive; each 0 stands for a digit.
const DATED: &str = "landline-00000000T000000Z.backup";
const PARTIAL_PREFIX: &str = ".landline-partial-";
/// A partial file that has not grown for this long was left by a killed backup.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

pub(super) struct Output {
    file: File,
    path: PathBuf,
    temporary: Option<TempPath>,
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The files in a directory whose names match.
fn list(directory: &Path, matches: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(at(directory))?;
    Ok(entries.iter().filter(|entry| entry.file_name().to_str().is_some_and(&matches)).map(fs::DirEntry::path).collect())
}

impl Output {
    pub fn stdout() -> io::Result<Self> {
        if io::stdout().is_terminal() {
            return Err(io::Error::other("standard output is a terminal; name a file or use a pipe"));
        }
        Ok(Self { file: io::stdout().as_fd().try_clone_to_owned()?.into(), path: "standard output".into(), temporary: None })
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

    pub fn dated(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory).map_err(at(directory))?;
        for partial in list(directory, |name| name.starts_with(PARTIAL_PREFIX))? {
            if fs::metadata(&partial)
                .and_then(|file| file.modified())
                .is_ok_and(|time| time + ABANDONED_AFTER < SystemTime::now())
            {
                // Failing to clean up must not prevent a backup.
                let _ = fs::remove_file(partial);
            }
        }
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        Self::file(&directory.join(format!("landline-{time}.backup")))
    }

    /// Returns a reader that also writes here what it reads.
    pub fn tee(&mut self, input: impl Read) -> impl Read {
        Tee { input, output: self }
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

struct Tee<'o, R> {
    input: R,
    output: &'o mut Output,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.output.file.write_all(&buffer[..length]).map_err(at(&self.output.path))?;
        Ok(length)
    }
}

/// Deletes the oldest dated archives next to the one just `written`, which is kept even if the clock was set back.
pub(super) fn prune(written: &Path, keep: NonZeroUsize) -> io::Result<()> {
    let mut others = list(directory_of(written), |name| name.replace(|c: char| c.is_ascii_digit(), "0") == DATED)?;
    others.retain(|path| path.file_name() != written.file_name());
    others.sort();
    others.iter().rev().skip(keep.get() - 1).try_for_each(|path| fs::remove_file(path).map_err(at(path)))
}
