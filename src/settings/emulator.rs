//! The settings of `landline emulator`.

use std::path::Path;

use super::{
    Effective, Origin, Wrong,
    keys::{ENVIRONMENT_PREFIX, KEYS},
    source::PRELOAD_ALIAS,
};
use crate::{auth::Mode, model::names::is_project_id};

/// The environment and the command line override these.
const DEFAULTS: [(&str, &str); 2] = [("MIN_ACK_EXTENSION_SECONDS", "1"), ("DRAIN_SECONDS", "2")];
/// These override the environment and the file, so that the settings of a real node never expose its data to `POST /reset`.
const ISOLATION: [&str; 3] = ["BROKER_URL=memory:", "AUTH=off", "REDIS_STREAMS=false"];

pub(crate) fn load(
    file: Option<&Path>,
    mut environment: Vec<(String, String)>,
    overrides: &[String],
) -> Result<Effective, Vec<Wrong>> {
    // A project without topics needs no setup.
    environment
        .retain(|(name, value)| !(name.starts_with(PRELOAD_ALIAS) && is_project_id(value) && !value.contains([':', ',', ';'])));
    let mut defaulted = Vec::new();
    for (key, value) in DEFAULTS {
        let name = format!("{ENVIRONMENT_PREFIX}{key}");
        if !environment.iter().any(|(given, value)| *given == name && !value.is_empty()) {
            environment.push((name, value.to_owned()));
            defaulted.push(key);
        }
    }
    let overrides = [&ISOLATION.map(String::from)[..], overrides].concat();
    let Effective { mut config, mut origins } = super::load_for_node(file, environment.clone(), &overrides)?;
    for (key, origin) in KEYS.iter().zip(&mut origins) {
        if *origin == Origin::Environment && defaulted.contains(&key.name) {
            *origin = Origin::Default;
        }
    }
    if config.broker.engine().is_external() {
        return Err(vec![Wrong("BROKER_URL: the emulator keeps its data in memory or in --data-dir; use `serve`".into())]);
    }
    if config.auth.mode() != Mode::Off {
        return Err(vec![Wrong("AUTH: the emulator has no authentication; use `serve`".into())]);
    }
    config.preload.list = config.preload.list.for_emulator(&environment);
    // Google's emulator allows every origin, which would let any website read the messages.
    if config.api.cors_origins.is_empty() {
        config.api.cors_origins.push("localhost".into());
    }
    config.connector.emulator = true;
    Ok(Effective { config, origins })
}
