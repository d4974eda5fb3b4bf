//! The broker of a node whose settings choose none.

use super::{BrokerAddress, Effective, Origin, keys::ENVIRONMENT_PREFIX, tree::BrokerConfig};

/// The container image names its volume in this variable. Setting `BROKER_URL` instead would look like the user's choice.
const IMAGE_VOLUME: &str = "LANDLINE_IMAGE_VOLUME";

impl Effective {
    /// The setting with which the user has chosen the broker, if any.
    pub(crate) fn broker_setting(&self) -> Option<&'static str> {
        let has_file = !self.config.broker.url_file.as_os_str().is_empty();
        has_file.then_some("BROKER_URL_FILE").or((self.origin("BROKER_URL") != Some(Origin::Default)).then_some("BROKER_URL"))
    }

    /// Whether the broker is the directory `./data`, and no setting says so.
    pub(crate) fn has_default_broker(&self) -> bool {
        self.broker_setting().is_none() && self.config.broker.address == BrokerConfig::default().address
    }

    /// Moves the default directory to the image's volume, and notes a variable that was probably meant to choose another broker.
    pub(super) fn resolve_default_broker(&mut self, environment: &[(String, String)]) {
        let origin = self.origin("BROKER_URL");
        let broker = &mut self.config.broker;
        // A settings file that was copied from the example spells out the default.
        if broker.address != BrokerConfig::default().address || origin > Some(Origin::File) {
            return;
        }

        if let Some((_, volume)) = environment.iter().find(|(name, value)| name == IMAGE_VOLUME && !value.is_empty()) {
            broker.address = BrokerAddress::Embedded(volume.into());
        }
        if origin == Some(Origin::Default) && broker.url_file.as_os_str().is_empty() {
            broker.ignored_choice = environment.iter().find_map(|(name, value)| Some((name.clone(), meant_for(name, value)?)));
        }
    }
}

/// The setting for which a variable would choose an external broker, if its prefix were right. Other programs' variables, such as
/// `CELERY_BROKER_URL`, do not count.
fn meant_for(name: &str, value: &str) -> Option<&'static str> {
    let name = name.to_ascii_uppercase();
    let (prefix, key) = ["BROKER_URL", "BROKER_URL_FILE"].into_iter().find_map(|key| Some((name.strip_suffix(key)?, key)))?;
    let is_ours = matches!(prefix, "" | "LANDLINE_") || prefix.starts_with("CONNECTOR") || prefix.ends_with("GCP_");

    let value = crate::util::text_file::unquoted(value.trim());
    let is_external = match key {
        "BROKER_URL" => BrokerAddress::parse(value).is_some_and(|address| address.engine().is_external()),
        _ => !value.is_empty(),
    };
    (is_ours && is_external).then_some(key)
}

impl BrokerConfig {
    /// Fails if messages would go to a new local directory, although the environment names another broker. A directory that has
    /// data stays in use, because that data would otherwise be left behind.
    pub fn check_choice(&self) -> Result<(), String> {
        match &self.ignored_choice {
            Some((name, key)) if self.engine().is_new_directory() => Err(format!(
                "the environment variable {name} is ignored, so messages would be stored in a local directory; rename it to \
                 {ENVIRONMENT_PREFIX}{key}, or choose that directory with {ENVIRONMENT_PREFIX}BROKER_URL={self}"
            )),
            _ => Ok(()),
        }
    }
}
