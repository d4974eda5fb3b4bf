//! `Timestamp` and `Duration` as ProtoJSON writes them. prost's parsers also accept forms that subscribers cannot read.

use std::ops::RangeInclusive;

/// Years 1 to 9999.
const TIMESTAMP_SECONDS: RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
/// 10,000 years.
const MAX_DURATION_SECONDS: u64 = 315_576_000_000;

/// RFC 3339 with a time and an offset: `2026-01-31T12:00:00.5+01:00`.
pub(super) fn is_timestamp(text: &str) -> bool {
    let Some((time, rest)) = text.split_at_checked(19) else { return false };
    let zone = after_fraction(rest);
    has_form(time, "0000-00-00T00:00:00")
        && ["Z", "+00:00", "-00:00"].iter().any(|form| has_form(zone, form))
        && text.parse::<prost_types::Timestamp>().is_ok_and(|time| TIMESTAMP_SECONDS.contains(&time.seconds))
}

/// Seconds with a suffix: `-1.5s`.
pub(super) fn is_duration(text: &str) -> bool {
    let (seconds, rest) = split_digits(text.strip_prefix('-').unwrap_or(text));
    after_fraction(rest) == "s" && seconds.parse::<u64>().is_ok_and(|seconds| seconds <= MAX_DURATION_SECONDS)
}

/// In `form`, 0 stands for any digit.
fn has_form(text: &str, form: &str) -> bool {
    text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(form.bytes())
}

fn after_fraction(text: &str) -> &str {
    let fraction = text.strip_prefix('.').map(split_digits);
    fraction.filter(|(digits, _)| (1..=9).contains(&digits.len())).map_or(text, |(_, rest)| rest)
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}
