//! `BROKER_URL_FILE`: a file with the broker's URL, from which every new connection takes its user and password.
//!
//! Each file is registered under its URL, because the public settings and constructors carry only the URL.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::util::text_file;

static FOLLOWED: Mutex<Vec<Arc<Followed>>> = Mutex::new(Vec::new());

struct Followed {
    /// The URL that the node was started with.
    url: String,
    path: PathBuf,
    /// Parameters that `url` adds to the URL in the file, as the Helm chart does. They apply to every version of the file.
    added_query: Option<String>,
}

impl Followed {
    fn current(&self) -> Result<String, String> {
        let text = read(&self.path)?;
        Ok(match &self.added_query {
            Some(query) if !without_credentials(&text).contains('?') => format!("{text}?{query}"),
            _ => text,
        })
    }
}

/// Credentials are not sent to a server that they were not issued for.
pub(crate) const OTHER_SERVER: &str = "the URL names another server, which requires a restart";

/// Makes connections to `url` take their credentials from the file, in place of any earlier one.
pub(crate) fn follow(url: &str, path: &Path) {
    // A pipe can be read only once.
    if path.is_file() && followed(url).is_none_or(|file| file.path != path) {
        let added_query = read(path).ok().and_then(|text| added_query(url, &text));
        FOLLOWED.lock().push(Arc::new(Followed { url: url.to_owned(), path: path.to_owned(), added_query }));
    }
}

fn followed(url: &str) -> Option<Arc<Followed>> {
    FOLLOWED.lock().iter().rfind(|file| file.url == url).cloned()
}

/// The credentials may differ, because Kubernetes updates a container's variables and its files at different times.
fn added_query(url: &str, in_file: &str) -> Option<String> {
    let (base, query) = url.rsplit_once('?')?;
    (without_credentials(base) == without_credentials(in_file)).then(|| query.to_owned())
}

fn without_credentials(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, address)| address)
}

/// Returns the URL in a file. Errors do not quote it.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let text = text_file::read(path).map_err(|error| error.to_string())?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let line = lines.next().ok_or("the file is empty")?;
    if lines.next().is_some() {
        return Err("the file must contain one URL, on one line".into());
    }

    let mut url = text_file::unquoted(line).to_owned();
    if let Some(scheme_end) = url.find("://").filter(|&end| !url[..end].contains('=')) {
        url[..scheme_end].make_ascii_lowercase();
    }
    Ok(url)
}

/// Parses the current version of `url`: the contents of its file, or `url` itself if it has none.
pub(crate) fn parse_current<T>(url: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, String> {
    let Some(file) = followed(url) else { return parse(url) };
    file.current().and_then(|text| parse(&text)).map_err(|error| format!("BROKER_URL_FILE {}: {error}", file.path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_url_follows_its_own_file() {
        let directory = tempfile::tempdir().unwrap();
        for host in ["first.invalid", "second.invalid"] {
            let path = directory.path().join(host);
            let [url, rotated] = ["old", "new"].map(|password| format!("redis://:{password}@{host}"));
            std::fs::write(&path, &rotated).unwrap();

            follow(&url, &path);
            assert_eq!(parse_current(&url, |text| Ok(text.to_owned())), Ok(rotated));
        }
    }
}
