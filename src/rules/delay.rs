//! Delayed delivery: when a message is due, and what a subscription remembers about the messages that it has delayed.

mod bounds;
mod key_waits;
mod purges;
mod replay;
mod time;
mod timetable;

pub use self::{
    key_waits::{Due, KeyWait},
    purges::Exemptions,
    replay::{Intent, Operation, ReplayHistory},
    timetable::{DelayHistory, Deviation, MAX_DELAY_MS, Timetable},
};
use crate::model::{EncodedMessage, text::clipped};

/// Delivery at the time in an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delay {
    /// In lower case.
    pub attribute: String,
}

/// What a message says about its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DueTime {
    None,
    /// Unix milliseconds.
    At(u64),
    Unreadable(String),
}

impl Delay {
    /// A label can have neither upper case nor dots.
    fn matches(&self, name: &str) -> bool {
        let mut found = name.chars().flat_map(char::to_lowercase);
        let is_same = |wanted: char| found.next().is_some_and(|found| found == wanted || (wanted, found) == ('-', '.'));
        self.attribute.chars().all(is_same) && found.next().is_none()
    }

    pub fn time_of(&self, message: &EncodedMessage) -> DueTime {
        // The order of attributes is arbitrary, so the choice among several spellings goes by name.
        let found = message.attributes().filter(|(name, _)| self.matches(name)).max_by_key(|(name, _)| *name);
        match found.map(|(_, value)| value.trim()) {
            None | Some("") => DueTime::None,
            Some(value) => time::parse(value).map_or_else(|| DueTime::Unreadable(clipped(value).into()), DueTime::At),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time_of(label: &str, attributes: &[(&str, &str)]) -> DueTime {
        Delay { attribute: label.into() }.time_of(&EncodedMessage::encode(b"m", attributes.iter().copied(), ""))
    }

    #[test]
    fn a_value_is_a_time_or_unreadable_or_empty() {
        assert_eq!(time_of("at", &[("at", " 1893456000.5\n")]), DueTime::At(1_893_456_000_500));
        assert_eq!(time_of("at", &[("at", "soon")]), DueTime::Unreadable("soon".into()));
        assert_eq!([time_of("at", &[("at", "")]), time_of("at", &[])], [DueTime::None, DueTime::None]);
    }

    #[test]
    fn a_name_matches_in_any_case_and_a_hyphen_matches_a_dot() {
        for name in ["com-example-at", "com.example.at", "Com.Example-AT"] {
            assert_eq!(time_of("com-example-at", &[(name, "0")]), DueTime::At(0), "{name}");
        }
        for name in ["com_example_at", "com.example.a", "com.example.ate"] {
            assert_eq!(time_of("com-example-at", &[(name, "1")]), DueTime::None, "{name}");
        }
        assert_eq!(time_of("at", &[("AT", "1"), ("at", "2")]), time_of("at", &[("at", "2"), ("AT", "1")]));
    }
}
