//! The address for a key that a later run adds. The settings may have been edited since the first run, so they decide.

use serde_json::Value;

use super::{
    InitError,
    directory::Directory,
    edit::Document,
    host,
    kubernetes::VALUES,
    setup::{self, Platform, Setup},
};
use crate::util::text_file::scalar::same_name;

/// Where applications request tokens.
pub(super) fn token_uri(directory: &Directory, setup: &Setup) -> Result<String, InitError> {
    let is_host = matches!(setup.platform, Platform::Host);
    let name = if is_host { host::SETTINGS } else { VALUES };
    if !directory.has(name) {
        return Ok(setup.token_uri());
    }

    let root = Document::read(directory, name)?.value();
    let (settings, listener) = if is_host { (&root, &root) } else { (&root["settings"], &root["service"]) };
    let endpoint = setting(settings, "advertised_endpoint")
        .or_else(|| Some(format!("{}:{}", setup.api_host(), setting(listener, "port")?)))
        .unwrap_or_else(|| setup.endpoint());
    Ok(setup::token_uri_at(&endpoint))
}

/// Where an administrator requests tokens.
pub(super) fn admin_token_uri(directory: &Directory, setup: &Setup) -> Result<String, InitError> {
    match setup.platform {
        Platform::Host => token_uri(directory, setup),
        Platform::Kubernetes(_) => Ok(setup.admin_token_uri()),
    }
}

/// `None` if the setting is empty, or refers to a Secret.
fn setting(settings: &Value, name: &str) -> Option<String> {
    match settings.as_object()?.iter().find(|(key, _)| same_name(key, name))?.1 {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}
