//! Texts of callers inside our own.

use std::borrow::Cow;

use crate::util::rfc3339::{self, Digits};

/// Bytes of a caller's text that an error repeats: any legal name of common length, and any ack id. An error travels twice in
/// the trailers of its call, percent-encoded and in base64, and clients read 8 KiB of them unless they are told otherwise.
const MAX_SHOWN_BYTES: usize = 300;

/// The beginning of a caller's text, for an error: all of it where it is not long.
pub fn clipped(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_SHOWN_BYTES {
        return text.into();
    }
    let end = (0..=MAX_SHOWN_BYTES).rev().find(|end| text.is_char_boundary(*end)).unwrap_or_default();
    format!("{}...", &text[..end]).into()
}

/// A number with a noun whose plural ends in "s".
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// RFC 3339, in whole seconds. That format ends with the year 9999, which stands for any later time.
pub(crate) fn format_time(ms: u64) -> String {
    rfc3339::format_ms(ms, Digits::Secs)
}

/// An error's message followed by those of its sources.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(error.source(), |error| error.source());
    sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_time_can_be_formatted() {
        assert_eq!(format_time(1_614_366_835_749), "2021-02-26T19:13:55Z");
        assert_eq!(format_time(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn a_text_is_cut_between_characters_and_says_so() {
        assert_eq!(clipped(&"a".repeat(300)), "a".repeat(300));
        assert_eq!(clipped(&"a".repeat(301)), format!("{}...", "a".repeat(300)));
        assert_eq!(clipped(&format!("{}é", "a".repeat(299))), format!("{}...", "a".repeat(299)));
        assert_eq!(clipped(""), "");
    }
}
