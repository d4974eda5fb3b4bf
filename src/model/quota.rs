//! The quotas of a project.

/// Users are warned from this share of a limit. The alert rule has the same threshold.
pub(crate) const WARNING_PERCENT: u64 = 80;
/// Ends the error of a quota for storage.
pub(crate) const SEE_HOLDERS: &str = "Run `landline diagnose` to see what holds the space.";

pub(crate) fn is_near(usage: u64, limit: u64) -> bool {
    usage * 100 >= limit * WARNING_PERCENT
}

/// Whether an error should name a subscription with this backlog.
pub(crate) fn is_large_part(backlog_bytes: u64, usage: u64) -> bool {
    backlog_bytes > 0 && backlog_bytes >= usage / 4
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Quota {
    RequestsPerSecond,
    PublishBytesPerSecond,
    Topics,
    Subscriptions,
    BacklogBytes,
    StoredBytes,
}

impl Quota {
    pub const ALL: [Self; 6] = [
        Self::RequestsPerSecond,
        Self::PublishBytesPerSecond,
        Self::Topics,
        Self::Subscriptions,
        Self::BacklogBytes,
        Self::StoredBytes,
    ];

    /// The name in the policy file, the metrics and the admin API.
    pub fn name(self) -> &'static str {
        match self {
            Self::RequestsPerSecond => "requests_per_second",
            Self::PublishBytesPerSecond => "publish_bytes_per_second",
            Self::Topics => "topics",
            Self::Subscriptions => "subscriptions",
            Self::BacklogBytes => "backlog_bytes",
            Self::StoredBytes => "stored_bytes",
        }
    }

    /// The setting with the default limit.
    pub fn setting(self) -> &'static str {
        match self {
            Self::RequestsPerSecond => "LIMIT_REQUESTS_PER_SECOND",
            Self::PublishBytesPerSecond => "LIMIT_PUBLISH_BYTES_PER_SECOND",
            Self::Topics => "LIMIT_TOPICS",
            Self::Subscriptions => "LIMIT_SUBSCRIPTIONS",
            Self::BacklogBytes => "LIMIT_BACKLOG_BYTES",
            Self::StoredBytes => "LIMIT_STORED_BYTES",
        }
    }

    /// How an error names a limit that the policy file sets.
    pub fn place_in_policy(self) -> String {
        format!("its {} quota in AUTH_POLICY_FILE", self.name())
    }

    /// Whether an error reports a quota on the number of resources. Unlike the others, it does not clear with time.
    pub fn is_count_error(message: &str) -> bool {
        let is_named = |quota: Self| message.contains(quota.setting()) || message.contains(&quota.place_in_policy());
        is_named(Self::Topics) || is_named(Self::Subscriptions)
    }

    pub fn is_storage(self) -> bool {
        matches!(self, Self::BacklogBytes | Self::StoredBytes)
    }

    pub fn is_bytes(self) -> bool {
        matches!(self, Self::PublishBytesPerSecond | Self::BacklogBytes | Self::StoredBytes)
    }

    /// The largest limit, as for the setting.
    pub fn maximum(self) -> u64 {
        match self {
            Self::RequestsPerSecond => u32::MAX.into(),
            Self::Topics | Self::Subscriptions => 1_000_000,
            Self::PublishBytesPerSecond | Self::BacklogBytes | Self::StoredBytes => 1 << 40,
        }
    }
}
