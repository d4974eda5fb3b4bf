//! Numbers and times as people read them.

use std::fmt::Write;

use askama::Template;

pub(crate) use crate::model::text::count;

/// A length of time, in its largest unit.
pub fn duration(seconds: f64) -> String {
    let whole = seconds.max(0.0) as u64;
    match whole {
        0..=59 => format!("{whole} s"),
        60..=3599 => format!("{} min", whole / 60),
        3600..=86_399 => format!("{} h", whole / 3600),
        _ => format!("{} d", whole / 86_400),
    }
}

/// A configured duration without rounding, in the largest unit that divides it.
pub fn exact_duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms > 0 && ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{} {unit}", ms / size)
}

/// The time since `since_ms`, or a dash.
pub fn age(since_ms: Option<u64>, now_ms: u64) -> String {
    since_ms.map_or_else(|| "–".into(), |since_ms| duration(now_ms.saturating_sub(since_ms) as f64 / 1000.0))
}

/// A number of messages per second.
pub fn rate(per_second: f64) -> String {
    format!("{per_second:.*}/s", usize::from(per_second > 0.0 && per_second < 10.0))
}

/// A number of bytes.
pub fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}

/// A point in time, milliseconds since the epoch, as RFC 3339 writes it.
pub fn time(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    prost_types::Timestamp { seconds, nanos: (ms % 1000 * 1_000_000) as i32 }.to_string()
}

/// Writes direction overrides as escapes. In a page, they would reverse the text around them.
pub fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => shown.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => shown.push(character),
        }
    }
    shown
}

#[derive(Template)]
#[template(
    ext = "html",
    source = "{% for part in parts %}{% if loop.index % 2 == 0 %}<code>{{ part }}</code>{% else %}{{ part }}{% endif %}{% endfor %}"
)]
pub struct Prose {
    /// Every second part is code.
    parts: Vec<String>,
}

/// Escaped HTML for a text that commands print too, and that has its code in backticks.
pub fn prose(text: &str) -> Prose {
    let parts: Vec<_> = text.split('`').map(visible).collect();
    Prose { parts: if parts.len().is_multiple_of(2) { vec![visible(text)] } else { parts } }
}

/// Bytes in rows of 16, with their offsets and what of them is ASCII.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (row, chunk) in bytes.chunks(16).enumerate() {
        let mut codes = String::new();
        chunk.iter().for_each(|byte| {
            let _ = write!(codes, "{byte:02x} ");
        });
        let shown: String = chunk.iter().map(|b| if b.is_ascii_graphic() || *b == b' ' { char::from(*b) } else { '.' }).collect();
        let _ = writeln!(text, "{:06x}  {codes:<48} {shown}", row * 16);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_for_people() {
        assert_eq!([0.4, 61.0, 7200.0, 200_000.0].map(duration), ["0 s", "1 min", "2 h", "2 d"]);
        assert_eq!([10, 2048, 5 << 20, 3 << 30].map(size), ["10 B", "2.0 KiB", "5.0 MiB", "3.0 GiB"]);
        assert_eq!(time(1_660_319_789_732), "2022-08-12T15:56:29.732Z");
    }

    #[test]
    fn backticks_become_code_and_nothing_else_becomes_markup() {
        assert_eq!(prose("Run `a <b>` or `c`.").to_string(), "Run <code>a &#60;b&#62;</code> or <code>c</code>.");
        assert_eq!(prose("<i>One ` stays").to_string(), "&#60;i&#62;One ` stays");
    }

    #[test]
    fn bytes_are_shown_in_rows_with_their_offsets() {
        let text = hex(b"0123456789abcdef\x00<");
        assert_eq!(
            text,
            "000000  30 31 32 33 34 35 36 37 38 39 61 62 63 64 65 66  0123456789abcdef\n000010  00 3c                                            .<\n"
        );
    }
}
