//! Finds the text of a search in a message, however the publisher or the user has spelled it.
//!
//! Users type what they remember, and paste what a log or the console has shown. So both sides are compared without their case,
//! and without the spacing and escapes in which two writers of the same JSON differ. This needs no valid JSON, because a search
//! is usually a fragment.

use std::{borrow::Cow, iter::successors};

/// JSON inside a JSON string is escaped twice.
const MAX_ESCAPE_DEPTH: usize = 2;

/// Removes the spaces around a pasted text, including those without width.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || matches!(character, '\u{200b}' | '\u{feff}'))
}

/// The default is empty, and occurs in every text.
#[derive(Debug, Clone, Default)]
pub(super) struct SearchText {
    spellings: Vec<String>,
    is_ascii: bool,
    /// A shorter text has no spelling. Binary data consists of many such texts.
    min_bytes: usize,
}

impl SearchText {
    pub fn new(text: &str) -> Self {
        // Folding drops whitespace at the ends, so a resolved `e\n` would find every `e`.
        let levels = escape_levels(trim(text)).filter(|level| !level.is_empty() && trim(level).len() == level.len());
        let spellings: Vec<_> = levels.map(|level| fold(&level, false)).collect();

        // Folding makes at most three characters of two bytes.
        let min_bytes = spellings.iter().map(|spelling| spelling.chars().count() * 2 / 3).min().unwrap_or(0);
        Self { is_ascii: spellings.iter().all(|spelling| spelling.is_ascii()), min_bytes, spellings }
    }

    pub fn is_empty(&self) -> bool {
        self.spellings.is_empty()
    }

    pub fn occurs_in(&self, text: &str) -> bool {
        let has_spelling = |folded: String| self.spellings.iter().any(|spelling| folded.contains(spelling.as_str()));
        self.is_empty()
            || text.len() >= self.min_bytes && escape_levels(text).map(|level| fold(&level, self.is_ascii)).any(has_spelling)
    }
}

/// The text as written, and with each level of escapes resolved. Both count, because `C:\new` need not contain an escape.
fn escape_levels(text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let levels = successors(Some(Cow::Borrowed(text)), |text| text.contains('\\').then(|| Cow::Owned(unescape(text))));
    levels.take(1 + MAX_ESCAPE_DEPTH)
}

/// Removes case, and the whitespace next to JSON's punctuation. Other whitespace between words becomes one space.
///
/// A tail folds every published message, and looking up a case is slow. `for_ascii` skips the words in which that yields no ASCII.
fn fold(text: &str, for_ascii: bool) -> String {
    const PUNCTUATION: [char; 6] = ['{', '}', '[', ']', ',', ':'];

    let mut folded = String::with_capacity(text.len());
    for word in text.split_whitespace() {
        if !folded.is_empty() && !folded.ends_with(PUNCTUATION) && !word.starts_with(PUNCTUATION) {
            folded.push(' ');
        }

        if word.is_ascii() || for_ascii && !word.contains(folds_to_ascii) {
            folded.push_str(word);
        } else {
            // Both directions, so that `ß` equals `SS`, and both forms of sigma are equal.
            folded.extend(word.chars().flat_map(char::to_lowercase).flat_map(char::to_uppercase));
        }
    }

    folded.make_ascii_uppercase();
    folded
}

/// Whether a character outside ASCII has an ASCII letter in another case, as `ß`, the Kelvin sign and ligatures do.
fn folds_to_ascii(character: char) -> bool {
    matches!(u32::from(character), 0xdf | 0x130 | 0x131 | 0x149 | 0x17f | 0x1f0 | 0x1e96..=0x1e9a | 0x1e9e | 0x212a | 0xfb00..=0xfb06)
}

/// Resolves JSON's escapes, and keeps any other backslash.
fn unescape(mut text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    while let Some(start) = text.find('\\') {
        let (character, length) = escape(&text[start..]).unwrap_or(('\\', 1));
        plain.push_str(&text[..start]);
        plain.push(character);
        text = &text[start + length..];
    }
    plain + text
}

/// The character and the length of the escape with which `text` starts.
fn escape(text: &str) -> Option<(char, usize)> {
    let unit = |at: usize| u16::from_str_radix(text.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();

    let character = match text.as_bytes().get(1)? {
        b'u' => {
            let character = char::decode_utf16([unit(0)?, unit(6).unwrap_or_default()]).next()?.ok()?;
            return Some((character, 6 * character.len_utf16()));
        }
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        _ => return None,
    };
    Some((character, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortcuts_hold_for_every_character() {
        for character in '\u{80}'..='\u{1ffff}' {
            let folded = fold(&character.to_string(), false);
            assert_eq!(folded.bytes().any(|byte| byte.is_ascii()), folds_to_ascii(character), "{character:?}");
            assert!(folded.chars().count() * 2 <= character.len_utf8() * 3, "{character:?}");
        }
    }
}
