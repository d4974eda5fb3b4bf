//! The one reader for text files that users supply: settings, resource files, policies, keys, certificates and passwords.
//!
//! Editors and shells on Windows write byte order marks, UTF-16 and CRLF line endings. Parsers get UTF-8 with `\n` only.

pub(crate) mod path;
pub(crate) mod reload_status;
pub(crate) mod reloaded;
pub(crate) mod scalar;
pub(crate) mod watched;
pub(crate) mod yaml;

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
    sync::OnceLock,
};

/// The largest file that is read.
const MAX_BYTES: u64 = 64 << 20;
/// The largest text for a parser whose memory has no other bound. TOML's can take 200 times the size of its text.
const MAX_SMALL_BYTES: usize = 1 << 20;
/// What [`brief`] keeps of each end of an error.
const KEPT_ERROR_BYTES: usize = 8 << 10;
/// Spaces that text copied from a web page or a word processor can contain. Parsers take them for letters.
pub(crate) const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];
pub(crate) const NO_BREAK_SPACE_ADVICE: &str = "has a no-break space; replace it with a regular space";

/// Reads a text file, or standard input if the path is `-`. The error does not name the path.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    // Kept, because some files are read more than once.
    static STDIN: OnceLock<Result<String, String>> = OnceLock::new();
    if is_stdin(path.as_ref()) {
        return STDIN.get_or_init(|| read_from(io::stdin()).map_err(|error| error.to_string())).clone().map_err(invalid);
    }
    let text = read_from(File::open(path)?)?;

    match text.lines().position(|line| line.starts_with("<<<<<<< ") || line.starts_with(">>>>>>> ")) {
        Some(index) => Err(io::Error::new(io::ErrorKind::InvalidData, Conflict(index + 1))),
        None => Ok(text),
    }
}

/// Reads a file of structured data. In a `.json` file, comments and trailing commas become spaces, so that lines keep their numbers.
pub(crate) fn read_data(path: &Path) -> io::Result<String> {
    let text = read(path)?;
    if !path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json")) {
        return Ok(text);
    }

    let mut stripped = text.clone();
    json_strip_comments::strip(&mut stripped).map_err(|_| {
        invalid("the file is not JSON, although its name ends in .json; a / is outside quotes and comments".into())
    })?;
    // The library also blanks the line ends within a comment.
    text.match_indices('\n').for_each(|(at, end)| stripped.replace_range(at..=at, end));
    Ok(stripped)
}

/// A marker that version control has left on this line.
#[derive(Debug, thiserror::Error)]
#[error("line {0} is a conflict marker; finish the merge")]
struct Conflict(usize);

/// Fails only if the file has a conflict marker. The reader of PEM files skips one as a comment.
pub(crate) fn check_merged(path: &Path) -> io::Result<()> {
    // A pipe can be read only once.
    if !path.is_file() {
        return Ok(());
    }

    match read(path) {
        Err(error) if error.get_ref().is_some_and(|cause| cause.is::<Conflict>()) => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

pub(crate) fn read_from(source: impl Read) -> io::Result<String> {
    decode(&read_bytes(source)?)
}

pub(crate) fn read_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(invalid(format!("the file is larger than {} MiB", MAX_BYTES >> 20)));
    }
    Ok(bytes)
}

/// Call before parsing a text in `format`, unless that is YAML or has a type of its own.
pub(crate) fn check_small(text: &str, format: &str) -> Result<(), String> {
    if text.len() > MAX_SMALL_BYTES {
        Err(format!("a file of {format} is limited to {} MiB", MAX_SMALL_BYTES >> 20))
    } else {
        Ok(())
    }
}

/// Omits the middle of a very long error, which may quote any part of a file.
pub(crate) fn brief(error: &str) -> String {
    let head = (KEPT_ERROR_BYTES..error.len()).find(|at| error.is_char_boundary(*at));
    let tail = (0..error.len().saturating_sub(KEPT_ERROR_BYTES)).rfind(|at| error.is_char_boundary(*at));
    match head.zip(tail) {
        Some((head, tail)) if head < tail => format!("{} ... {}", &error[..head], &error[tail..]),
        _ => error.to_owned(),
    }
}

/// Removes a pair of quotes around a value.
pub(crate) fn unquoted(value: &str) -> &str {
    ['"', '\''].iter().find_map(|&quote| value.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(value)
}

/// Adds the likely cause to a syntax error if the text has a no-break space outside quotes and comments.
pub(crate) fn explain(text: &str, error: &str) -> String {
    let has_one = |line: &str| {
        line.split('#').next().unwrap_or_default().split(['"', '\'']).step_by(2).any(|part| part.contains(NO_BREAK_SPACES))
    };
    match text.lines().position(has_one) {
        Some(index) => format!("{}; line {} {NO_BREAK_SPACE_ADVICE}", error.trim_end(), index + 1),
        None => error.to_owned(),
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Removes such marks and normalizes line endings.
pub(crate) fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed || text.contains('\0') {
        return Err(invalid(format!("the file is not valid {} text; save it as UTF-8", encoding.name())));
    }

    // Concatenated files, such as a certificate chain, have a byte order mark at the start of each part.
    Ok(text.trim_start_matches('\u{FEFF}').replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{FEFF}", "\n"))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_text() {
        let clean = "name: café 🦀\nport: 1\n";
        for ending in ["\n", "\r\n", "\r"] {
            let plain = clean.replace('\n', ending);
            let marked = format!("\u{FEFF}{plain}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [plain.into_bytes(), marked.into_bytes(), little, big] {
                assert_eq!(decode(&bytes).unwrap(), clean, "{bytes:?}");
            }
        }
        assert_eq!(decode("\u{FEFF}a\r\n\u{FEFF}b\r\n".as_bytes()).unwrap(), "a\nb\n");
    }

    #[test]
    fn other_encodings_are_rejected_with_the_cause() {
        // Windows-1252, UTF-16 without a mark, UTF-16 appended to UTF-8, a cut-off UTF-16 file, and UTF-32.
        for bytes in [&b"a\ncaf\xE9\n"[..], b"a\0\n\0", b"a\nb\0\n\0", b"\xFF\xFEa\0b", b"\xFF\xFE\0\0a\0\0\0"] {
            assert!(decode(bytes).unwrap_err().to_string().ends_with(" text; save it as UTF-8"), "{bytes:?}");
        }
    }

    #[test]
    fn json_can_have_comments_and_yaml_keeps_its_slashes() {
        let directory = tempfile::tempdir().unwrap();
        let read = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), text).unwrap();
            yaml::Node::read(&read_data(&directory.path().join(name)).unwrap()).unwrap()
        };

        let node = read("a.JSON", "// é\n{\"a\": \"http://x/*\\\"\", /* \"b\": 1,\n*/ \"c\": [1, // it's one\n]}");
        assert_eq!(node.value(), serde_json::json!({"a": "http://x/*\"", "c": [1]}));
        assert_eq!(node.find("c"), yaml::Place { line: 3, column: 9 });
        assert_eq!(read("a.yaml", "{a: http://x, b: 1 // 2}").value(), serde_json::json!({"a": "http://x", "b": "1 // 2"}));
    }

    #[test]
    fn a_long_error_keeps_both_ends() {
        let error = brief(&format!("port={}: must be a number", "é".repeat(1 << 20)));
        assert!(error.len() < 3 * KEPT_ERROR_BYTES && error.starts_with("port=é") && error.ends_with("é: must be a number"));
        assert_eq!(brief("short"), "short");
    }

    #[test]
    fn an_endless_file_is_rejected() {
        assert_eq!(read_from(io::repeat(b'a')).unwrap_err().to_string(), "the file is larger than 64 MiB");
    }
}
