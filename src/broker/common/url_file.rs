//! `BROKER_URL_FILE`: a file with the broker's URL, from which every new connection takes its user and password.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use crate::util::text_file::{self, reload_status::FileKind, reloaded::Reloaded};

/// Credentials are not sent to a server that they were not issued for.
pub(crate) const OTHER_SERVER: &str = "the URL names another server, which requires a restart";

/// The URL that a node was started with, and the file that has its later versions.
#[derive(Clone, Copy)]
pub(crate) struct BrokerUrl<'u> {
    pub text: &'u str,
    pub file: Option<&'u UrlFile>,
}

impl<'u, T: AsRef<str> + ?Sized> From<&'u T> for BrokerUrl<'u> {
    fn from(text: &'u T) -> Self {
        Self { text: text.as_ref(), file: None }
    }
}

impl BrokerUrl<'_> {
    /// What `parse` finds in the current version of the URL: the contents of its file, or the URL itself if it has none.
    pub fn reloaded<T: Clone + Send + 'static>(
        self,
        initial: T,
        parse: impl Fn(&str) -> Result<T, String> + Send + Sync + 'static,
    ) -> Reloaded<T> {
        let (text, file) = (self.text.to_owned(), self.file.cloned());
        Reloaded::new(FileKind::BrokerUrl, initial, move || {
            let Some(file) = &file else { return parse(&text) };
            let parsed = file.current().and_then(|text| parse(&text));
            parsed.map_err(|error| format!("BROKER_URL_FILE {}: {error}", file.path.display()))
        })
    }
}

#[derive(Clone)]
pub(crate) struct UrlFile {
    path: PathBuf,
    /// Parameters that the node's URL adds to the URL in the file, as the Helm chart does. They apply to every version of the file.
    added_query: Option<String>,
}

impl UrlFile {
    /// The file of `url`, which has the URL `in_file` now. `None` for a pipe, which can be read only once.
    pub fn new(path: &Path, url: &str, in_file: &str) -> Option<Self> {
        path.is_file().then(|| Self { path: path.to_owned(), added_query: added_query(url, in_file) })
    }

    fn current(&self) -> Result<String, String> {
        let text = read(&self.path)?;
        Ok(match &self.added_query {
            Some(query) if !without_credentials(&text).contains('?') => format!("{text}?{query}"),
            _ => text,
        })
    }
}

/// Omits the parameters, which may contain a password.
impl fmt::Debug for UrlFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.path, f)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_url_follows_its_own_file() {
        let directory = tempfile::tempdir().unwrap();
        let (path, text) = (directory.path().join("url"), "redis://:old@host.invalid?db=1");
        std::fs::write(&path, "redis://:new@host.invalid").unwrap();
        let file = UrlFile::new(&path, text, "redis://:old@host.invalid").unwrap();

        let current = |file| BrokerUrl { text, file }.reloaded(String::new(), |text| Ok(text.to_owned())).current();
        assert_eq!(current(Some(&file)), "redis://:new@host.invalid?db=1");
        assert_eq!(current(None), text);
    }
}
