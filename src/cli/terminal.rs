//! Output that is safe to show on a terminal.

use std::io::{self, ErrorKind, Write};

#[derive(Debug, thiserror::Error)]
#[error("can't write to standard output: {0}")]
pub(crate) struct OutputError(#[source] pub io::Error);

/// Escapes control characters and bidirectional overrides, so that a message cannot control the terminal. JSON stays valid.
pub(super) fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Prints lines to standard output. Returns false if the reader has closed it, as `head` does.
pub(super) fn print(lines: &[String]) -> Result<bool, OutputError> {
    write(&lines.iter().map(|line| printable(line) + "\n").collect::<String>())
}

/// As [`print`], for text whose untrusted parts are already escaped.
pub(super) fn write(text: &str) -> Result<bool, OutputError> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(OutputError(error)),
    }
}
