//! The files that this process cannot reload, for the metrics, the console and the diagnosis.
//!
//! The list belongs to the process, because brokers and HTTP clients read such files too, and have no reference to their node.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

static FOLLOWED: Mutex<Vec<(FileKind, Weak<dyn ReloadStatus>)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileKind {
    Policy,
    Keys,
    Tls,
    Password,
    Exports,
    EncryptionKeys,
    Ca,
    BrokerUrl,
    OtlpHeaders,
}

impl FileKind {
    pub const ALL: [Self; 9] = [
        Self::Policy,
        Self::Keys,
        Self::Tls,
        Self::Password,
        Self::Exports,
        Self::EncryptionKeys,
        Self::Ca,
        Self::BrokerUrl,
        Self::OtlpHeaders,
    ];

    /// The name in the metric and the diagnosis.
    pub fn label(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Keys => "keys",
            Self::Tls => "tls",
            Self::Password => "password",
            Self::Exports => "exports",
            Self::EncryptionKeys => "encryption_keys",
            Self::Ca => "ca",
            Self::BrokerUrl => "broker_url",
            Self::OtlpHeaders => "otlp_headers",
        }
    }
}

pub(crate) trait ReloadStatus: Send + Sync {
    /// Why the current version of the file is not in use. It names the file, and quotes no secret.
    fn error(&self) -> Option<String>;
}

/// The error of the latest attempt.
impl ReloadStatus for Mutex<Option<String>> {
    fn error(&self) -> Option<String> {
        self.lock().clone()
    }
}

/// Includes a file in [`failures`] until its status is dropped.
pub(crate) fn register(kind: FileKind, status: &Arc<impl ReloadStatus + 'static>) {
    let status: Arc<dyn ReloadStatus> = status.clone();

    let mut followed = FOLLOWED.lock();
    followed.retain(|(_, status)| status.strong_count() > 0);
    followed.push((kind, Arc::downgrade(&status)));
}

/// Each error once, although several parts of a node can follow the same file.
pub(crate) fn failures() -> Vec<(FileKind, String)> {
    let followed = FOLLOWED.lock().clone();

    let mut failures: Vec<_> = followed.iter().filter_map(|(kind, status)| Some((*kind, status.upgrade()?.error()?))).collect();
    failures.sort();
    failures.dedup();
    failures
}
