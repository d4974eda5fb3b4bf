//! Settings whose value is in a file, so that it can change while the node runs.

use std::path::Path;

use super::{BrokerAddress, Effective, Wrong, keys::ENVIRONMENT_PREFIX, value};
use crate::{broker::factory::url_file, util::text_file};

impl Effective {
    /// Chooses between `BROKER_URL_FILE` and `BROKER_URL` by the precedence of their sources. If one source has both, the file
    /// supplies only credentials: the Helm chart adds parameters to the URL of a Secret that another program owns.
    pub(super) fn read_broker_url_file(&mut self) -> Result<(), Wrong> {
        let file_origin = self.origin("BROKER_URL_FILE");
        let url_origin = self.origin("BROKER_URL");
        if url_origin > file_origin {
            self.config.broker.url_file.clear();
        }
        let path = &self.config.broker.url_file;
        if path.as_os_str().is_empty() {
            return Ok(());
        }

        let invalid = |why: &str| Wrong(unusable("BROKER_URL_FILE", path, why));
        let text = url_file::read(path).map_err(|why| invalid(&why))?;
        let url = BrokerAddress::parse(&text).ok_or_else(|| invalid("the file must contain a whole URL, as for BROKER_URL"))?;

        if url_origin < file_origin || !self.config.broker.engine().is_external() {
            self.config.broker.address = url;
        }
        if let BrokerAddress::Redis(url) | BrokerAddress::Postgres(url) = &self.config.broker.address {
            self.config.broker.followed_file = url_file::UrlFile::new(path, url, &text);
        }
        Ok(())
    }
}

/// Reads `OTLP_HEADERS_FILE`. Errors do not quote its contents.
pub(crate) fn read_headers(path: &Path) -> Result<Vec<(String, String)>, String> {
    let invalid = |why: &str| unusable("OTLP_HEADERS_FILE", path, why);
    let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;

    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.starts_with('#')).map(text_file::unquoted).collect();
    value::headers(&lines.join(",")).ok_or_else(|| invalid("expected name=value pairs, separated by commas or line breaks"))
}

fn unusable(setting: &str, path: &Path, why: &str) -> String {
    format!("{ENVIRONMENT_PREFIX}{setting}={:?}: must be the path of a file, or empty: {why}", text_file::path::shown(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::load_for_node;

    /// Loads with the file, and `url`, named in the environment.
    fn load_with(contents: &str, url: &str, overrides: &[String]) -> Result<Effective, Vec<Wrong>> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, contents).unwrap();
        let variables = [("BROKER_URL_FILE", file.path().to_str().unwrap()), ("BROKER_URL", url)];
        load_for_node(None, variables.map(|(name, value)| (format!("CONNECTORS_GCP_{name}"), value.to_owned())), overrides)
    }

    #[test]
    fn the_url_file_applies_unless_a_later_source_has_a_url() {
        let contents = "# Production\r\n\"REDIS://:Secret@h\"\r\n\r\n";
        for (url, expected) in
            [("", "redis://:Secret@h"), ("embedded:./data", "redis://:Secret@h"), ("redis://h/2", "redis://h/2")]
        {
            let loaded = load_with(contents, url, &[]).unwrap();
            assert_eq!(loaded.config.broker.address, BrokerAddress::Redis(expected.into()));
            assert!(!loaded.to_string().contains("Secret"));
        }

        let overridden = load_with(contents, "", &["BROKER_URL=memory:".into()]).unwrap();
        assert_eq!(overridden.config.broker.address, BrokerAddress::Memory);
        assert_eq!(overridden.config.broker.url_file, Path::new(""));
    }

    #[test]
    fn an_invalid_url_file_is_reported_without_its_contents() {
        for (contents, cause) in [("\n", "empty"), ("hunter2", "whole URL"), ("redis://h\nhunter2", "one line")] {
            let error = load_with(contents, "", &[]).unwrap_err()[0].to_string();
            assert!(error.contains("BROKER_URL_FILE") && error.contains(cause) && !error.contains("hunter2"), "{error}");
        }
    }
}
