//! Environment variables that supply the connection flags.
//!
//! They stay in a shell long after the task that needed them, and usually name production. So they have no effect on a command for
//! which anything else names a server, such as a test's `PUBSUB_EMULATOR_HOST`.

use std::path::PathBuf;

use clap::{ArgMatches, error::ErrorKind, parser::ValueSource};

use super::destination::{from_environment, is_same_server};
use crate::util::text_file;

pub(super) const ENDPOINT: &str = "LANDLINE_ENDPOINT";
pub(super) const ADMIN: &str = "LANDLINE_ADMIN";
pub(super) const CA_FILE: &str = "LANDLINE_CA_FILE";
pub(super) const KEY_FILE: &str = "LANDLINE_KEY_FILE";
pub(super) const PASSWORD_FILE: &str = "LANDLINE_PASSWORD_FILE";

/// These name a local node. `BIND` and `BROKER_URL` are not listed, because the image always sets them.
const NODE_VARIABLES: [&str; 3] = ["LANDLINE_CONFIG", "CONNECTORS_GCP_PORT", "CONNECTORS_GCP_ADMIN_ADDRESS"];

/// The IDs of the flags that supply credentials. gcloud's commands write theirs with a hyphen.
const CREDENTIAL_FLAGS: [&str; 5] = ["key_file", "password_file", "client_cert_file", "google_auth", "google-auth"];

/// The variables that apply to a command, unless it has their flags.
#[derive(Default)]
pub(super) struct Variables {
    pub endpoint: Option<String>,
    pub admin: Option<String>,
    pub ca_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub password_file: Option<PathBuf>,
}

impl Variables {
    /// `address_flag` is the ID of the flag that names the command's server.
    pub fn read(matches: &ArgMatches, address_flag: &str) -> Result<Self, clap::Error> {
        let has_flag =
            |id: &str| matches.ids().any(|known| known == id) && matches.value_source(id) == Some(ValueSource::CommandLine);

        // An API endpoint that agrees says nothing about the admin port, whose variable may be left from another task.
        let agrees = |other: &str| address_flag == "endpoint" && value(ENDPOINT).is_some_and(|own| is_same_server(&own, other));
        let other_server = from_environment().filter(|(_, other)| !agrees(other));

        let flag = ["set", "config"].into_iter().find(|id| has_flag(id)).map(|id| format!("--{id}"));
        let settings = flag.or_else(|| NODE_VARIABLES.into_iter().find(|name| value(name).is_some()).map(str::to_owned));
        if let Some(rival) = other_server.map(|(name, _)| name.to_owned()).or(settings).filter(|_| !has_flag(address_flag)) {
            let names = [ENDPOINT, ADMIN, CA_FILE, KEY_FILE, PASSWORD_FILE];
            let ignored: Vec<_> = names.into_iter().filter(|name| value(name).is_some()).collect();
            if !ignored.is_empty() {
                eprintln!("landline: warning: ignoring {}, because {rival} may name another server", ignored.join(", "));
            }
            return Ok(Self::default());
        }

        let credential = |name| if CREDENTIAL_FLAGS.into_iter().any(has_flag) { Ok(None) } else { path(name) };
        Ok(Self {
            endpoint: value(ENDPOINT),
            admin: value(ADMIN),
            ca_file: path(CA_FILE)?,
            key_file: credential(KEY_FILE)?,
            password_file: credential(PASSWORD_FILE)?,
        })
    }
}

/// An empty variable counts as unset.
pub(super) fn value(name: &str) -> Option<String> {
    Some(std::env::var_os(name)?.to_string_lossy().trim().to_owned()).filter(|value| !value.is_empty())
}

/// Rejects a file's contents in place of its path, before an error can print them.
fn path(name: &str) -> Result<Option<PathBuf>, clap::Error> {
    let Some(text) = value(name) else { return Ok(None) };
    text_file::path::check(&text).map_err(|reason| clap::Error::raw(ErrorKind::InvalidValue, format!("{name} {reason}\n")))?;
    Ok(Some(text.into()))
}
