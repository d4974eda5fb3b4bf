//! The subscription labels that control delivery.

mod bounds;
mod holds;
mod purges;
mod rate;
mod replay;
mod time;
mod timetable;

pub use self::{
    holds::{Due, Hold},
    purges::Exemptions,
    rate::Rate,
    replay::{Intent, Operation, ReplayHistory},
    timetable::{DelayHistory, Deviation, MAX_DELAY_MS, Timetable},
};
use crate::model::{
    EncodedMessage,
    labels::{DELIVER_AT_LABEL, MAX_OUTSTANDING_LABEL, PAUSED_LABEL, PUSH_RATE_LABEL, UNREAD_LABEL},
    resource::Labels,
    text::clipped,
};

/// What a subscription's labels ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Controls {
    pub delay: Option<Delay>,
    pub max_outstanding: Option<u64>,
    pub push_rate: Option<Rate>,
    pub is_paused: bool,
    /// Streams leave unread messages to their ack deadlines, whatever their library.
    pub expires_unread: bool,
}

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

/// Returns whether the label turns something on, or why its value is invalid. Other labels turn nothing on.
pub fn check(label: &str, value: &str) -> Result<bool, String> {
    let mut controls = Controls::default();
    controls.set(label, value)?;
    Ok(controls != Controls::default())
}

impl Controls {
    /// Invalid labels, which an earlier release accepted, have no effect.
    pub fn of(labels: &Labels) -> Self {
        let mut controls = Self::default();
        for (label, value) in labels {
            let _ = controls.set(label, value);
        }
        controls
    }

    fn set(&mut self, label: &str, value: &str) -> Result<(), String> {
        let invalid = |expected: &str| format!("{label} is '{}', but must be {expected}", clipped(value));
        let count = || {
            let count = value.parse::<u32>().ok().filter(|count| *count > 0);
            count.ok_or_else(|| invalid(&format!("a whole number from 1 to {}", u32::MAX)))
        };
        match label {
            DELIVER_AT_LABEL if value.is_empty() => return Err(format!("{label} is empty, but must name an attribute")),
            DELIVER_AT_LABEL => self.delay = Some(Delay { attribute: value.to_lowercase() }),
            MAX_OUTSTANDING_LABEL => self.max_outstanding = Some(count()?.into()),
            PUSH_RATE_LABEL => {
                let expected = "a whole number from 1, optionally followed by -per-minute, -per-hour or -per-day";
                self.push_rate = Some(Rate::parse(value).ok_or_else(|| invalid(expected))?);
            }
            PAUSED_LABEL => self.is_paused = value.parse().map_err(|_| invalid("true or false"))?,
            UNREAD_LABEL if value != "expire" => return Err(invalid("expire")),
            UNREAD_LABEL => self.expires_unread = true,
            _ => {}
        }
        Ok(())
    }

    /// How many messages may be outstanding, if the node allows `max_inflight`.
    pub fn max_inflight(&self, max_inflight: u64) -> u64 {
        if self.is_paused { 0 } else { self.max_outstanding.map_or(max_inflight, |cap| cap.min(max_inflight)) }
    }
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

    #[test]
    fn an_invalid_label_is_reported_and_has_no_effect() {
        let invalid = [
            (DELIVER_AT_LABEL, ""),
            (MAX_OUTSTANDING_LABEL, "0"),
            (PUSH_RATE_LABEL, "fast"),
            (PAUSED_LABEL, "yes"),
            (UNREAD_LABEL, "keep"),
        ];
        for (label, value) in invalid {
            assert!(check(label, value).unwrap_err().starts_with(label));
        }
        assert_eq!(Controls::of(&invalid.map(|(label, value)| (label.into(), value.into())).into()), Controls::default());
        assert_eq!(
            [check(PAUSED_LABEL, "true"), check(PAUSED_LABEL, "false"), check("team", "")],
            [Ok(true), Ok(false), Ok(false)]
        );
    }
}
