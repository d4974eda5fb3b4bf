//! Names, labels and times of Pub/Sub resources.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prost_types::FieldMask;

use crate::{
    api::proto::pubsub::{ExpirationPolicy, Subscription},
    model::{labels::HELPER_LABEL, resource::Labels},
    tools::resource_file::import::rename,
};

const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The shortest retention and expiration periods that Google allows.
const MIN_RETENTION: Duration = Duration::from_secs(600);
const MIN_EXPIRATION: Duration = Duration::from_secs(24 * 3600);

pub(super) const NEVER_EXPIRES: Option<ExpirationPolicy> = Some(ExpirationPolicy { ttl: None });

/// Why `mirror` or `cutover` created a helper resource, which is one for their own use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Mirror,
    /// Holds the state of a cutover.
    Cutover,
    /// Exists only during one check or measurement.
    Probe,
    /// Reads a backlog from a snapshot.
    Backlog,
    /// Reads the backlog of a paused or delayed subscription.
    Staging,
}

impl Purpose {
    fn as_str(self) -> &'static str {
        match self {
            Self::Mirror => "mirror",
            Self::Cutover => "cutover",
            Self::Probe => "probe",
            Self::Backlog => "backlog",
            Self::Staging => "staging",
        }
    }

    /// The label of a helper resource with this purpose.
    pub fn labels(self) -> Labels {
        Labels::from([(HELPER_LABEL.to_owned(), self.as_str().to_owned())])
    }

    pub fn is_in(self, labels: &Labels) -> bool {
        label(labels, HELPER_LABEL) == Some(self.as_str())
    }
}

pub(super) fn is_helper(labels: &Labels) -> bool {
    labels.contains_key(HELPER_LABEL)
}

pub(super) fn label<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.get(key).map(String::as_str)
}

pub(super) fn is_name(text: &str, collection: &str) -> bool {
    let parts: Vec<_> = text.split('/').collect();
    parts.len() == 4 && parts[0] == "projects" && parts[2] == collection && parts.iter().all(|part| !part.is_empty())
}

pub(super) fn project_of(name: &str) -> &str {
    name.split('/').nth(1).unwrap_or_default()
}

/// The name of a resource in the same project as `other`.
pub(super) fn sibling(other: &str, collection: &str, id: &str) -> String {
    format!("projects/{}/{collection}/{id}", project_of(other))
}

/// `renames` are pairs of an old and a new project ID.
pub(super) fn renamed(name: &str, renames: &[(String, String)]) -> String {
    let mut name = name.to_owned();
    rename(&mut name, renames);
    name
}

/// A subscription that expires as soon as possible if its command fails to delete it.
pub(super) fn short_lived(name: &str, topic: &str) -> Subscription {
    Subscription {
        name: name.to_owned(),
        topic: topic.to_owned(),
        message_retention_duration: duration(MIN_RETENTION),
        expiration_policy: Some(ExpirationPolicy { ttl: duration(MIN_EXPIRATION) }),
        ..Subscription::default()
    }
}

/// Every update names its fields, so that it leaves the others as they are, including those that this release does not know.
pub(super) fn update_mask(fields: &[&str]) -> Option<FieldMask> {
    Some(FieldMask { paths: fields.iter().map(|field| (*field).to_owned()).collect() })
}

pub(super) fn retention(subscription: &Subscription) -> Duration {
    subscription.message_retention_duration.and_then(|duration| duration.try_into().ok()).unwrap_or(DEFAULT_RETENTION)
}

pub(super) fn duration(duration: Duration) -> Option<prost_types::Duration> {
    duration.try_into().ok()
}

pub(super) fn timestamp(time: SystemTime) -> String {
    prost_types::Timestamp::from(time).to_string()
}

pub(super) fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

pub(super) fn from_millis(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}
