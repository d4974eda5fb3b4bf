//! Files that may change while the server runs.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

use super::reload_status::{self, FileKind};

/// How often files are looked at. They are small, and their content is what is compared: a time stamp may stay the same,
/// and a mounted secret changes by its folder's link.
const INTERVAL: Duration = Duration::from_secs(1);
/// A file that is unreadable at this many looks in a row is not merely being replaced.
const MISSING_LOOKS: u32 = 3;
/// Rejected files are tried again after this many looks. A certificate becomes valid with time, and an exports file with the
/// files that it names.
const RETRY_LOOKS: u32 = 10;

/// The content of some files as it was last seen.
pub(crate) struct Watched {
    paths: Vec<PathBuf>,
    /// `None` for a file that has never been readable.
    seen: Vec<Option<Vec<u8>>>,
}

impl Watched {
    /// Begins with what the files hold now; one that can't be read counts as empty.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let paths: Vec<_> = paths.into_iter().collect();
        let seen = paths.iter().map(|path| read(path).ok()).collect();
        Self { paths, seen }
    }

    /// Makes the next look find a change.
    pub fn unseen(mut self) -> Self {
        self.seen.fill(Some(vec![0]));
        self
    }

    /// Calls `reload` whenever a file changes, for ever. Until it succeeds, and while a file is missing, the failure is among
    /// the [`reload_status::failures`]. `warning` is logged with each new error.
    pub async fn follow(self, kind: FileKind, warning: &str, mut reload: impl FnMut() -> Result<(), String>) {
        self.follow_async(kind, warning, move || std::future::ready(reload())).await;
    }

    /// The same for a reload that waits. The files are not looked at meanwhile.
    pub async fn follow_async<F>(mut self, kind: FileKind, warning: &str, mut reload: impl FnMut() -> F)
    where
        F: Future<Output = Result<(), String>>,
    {
        let status = Arc::new(Mutex::new(None::<String>));
        reload_status::register(kind, &status);

        let mut missing_looks = 0;
        let mut looks_since_reload = 0;
        let mut is_due = false;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Look { is_changed, unreadable } = self.look();
            looks_since_reload = RETRY_LOOKS.min(looks_since_reload + 1);
            is_due |= is_changed || (status.lock().is_some() && (missing_looks > 0 || looks_since_reload == RETRY_LOOKS));
            missing_looks = if unreadable.is_some() { MISSING_LOOKS.min(missing_looks + 1) } else { 0 };

            // `reload` does not see a missing file, which it might take for an empty one.
            let error = match unreadable {
                Some(error) if missing_looks == MISSING_LOOKS => Some(error),
                None if is_due => {
                    is_due = false;
                    looks_since_reload = 0;
                    reload().await.err().map(|error| super::brief(&error))
                }
                _ => continue,
            };

            let previous = std::mem::replace(&mut *status.lock(), error.clone());
            if let Some(error) = error.filter(|error| previous.as_ref() != Some(error)) {
                tracing::warn!(%error, "{warning}");
            }
        }
    }

    fn look(&mut self) -> Look {
        let mut look = Look { is_changed: false, unreadable: None };
        for (path, seen) in self.paths.iter().zip(&mut self.seen) {
            match read(path) {
                Ok(now) => {
                    look.is_changed |= seen.as_deref().unwrap_or_default() != now;
                    *seen = Some(now);
                }
                // A keys file need not exist yet, and standard input has no file.
                Err(error) if seen.is_none() && error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => look.unreadable = Some(format!("{}: {error}", path.display())),
            }
        }
        look
    }
}

struct Look {
    is_changed: bool,
    /// The error of a file that cannot be read.
    unreadable: Option<String>,
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    super::read_bytes(std::fs::File::open(path)?)
}
