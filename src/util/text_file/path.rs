//! Keeps a secret out of messages when a user gives it in place of the path of its file.

use std::path::Path;

const EXTENSIONS: [&str; 8] = ["crt", "json", "key", "pem", "toml", "txt", "yaml", "yml"];
/// Longer than usual paths, and shorter than a key in base64.
const MAX_PATH_BYTES: usize = 150;

/// Rejects a URL, a connection string, a key or a document, unless a file has that name.
pub(crate) fn check(value: &str) -> Result<(), &'static str> {
    let is_contents =
        value.contains(['\n', '=', '{']) || value.contains("://") || value.contains("-----BEGIN") || value.len() > MAX_PATH_BYTES;

    if is_contents && !is_anchored(Path::new(value)) {
        return Err("must be the path of a file, not a URL or the file's contents");
    }
    Ok(())
}

/// Returns the path for a message, or `***` if it could be a password or a token.
pub(crate) fn shown(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|c| c.is_lowercase() || c.is_ascii_digit() || "/._-".contains(c));
    let has_extension = path.extension().is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known));
    let looks_like_path = is_plain && path.is_absolute() || has_extension && check(&text).is_ok();

    if looks_like_path || super::is_stdin(path) || is_anchored(path) { text } else { "***".into() }
}

/// Whether the path exists, or begins with an existing directory other than the root.
fn is_anchored(path: &Path) -> bool {
    path.ancestors().any(|ancestor| ancestor.parent().is_some() && ancestor.symlink_metadata().is_ok())
}
