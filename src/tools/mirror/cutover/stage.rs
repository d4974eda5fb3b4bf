//! The stages of a cutover. Each is stored before it starts, and can be repeated.
//!
//! ```text
//! Waiting ---------------------------> Switching -> Done -> Reversing
//!    `---> Preparing ---> Copying -------^
//!          (with --backlog)
//! ```
//!
//! `--reverse` also leads from any other stage to `Reversing`, which ends by deleting the record.

use std::time::SystemTime;

use crate::tools::mirror::side::Role;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::tools::mirror) enum Stage {
    /// Neither subscription has changed.
    Waiting,
    /// Delivery stops at the source, and the destination is emptied for the backlog.
    Preparing,
    /// The backlog that was published up to this time is copied.
    Copying {
        until: SystemTime,
    },
    /// The destination takes over.
    Switching(Handover),
    Done,
    /// The source takes over again.
    Reversing(Handover),
}

/// What happens to the backlog of the side that takes over, before it starts to deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::tools::mirror) enum Handover {
    /// It stays as it is.
    KeepBacklog,
    /// The other side has processed what was published before this time, so a seek drops it.
    Seek(SystemTime),
    /// The same, except for scheduled messages. What the other side has unacknowledged from up to `until` is copied first.
    CopyScheduled { until: SystemTime, seek_to: SystemTime },
}

impl Stage {
    pub fn handing_over_to(role: Role, handover: Handover) -> Self {
        match role {
            Role::Destination => Self::Switching(handover),
            Role::Source => Self::Reversing(handover),
        }
    }
}

impl Handover {
    pub fn seek_time(self) -> Option<SystemTime> {
        match self {
            Self::KeepBacklog => None,
            Self::Seek(time) | Self::CopyScheduled { seek_to: time, .. } => Some(time),
        }
    }

    pub fn seeks(self) -> bool {
        self.seek_time().is_some()
    }
}
