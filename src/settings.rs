//! Settings from the command line, the environment, and a YAML or TOML file, in this order of precedence.
//!
//! Every key is described once, in [`keys::KEYS`]: that table drives reading, `landline check-config` and the table of
//! the manual. A wrong or unknown key is an error; all of them are reported together.

mod conflicts;
mod default_broker;
pub(crate) mod emulator;
pub mod keys;
mod mask;
mod preload;
mod proxy;
pub(crate) mod secret_files;
mod source;
mod spelling;
mod tree;
mod value;

use std::{fmt, path::Path};

pub use self::{
    mask::masked,
    source::Given,
    tree::DEFAULT_ADMIN,
    value::{Bind, Durability, LogFormat},
};
pub(crate) use self::{
    preload::PreloadList,
    tree::Config,
    value::{BrokerAddress, PreloadMode},
};
use crate::{telemetry, util::text_file};

/// Settings whose names other programs commonly use for their own environment variables.
const GENERIC_NAMES: [&str; 8] = ["AUTH", "BIND", "LOG", "LOG_FORMAT", "MAX_CONNECTIONS", "NODE_ID", "PORT", "WORKERS"];

/// One thing wrong with the settings, as one line that names the key, the value and the range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", text_file::brief(.0))]
pub struct Wrong(String);

/// The effective settings, and where each key's value came from.
#[derive(Debug, Clone)]
pub(crate) struct Effective {
    pub config: Config,
    /// One origin a key, in the order of [`keys::KEYS`].
    origins: Vec<Origin>,
}

/// Where a value came from; a later one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Default,
    File,
    Environment,
    CommandLine,
}

/// Reads the settings of a node. `overrides` are `KEY=VALUE` texts of the command line.
pub(crate) fn load_for_node(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> Result<Effective, Vec<Wrong>> {
    let (effective, mut wrong) = read(file, environment, overrides);
    wrong.extend(conflicts::of_authentication(&effective.config));
    wrong.extend(conflicts::of_console(&effective.config));
    if wrong.is_empty() { Ok(effective) } else { Err(wrong) }
}

/// The same for a command that opens no port and therefore needs no authentication settings.
pub(crate) fn load_for_tool(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> Result<Effective, Vec<Wrong>> {
    let (effective, wrong) = read(file, environment, overrides);
    if wrong.is_empty() { Ok(effective) } else { Err(wrong) }
}

fn read(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> (Effective, Vec<Wrong>) {
    let environment: Vec<_> = environment.into_iter().collect();
    let home = environment.iter().find(|(name, value)| name == "HOME" && !value.is_empty()).map(|(_, value)| value.clone());
    let mut given = Vec::new();
    let mut wrong = Vec::new();
    if let Some(path) = file {
        source::file(path, &mut given, &mut wrong);
    }
    source::environment(environment.clone(), &mut given);
    source::command_line(overrides, &mut given, &mut wrong);

    let mut effective = Effective { config: Config::default(), origins: vec![Origin::Default; keys::KEYS.len()] };
    for item in &given {
        wrong.extend(effective.take(item, home.as_deref()).err());
    }
    wrong.extend(effective.read_broker_url_file().err());
    effective.resolve_default_broker(&environment);

    let explicit = keys::KEYS.iter().zip(&effective.origins).filter(|(_, origin)| **origin != Origin::Default);
    effective.config.telemetry.environment = telemetry::Variables::new(environment, explicit.map(|(key, _)| key.name).collect());
    wrong.extend(conflicts::of_any_command(&effective.config));
    (effective, wrong)
}

impl Effective {
    /// Whether an environment variable of this name was probably meant for a setting that has kept its default.
    fn lacks_prefix(&self, name: &str) -> bool {
        !GENERIC_NAMES.contains(&name) && self.origin(name) == Some(Origin::Default)
    }

    /// The setting that an ignored environment variable was probably meant for.
    pub(crate) fn intended_by<'n>(&self, name: &'n str, value: &str) -> Option<&'n str> {
        match name.strip_prefix(source::PRODUCT_PREFIX) {
            Some(key) if source::CHART_KEYS.contains(&key) || source::is_service_link(key, value) => None,
            Some(key) => self.origin(key).map(|_| key),
            None => self.lacks_prefix(name).then_some(name),
        }
    }

    fn origin(&self, name: &str) -> Option<Origin> {
        keys::KEYS.iter().position(|key| key.name == name).map(|index| self.origins[index])
    }

    /// Applies one given value.
    fn take(&mut self, given: &Given, home: Option<&str>) -> Result<(), Wrong> {
        let Some(index) = keys::KEYS.iter().position(|key| key.name == given.key) else {
            return Err(Wrong(source::unknown(given)));
        };
        let key = &keys::KEYS[index];
        if given.origin == Origin::File && self.origins[index] == Origin::File {
            return Err(Wrong(format!("{}: given twice", given.place)));
        }
        let wrong = |why: &str| Wrong(format!("{}={:?}: {why}", given.place, shown(&given.key, &given.value)));
        let value = spelling::normalized(given, home).map_err(wrong)?;
        if key.name.ends_with("_FILE") {
            text_file::path::check(&value).map_err(wrong)?;
        }

        if ![Some(&value), given.typed.as_ref()].into_iter().flatten().any(|text| (key.set)(&mut self.config, text)) {
            // Templates render an unset variable as an empty one.
            let is_unset = value.is_empty() && given.origin != Origin::CommandLine;
            return if is_unset { Ok(()) } else { Err(wrong(&format!("must be {}", key.range))) };
        }
        self.origins[index] = given.origin;
        Ok(())
    }
}

/// A value as errors show it: without its secrets.
fn shown(key: &str, value: &str) -> String {
    if key.ends_with("_FILE") {
        return text_file::path::shown(Path::new(value));
    }

    let secret = ["PASSWORD", "SECRET", "TOKEN", "CREDENTIAL", "PRIVATE", "OTLP_HEADERS"].iter().any(|word| key.contains(word));
    // A connection string that was rejected can have any form.
    let connects = key == "PUSH_PROXY" || ["BROKER", "DATABASE", "DSN"].iter().any(|word| key.contains(word));
    match (secret, connects) {
        (true, _) => "***".into(),
        (false, true) => mask::masked_connection(value),
        (false, false) => masked(value),
    }
}

/// Renders the settings in force as a YAML file, secrets masked, each with its origin.
impl fmt::Display for Effective {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, origin) in keys::KEYS.iter().zip(&self.origins) {
            let line = format!("{}: {}", key.name.to_lowercase(), value::yaml(&(key.get)(&self.config)));
            let origin = match origin {
                Origin::Default => "default",
                Origin::File => "file",
                Origin::Environment => "environment",
                Origin::CommandLine => "command line",
            };
            writeln!(f, "{line:<52} # {origin}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
