//! What is done to a value before its key's parser reads it.

use std::path::Path;

use super::{source::Given, value::lowercase_keyword};
use crate::util::text_file::unquoted;

/// The value without surrounding white space and quotes, and with the home directory in place of `~`.
pub(super) fn normalized(given: &Given, home: Option<&str>) -> Result<String, &'static str> {
    // `docker run --env-file` passes quotes on as part of the value.
    let value = unquoted(given.value.trim());
    match given.key.as_str() {
        "BROKER_URL" => with_home("embedded:", lowercase_keyword(value), home),
        key if key.ends_with("_FILE") => with_home("", value.to_owned(), home),
        _ => Ok(value.to_owned()),
    }
}

/// Expands `~` at the start of a path, unless a path of that literal name exists: it may hold the broker's data.
fn with_home(prefix: &str, value: String, home: Option<&str>) -> Result<String, &'static str> {
    let path = value.strip_prefix(prefix).filter(|path| !Path::new(path).exists());
    match (path.and_then(|path| path.strip_prefix('~')), home) {
        (None, _) => Ok(value),
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => Ok(format!("{prefix}{home}{rest}")),
        (Some(_), Some(_)) => Err("~USER is not expanded; write the full path"),
        (Some(_), None) => Err("HOME is not set, so ~ cannot be expanded; write the full path"),
    }
}

#[cfg(test)]
mod tests {
    use crate::settings::{BrokerAddress, Effective, Wrong, keys::KEYS, load_for_node};

    fn from_environment(key: &str, value: &str) -> Result<Effective, Vec<Wrong>> {
        load_for_node(None, [(format!("CONNECTORS_GCP_{key}"), value.into()), ("HOME".into(), "/home/app".into())], &[])
    }

    fn effective(loaded: &Effective, name: &str) -> String {
        (KEYS.iter().find(|key| key.name == name).unwrap().get)(&loaded.config)
    }

    #[test]
    fn common_spellings_of_values_are_accepted() {
        for (key, written, expected) in [
            ("PORT", "1234\r", "1234"),
            ("PORT", "\"1234\"", "1234"),
            ("PORT", "", "8085"),
            ("MEMORY_LIMIT_BYTES", "512Mi", "536870912"),
            ("MEMORY_LIMIT_BYTES", "1.5 GiB", "1610612736"),
            ("LIMIT_BACKLOG_BYTES", "10GB", "10000000000"),
            ("LOG", "", "info"),
            ("ADMIN_ADDRESS", "", ""),
            ("ADMIN_ADDRESS", "localhost:9091", "127.0.0.1:9091"),
            ("ENABLE_REFLECTION", "0", "false"),
            ("NACK_BYPASSES_BACKOFF", "Yes", "true"),
            ("LOG_FORMAT", "JSON", "json"),
            ("AUTH", "false", "off"),
            ("TLS_CLIENT_AUTH", "False", "off"),
            ("OTLP_TRACES", "OFF", "off"),
            ("LOG", "false", "off"),
            ("ORDERED_REDELIVERY", "All", "all"),
            ("STREAM_CLOSE_SECONDS", "10m", "600"),
            ("NODE_ID", "Yes", "Yes"),
            ("BROKER_URL", "Embedded:~/Data", "embedded:/home/app/Data"),
            ("PRELOAD_FILE", "~/topics.yaml", "/home/app/topics.yaml"),
        ] {
            assert_eq!(effective(&from_environment(key, written).unwrap(), key), expected, "{key}={written:?}");
        }
        let broker = from_environment("BROKER_URL", "REDIS://:PassWord@h").unwrap().config.broker.address;
        assert!(broker == BrokerAddress::Redis("redis://:PassWord@h".into()));
        assert_eq!(from_environment("DURABILITY", "").unwrap().config.broker.durability, None);
    }

    #[test]
    fn only_the_kind_of_a_member_ignores_case() {
        let key = KEYS.iter().find(|key| key.name == "AUTH_ADMINS").unwrap();
        let mut config = crate::settings::Config::default();
        assert!((key.set)(&mut config, "User:Ann@shop.example"));
        assert_eq!((key.get)(&config), "user:Ann@shop.example");
    }

    #[test]
    fn every_setting_in_seconds_or_bytes_accepts_a_unit() {
        for key in KEYS {
            let (written, expected) = match key.name {
                name if name.ends_with("_SECONDS") => ("10s", "10"),
                name if name.contains("_BYTES") => ("1GiB", "1073741824"),
                _ => continue,
            };
            let mut config = crate::settings::Config::default();
            assert!((key.set)(&mut config, written) && (key.get)(&config) == expected, "{}", key.name);
        }
    }

    #[test]
    fn a_value_is_never_rounded_or_guessed() {
        for (key, written, cause) in
            [("DRAIN_SECONDS", "1500ms", "must be"), ("PORT", "10m", "must be"), ("BROKER_URL", "embedded:~app/data", "~USER")]
        {
            let error = from_environment(key, written).unwrap_err()[0].to_string();
            assert!(error.contains(key) && error.contains(cause), "{error}");
        }
    }

    #[test]
    fn files_keep_the_text_of_their_values() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text, key, expected) in [
            ("a.yaml", "node_id: 1.10", "NODE_ID", "1.10"),
            ("a.yaml", "node_id: 007", "NODE_ID", "007"),
            ("a.toml", "node_id = 1.10 # not 1.1", "NODE_ID", "1.10"),
            ("a.yaml", "max_message_bytes: 1e6", "MAX_MESSAGE_BYTES", "1000000"),
            ("a.toml", "max_message_bytes = 1e6", "MAX_MESSAGE_BYTES", "1000000"),
            ("a.yaml", "brokerUrl: 'memory:'", "BROKER_URL", "memory:"),
            ("a.YAML", "\u{FEFF}log:\tdebug\r\n---\r\nport:\t1234\r\n", "PORT", "1234"),
            ("a.yaml", "port:", "PORT", "8085"),
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            assert_eq!(effective(&load_for_node(Some(&path), [], &[]).unwrap(), key), expected, "{text}");
        }
    }
}
