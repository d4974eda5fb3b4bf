//! What an operator states about a server, where a node cannot verify that it keeps confirmed messages.
//!
//! Declarations are a setting and no part of the URL. An earlier release rejects what it does not know, and a rollback does not
//! revert the secret that holds the URL.

use std::fmt;

pub(crate) const SETTING: &str = "DURABILITY_DECLARATIONS";
/// The key of a dataset in the exports file. The setting describes only the broker.
pub(crate) const DATASET_KEY: &str = "durability_declarations";
pub(crate) const FORM: &str =
    "appendfsync-always, accept-unsynced, managed-storage or archiver:NAME, separated by commas, or empty";

/// A value of the setting `DURABILITY_DECLARATIONS`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declarations {
    /// Redis syncs every write. Evidence to the contrary overrides this.
    pub(crate) always_syncs: bool,
    /// A crash of Redis may lose the writes that it has not synced.
    pub(crate) accepts_unsynced: bool,
    /// PostgreSQL's storage keeps commits without `fsync`.
    pub(crate) has_managed_storage: bool,
    /// The names of PostgreSQL's replication clients and slots that only archive the WAL.
    pub(crate) archivers: Vec<String>,
}

impl Declarations {
    /// Returns `None` if an item of the list is unknown.
    pub fn parse(list: &str) -> Option<Self> {
        let mut parsed = Self::default();
        for item in list.split([',', ';']).map(str::trim).filter(|item| !item.is_empty()) {
            let (word, name) = item.split_once(':').map_or((item, None), |(word, name)| (word, Some(name.trim())));
            match (word.to_ascii_lowercase().as_str(), name) {
                ("appendfsync-always", None) => parsed.always_syncs = true,
                ("accept-unsynced", None) => parsed.accepts_unsynced = true,
                ("managed-storage", None) => parsed.has_managed_storage = true,
                ("archiver", Some(name)) if !name.is_empty() && !name.contains(char::is_control) => {
                    parsed.archivers.push(name.to_owned());
                }
                _ => return None,
            }
        }
        Some(parsed)
    }
}

impl fmt::Display for Declarations {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = [
            ("appendfsync-always", self.always_syncs),
            ("accept-unsynced", self.accepts_unsynced),
            ("managed-storage", self.has_managed_storage),
        ];
        let words = words.into_iter().filter(|(_, is_declared)| *is_declared).map(|(word, _)| word.to_owned());
        let items: Vec<_> = words.chain(self.archivers.iter().map(|name| format!("archiver:{name}"))).collect();
        formatter.write_str(&items.join(","))
    }
}
