//! The one check for a feature that works only if every node has it: the release of the oldest node, from its heartbeat.

use super::liveness::{self, Function, Instance, State};
use crate::{
    broker::{Engine, EngineError, older_nodes::MARK_OF_0_5},
    model::labels::DEDUPLICATE_LABEL,
    rules::controls::{DELIVER_AT_LABEL, MAX_OUTSTANDING_LABEL, PAUSED_LABEL, PUSH_RATE_LABEL},
};

/// The labels that every node must act on, each with the release that introduced all of its values.
const LABELS: [(&str, Release); 5] = [
    (DEDUPLICATE_LABEL, Release(0, 3)),
    (DELIVER_AT_LABEL, Release(0, 4)),
    (MAX_OUTSTANDING_LABEL, Release(0, 4)),
    (PAUSED_LABEL, Release(0, 4)),
    (PUSH_RATE_LABEL, Release(0, 5)),
];

/// A major and a minor version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32);

impl Release {
    /// The oldest that can run beside this one.
    pub const OLDEST_COMPATIBLE: Self = Self(0, 5);

    fn parse(version: &str) -> Self {
        let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
        Self(numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    fn own() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION"))
    }

    /// Releases before 0.5.0 are not told apart, and count as having no feature.
    pub(super) fn of(instance: &Instance) -> Self {
        match instance.version() {
            Some(version) => Self::parse(version),
            None if instance.0.contains(MARK_OF_0_5) => Self(0, 5),
            None => Self(0, 0),
        }
    }

    /// That of the oldest node that may be running.
    pub async fn oldest(broker: &dyn Engine) -> Result<Self, EngineError> {
        if !broker.capabilities().multiple_nodes {
            return Ok(Self::own());
        }

        let heartbeats = liveness::read(broker, &Function::OF_EVERY_NODE).await?;
        let running = heartbeats.iter().filter(|heartbeat| heartbeat.state != State::Expired);
        Ok(running.map(|heartbeat| Self::of(&heartbeat.instance())).fold(Self::own(), Self::min))
    }

    /// Whether it has a feature that a release introduced. Builds between releases have the version of the previous one, which
    /// therefore counts as having an unreleased feature.
    pub fn has(self, introduced: Self) -> bool {
        self >= introduced.min(Self::own())
    }

    pub fn ignores(self, label: &str) -> bool {
        LABELS.iter().any(|(name, introduced)| *name == label && !self.has(*introduced))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_names_its_release() {
        let release = |name: &str| Release::of(&Instance(name.into()));
        assert!(release("0a+deduplication+controls") < Release::OLDEST_COMPATIBLE);
        assert_eq!(release("0a+deduplication+controls+rate-units"), Release(0, 5));
        assert_eq!(release("0a+rate-units+v0.10.1-rc.1+later"), Release(0, 10));

        assert!(Release(0, 5).has(Release(0, 5)) && !Release(0, 5).has(Release(0, 6)));
        assert!(Release::of(&Instance::random()).has(Release(u32::MAX, 0)));
    }
}
