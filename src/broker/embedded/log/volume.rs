//! The environment of a log: its file system, who runs its background work, and where corruption is reported.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    fs::{FileSystem, Os},
    types::LogError,
};

/// Equal findings at most this far apart are merged, so that a destroyed region is one log line.
const MERGE_GAP_BYTES: u64 = 64 << 10;
/// How many of the latest findings a new one is compared with. A running server keeps only these.
const RECENT: usize = 64;

/// See the module. Clones share their findings.
#[derive(Clone)]
pub(crate) struct Volume {
    pub fs: Arc<dyn FileSystem>,
    /// No threads are started; the owner runs the background work step by step.
    pub stepped: bool,
    /// Recovery continues past corruption instead of failing.
    pub salvage: bool,
    findings: Arc<Mutex<Findings>>,
}

#[derive(Default)]
struct Findings {
    list: Vec<Damage>,
    total: u64,
}

/// A corrupt range of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Damage {
    pub path: PathBuf,
    pub offset: u64,
    pub bytes: u64,
    pub what: String,
    /// Whether data is lost, as opposed to restored from redundant information.
    pub lost: bool,
    /// The number of findings merged into this one.
    pub count: u64,
}

impl Damage {
    pub fn lost(path: impl AsRef<Path>, offset: u64, bytes: u64, what: impl Into<String>) -> Self {
        Self { path: path.as_ref().into(), offset, bytes, what: what.into(), lost: true, count: 1 }
    }

    pub fn recovered(path: impl AsRef<Path>, offset: u64, bytes: u64, what: impl Into<String>) -> Self {
        Self { lost: false, ..Self::lost(path, offset, bytes, what) }
    }

    fn is_continued_by(&self, next: &Self) -> bool {
        let end = self.offset + self.bytes;
        (end..=end + MERGE_GAP_BYTES).contains(&next.offset) && self.path == next.path && self.what == next.what
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if (self.offset, self.bytes) == (0, 0) {
            return write!(f, "{}: {}", self.path.display(), self.what);
        }
        write!(f, "{} is corrupt at offset {}: {}", self.path.display(), self.offset, self.what)
    }
}

impl Volume {
    /// What a server runs on.
    pub fn os() -> Self {
        Self { stepped: false, ..Self::stepped(Arc::new(Os)) }
    }

    /// A volume without background threads.
    pub fn stepped(fs: Arc<dyn FileSystem>) -> Self {
        Self { fs, stepped: true, salvage: false, findings: Arc::default() }
    }

    /// Records corruption that the engine continues after.
    pub fn report(&self, damage: Damage) {
        let mut findings = self.findings.lock();
        if damage.bytes > 0 && findings.list.iter().rev().take(RECENT).any(|known| *known == damage) {
            return;
        }
        findings.total += 1;
        if let Some(known) = findings.list.iter_mut().rev().take(RECENT).find(|known| known.is_continued_by(&damage)) {
            known.bytes = damage.offset + damage.bytes - known.offset;
            known.count += 1;
            if !self.salvage && known.count.is_power_of_two() {
                tracing::error!(data_lost = known.lost, count = known.count, "{known}");
            }
            return;
        }
        if !self.salvage {
            tracing::error!(data_lost = damage.lost, "{damage}");
            if findings.list.len() == RECENT {
                findings.list.remove(0);
            }
        }
        findings.list.push(damage);
    }

    /// Records corruption that only a repair may continue after, because the operator may prefer to restore the file.
    pub fn tolerate(&self, damage: Damage) -> Result<(), LogError> {
        if !self.salvage {
            return Err(LogError::Corrupt(format!("{damage}. Run `landline repair` to see what can be recovered")));
        }
        self.report(damage);
        Ok(())
    }

    /// The number of corrupt records reported so far.
    pub fn corrupt_records(&self) -> u64 {
        self.findings.lock().total
    }

    /// All findings when salvaging, otherwise the latest ones.
    pub fn findings(&self) -> Vec<Damage> {
        self.findings.lock().list.clone()
    }
}
