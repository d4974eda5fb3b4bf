//! Times as RFC 3339 text. They are written in UTC.

use std::time::SystemTime;

pub(crate) use chrono::SecondsFormat as Digits;
use chrono::{DateTime, Utc};

/// The format ends with the year 9999, which stands for any later time.
const LAST_MS: u64 = 253_402_300_799_999;

/// `ms` counts from the epoch. [`Digits::AutoSi`] leaves out a fraction of zero, as protobuf's JSON form does.
pub(crate) fn format_ms(ms: u64, digits: Digits) -> String {
    DateTime::from_timestamp_millis(ms.min(LAST_MS).cast_signed()).unwrap_or_default().to_rfc3339_opts(digits, true)
}

pub(crate) fn now(digits: Digits) -> String {
    Utc::now().to_rfc3339_opts(digits, true)
}

pub(crate) fn parse(text: &str) -> Option<SystemTime> {
    DateTime::parse_from_rfc3339(text).ok().map(SystemTime::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_keeps_its_digits() {
        for (ms, digits, expected) in [
            (1_614_366_835_999, Digits::Secs, "2021-02-26T19:13:55Z"),
            (1_614_366_835_000, Digits::Millis, "2021-02-26T19:13:55.000Z"),
            (1_614_366_835_700, Digits::Micros, "2021-02-26T19:13:55.700000Z"),
            (1_614_366_835_700, Digits::AutoSi, "2021-02-26T19:13:55.700Z"),
            (1_614_366_835_000, Digits::AutoSi, "2021-02-26T19:13:55Z"),
            (u64::MAX, Digits::Millis, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(format_ms(ms, digits), expected);
        }
    }
}
