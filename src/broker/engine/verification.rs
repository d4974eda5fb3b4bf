//! The result of checking a broker that nodes may be using.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Verify,
    /// Also removes what has leaked.
    Repair,
    /// Also removes the complete snapshots that the catalog lacks.
    RepairSnapshots,
}

impl Mode {
    pub fn removes(self, problem: &Problem) -> bool {
        match self {
            Self::Verify => false,
            Self::Repair => problem.is_leak(),
            Self::RepairSnapshots => problem.is_leak() || *problem == Problem::UnlistedSnapshot,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Verification {
    /// Counts a message once for each subscription, topic and snapshot that holds it.
    pub messages: u64,
    /// Each with the key that it concerns.
    pub problems: Vec<(String, Problem)>,
    /// The keys of the resources that could not be checked for leaks, because an operation was changing them.
    pub busy: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// An index refers to payloads that do not exist.
    Lost {
        messages: u64,
    },
    /// Keys that nothing refers to. `bytes` is the size of the payloads among them.
    LeakedKeys {
        keys: usize,
        bytes: u64,
    },
    /// Acknowledged messages that their subscription has stopped retaining.
    LeakedMessages {
        bytes: u64,
    },
    /// An unfinished snapshot without a record.
    LeakedSnapshot,
    /// A complete one. The catalog may have lost its record.
    UnlistedSnapshot,
    /// A resource that the catalog lacks, although it was never deleted. The catalog may be at fault, so a repair keeps it.
    Unlisted,
    Corrupt(String),
}

impl Problem {
    /// Whether every repair removes it.
    pub fn is_leak(&self) -> bool {
        matches!(self, Self::LeakedKeys { .. } | Self::LeakedMessages { .. } | Self::LeakedSnapshot)
    }
}
