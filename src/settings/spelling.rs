//! The spellings of a value that are accepted in addition to the one that its key's parser knows.

use std::path::Path;

use bytesize::ByteSize;

use super::source::Given;
use crate::util::text_file::{scalar, unquoted};

/// The readings of a value, to be tried in order. The first is the value as written, without surrounding white space.
pub(super) fn readings(given: &Given, home: Option<&str>) -> Result<Vec<String>, &'static str> {
    // `docker run --env-file` passes quotes on as part of the value.
    let value = unquoted(given.value.trim());
    let mut readings = vec![value.to_owned()];
    readings.extend(given.typed.clone());
    readings.extend(with_lowercase_keyword(value));
    readings.extend(scalar::boolean(value).map(|flag| flag.to_string()));
    // YAML 1.1 tools turn an unquoted `off` into `false`.
    readings.extend(value.eq_ignore_ascii_case("false").then(|| "off".to_owned()));
    if given.key.ends_with("_SECONDS") {
        readings.extend(scalar::seconds(value).map(|seconds| seconds.to_string()));
    }
    if given.key.contains("_BYTES") && value.ends_with(|unit: char| unit.is_ascii_alphabetic()) {
        readings.extend(value.parse::<ByteSize>().ok().map(|size| size.as_u64().to_string()));
    }
    if given.key.ends_with("_ADDRESS") {
        readings.extend(value.to_ascii_lowercase().strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}")));
    }
    readings.into_iter().map(|reading| with_home(&given.key, reading, home)).collect()
}

/// Lowercases a keyword or the scheme of a URL, never a password or a path.
fn with_lowercase_keyword(value: &str) -> Option<String> {
    let (keyword, rest) = value.split_at(value.find(':').unwrap_or(value.len()));
    keyword.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'+').then(|| keyword.to_ascii_lowercase() + rest)
}

/// Expands `~` at the start of a path, unless a path of that literal name exists: it may hold the broker's data.
fn with_home(key: &str, value: String, home: Option<&str>) -> Result<String, &'static str> {
    let prefix = match key {
        "BROKER_URL" => "embedded:",
        _ if key.ends_with("_FILE") => "",
        _ => return Ok(value),
    };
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
