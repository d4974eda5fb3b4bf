//! Booleans and durations as people write them.

use std::time::Duration;

/// `true`, `yes`, `on`, `1` and their opposites, in any letter case.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// `7d`, `1h30m` or a number of seconds. As in gcloud, `M` means minutes.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') { "s" } else { "" };
    humantime::parse_duration(&format!("{}{unit}", text.to_ascii_lowercase())).ok()
}

/// A [`duration`] that is a whole number of seconds.
pub(crate) fn seconds(text: &str) -> Option<u64> {
    duration(text).filter(|time| time.subsec_nanos() == 0).map(|time| time.as_secs())
}

/// Whether two names differ only in letter case and word separators, as `brokerUrl` and `BROKER_URL` do.
pub(crate) fn same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !b"_-.".contains(byte)).map(|byte| byte.to_ascii_lowercase())
    }
    letters(one).eq(letters(other))
}
