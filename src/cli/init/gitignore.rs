//! The `.gitignore` of the directory. It names only what must stay out of version control, because the directory can have other files.

use super::{
    InitError,
    directory::{Directory, NewFile},
    encryption,
};

pub(super) const NAME: &str = ".gitignore";

/// A key that is replaced stays valid, so the patterns also match a file that was renamed or copied. The previous certificates
/// are not secret, but two clones would give theirs the same name, and that blocks a pull.
const SECRETS: &str = "\
*.key*
*.json*
!init.json
!keys.json
!resources.json
*password*
*broker-url*
*database*.sql*
/secrets.y*ml*
/tls.crt.[0-9]*
/id
/id[-._~ 0-9]*
/*[-._]id
/secret
/secret[-._~ 0-9]*
/*[-._]secret
";

/// Separate from [`SECRETS`], because a directory of release 0.9.0 is complete without it.
const ENCRYPTION_KEYS: &str = "*encryption-keys*";

/// What release 0.8.0 wrote in that place.
const EXACT_SECRETS: &str = "*.key\n*.json\n!init.json\n!keys.json\npassword\nbroker-url\ndatabase.sql\n/id\n/secret\n";

pub(super) fn file() -> NewFile {
    let content = format!(
        "# Secrets. Keep a copy of them in a safe place.
{SECRETS}{ENCRYPTION_KEYS}

# Archives, and the data of a node or a restore that ran here. They contain messages and signing keys.
*.backup*
/data/
/rehearsal/

keys.lock
"
    );
    NewFile::public(NAME, "excludes the secrets", content)
}

/// The text with the current patterns, also if the earlier ones were edited.
pub(super) fn completed(directory: &Directory) -> Result<String, InitError> {
    let before = directory.read(NAME)?;
    let text = before.replace(EXACT_SECRETS, SECRETS);
    let is_complete = SECRETS.lines().all(|pattern| text.lines().any(|line| line == pattern));
    let text = if is_complete { text } else { format!("{}\n\n# Secrets, and their renamed copies.\n{SECRETS}", text.trim_end()) };

    Ok(if text != before || directory.has(encryption::FILE) { with_encryption_keys(text) } else { text })
}

fn with_encryption_keys(text: String) -> String {
    if text.lines().any(|line| line == ENCRYPTION_KEYS) { text } else { format!("{}\n{ENCRYPTION_KEYS}\n", text.trim_end()) }
}

pub(super) fn exclude_encryption_keys(directory: &Directory) -> Result<(), InitError> {
    if !directory.has(NAME) {
        return directory.write_new(&[file()]);
    }

    let text = directory.read(NAME)?;
    directory.commit(NAME, directory.stage(NAME, &with_encryption_keys(text))?)
}

/// Widens the patterns of release 0.8.0, unless they were edited. Returns a line for the report if they were found.
pub(super) fn update(directory: &Directory) -> Option<String> {
    let text = directory.read(NAME).ok().filter(|text| text.contains(EXACT_SECRETS))?;
    let write =
        || -> Result<(), InitError> { directory.commit(NAME, directory.stage(NAME, &text.replace(EXACT_SECRETS, SECRETS))?) };

    // The run has made its change by now, so it must not fail.
    Some(match write() {
        Ok(()) => format!("Updated {NAME}, so that it also excludes renamed secrets."),
        Err(error) => format!("Warning: {NAME} does not exclude renamed secrets, and could not be updated: {error}"),
    })
}
