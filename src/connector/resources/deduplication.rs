//! A topic's labels for duplicate detection, and the key that they select from a message.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use siphasher::sip128::SipHasher24;

use crate::{
    connector::{
        ConnectorError,
        observer::{DeduplicationMeter, Observer},
    },
    model::{
        EncodedMessage, Topic,
        labels::{DEDUPLICATE_FOR_LABEL as FOR_LABEL, DEDUPLICATE_LABEL as BY_LABEL},
        resource::Labels,
        text::clipped,
    },
};

/// Covers the retries of Google's client libraries.
const DEFAULT_WINDOW: Duration = Duration::from_secs(600);
const MIN_WINDOW: Duration = Duration::from_secs(1);
const MAX_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// The settings of a topic with duplicate detection.
#[derive(Debug)]
pub(crate) struct Deduplication {
    /// In lower case.
    pub attribute: String,
    pub window: Duration,
    meter: OnceLock<Arc<DeduplicationMeter>>,
}

impl Deduplication {
    /// `None` if the labels do not enable detection.
    pub fn parse(labels: &Labels) -> Result<Option<Self>, ConnectorError> {
        let invalid = |what: String| ConnectorError::argument("Invalid labels", what);
        let window = labels.get(FOR_LABEL).map_or(Ok(DEFAULT_WINDOW), |text| {
            humantime::parse_duration(text).ok().filter(|window| (MIN_WINDOW..=MAX_WINDOW).contains(window)).ok_or_else(|| {
                invalid(format!("{FOR_LABEL} is '{}', but must be a duration from 1s to 24h, such as 10m", clipped(text)))
            })
        })?;
        match labels.get(BY_LABEL) {
            Some(name) if name.is_empty() => Err(invalid(format!("{BY_LABEL} is empty, but must name an attribute"))),
            name => Ok(name.map(|name| Self { attribute: name.to_lowercase(), window, meter: OnceLock::new() })),
        }
    }

    /// Invalid labels, which an earlier release accepted, have no effect.
    pub fn of(topic: &Topic) -> Option<Self> {
        Self::parse(&topic.labels).ok().flatten()
    }

    /// The counters of the topic that the broker knows as `channel`, looked up once.
    pub fn meter(&self, observer: &Observer, channel: &Arc<str>) -> &DeduplicationMeter {
        let meters = &observer.deduplication_meters;
        self.meter.get_or_init(|| {
            if observer.meters.topics.own(channel).is_some() { meters.get(channel) } else { meters.rest().clone() }
        })
    }

    fn matches(&self, name: &str) -> bool {
        if name.is_ascii() { name.eq_ignore_ascii_case(&self.attribute) } else { name.to_lowercase() == self.attribute }
    }

    /// The key is stored, so this function may never change.
    pub fn hash(&self, incarnation: u64, message: &EncodedMessage) -> Option<u128> {
        // A retry may encode the attributes in another order, so the choice among several spellings goes by name.
        let (_, value) = message.attributes().filter(|(name, _)| self.matches(name)).max_by_key(|(name, _)| *name)?;
        // A publisher that leaves the value unset must not lose all its messages but one.
        (!value.is_empty()).then(|| SipHasher24::new_with_keys(incarnation, 0).hash(value.as_bytes()).as_u128())
    }
}

/// Checks the labels that a request sets. Those that a topic has already are accepted as they are.
pub(super) fn check(before: &Labels, after: &Labels) -> Result<(), ConnectorError> {
    if [BY_LABEL, FOR_LABEL].into_iter().all(|label| before.get(label) == after.get(label)) {
        return Ok(());
    }
    Deduplication::parse(after).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(label: &str, attributes: &[(&str, &str)]) -> Option<u128> {
        let settings = Deduplication::parse(&[(BY_LABEL.into(), label.into())].into()).unwrap().unwrap();
        settings.hash(7, &EncodedMessage::encode(b"m", attributes.iter().copied(), ""))
    }

    #[test]
    fn the_hash_of_a_value_is_stable() {
        assert_eq!(hash("id", &[("id", "order-1")]), Some(0x5848_8bfb_5184_457a_6ad6_76d3_fdd8_8974));
    }

    #[test]
    fn names_match_in_any_case_and_values_exactly() {
        let key = hash("id", &[("id", "a")]);
        assert_eq!([hash("id", &[("ID", "a")]), hash("größe", &[("GRÖßE", "a")])], [key; 2]);
        assert_ne!(hash("id", &[("id", "A")]), key);
        assert_eq!([hash("id", &[("ids", "a")]), hash("id", &[("id", "")])], [None; 2]);
        assert_eq!([hash("id", &[("ID", "b"), ("id", "a")]), hash("id", &[("id", "a"), ("ID", "b")])], [key; 2]);
    }
}
