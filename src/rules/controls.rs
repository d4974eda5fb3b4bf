//! The subscription labels that control delivery.

mod rate;

pub use self::rate::Rate;
use super::delay::Delay;
use crate::model::{
    labels::{
        DELIVER_AT_LABEL, MAX_OUTSTANDING_LABEL, MAX_OUTSTANDING_PER_KEY_LABEL, PAUSED_LABEL, PUSH_RATE_LABEL, UNREAD_LABEL,
    },
    resource::Labels,
    text::clipped,
};

/// What a subscription's labels ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Controls {
    pub delay: Option<Delay>,
    pub max_outstanding: Option<u64>,
    pub max_outstanding_per_key: Option<usize>,
    pub push_rate: Option<Rate>,
    pub is_paused: bool,
    /// Streams leave unread messages to their ack deadlines, whatever their library.
    pub expires_unread: bool,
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
            MAX_OUTSTANDING_PER_KEY_LABEL => self.max_outstanding_per_key = Some(count()? as usize),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_label_is_reported_and_has_no_effect() {
        let invalid = [
            (DELIVER_AT_LABEL, ""),
            (MAX_OUTSTANDING_LABEL, "0"),
            (MAX_OUTSTANDING_PER_KEY_LABEL, "one"),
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
