//! The server that a command changes, and the check that it is the one that the user means.

use std::path::PathBuf;

use clap::{ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use http::Uri;

use super::{
    arguments::environment,
    variables::{self, Variables},
};
use crate::{
    settings::{self, Config, Wrong},
    tools::client::Target,
};

/// The variable from which Google's client libraries take the server's address.
const EMULATOR_HOST: &str = "PUBSUB_EMULATOR_HOST";
/// The variable from which gcloud takes it.
const GCLOUD_ENDPOINT: &str = "CLOUDSDK_API_ENDPOINT_OVERRIDES_PUBSUB";

/// `--endpoint` is absent, and the user may mean another server than the default.
#[derive(Debug, thiserror::Error)]
#[error("the default endpoint is {default}, but {disagreement}; name the server with --endpoint")]
pub(crate) struct AmbiguousEndpoint {
    default: String,
    disagreement: String,
}

/// A [`Target`], with the other arguments that say where the server is.
#[derive(Debug, Clone)]
pub(super) struct Destination {
    pub target: Target,
    is_default: bool,
    /// The endpoint is that of `LANDLINE_ENDPOINT`.
    is_from_variable: bool,
    config: Option<PathBuf>,
    overrides: Vec<String>,
}

impl Destination {
    /// Fails if `--endpoint` is absent and the settings or `PUBSUB_EMULATOR_HOST` name a server other than the default.
    pub fn check(&self) -> Result<(), AmbiguousEndpoint> {
        match self.disagreement(environment().collect()) {
            None => Ok(()),
            Some(disagreement) => Err(AmbiguousEndpoint { default: self.target.endpoint.clone(), disagreement }),
        }
    }

    /// The target. Without `--endpoint`, it is the server of gcloud, of the client libraries, of `LANDLINE_ENDPOINT` or of the
    /// settings, in this order.
    pub fn resolve(self) -> Result<Target, Vec<Wrong>> {
        if !self.is_default || self.is_from_variable {
            return Ok(self.target);
        }
        let endpoint = match from_environment() {
            Some((_, endpoint)) => endpoint,
            None => {
                let config = settings::load_for_tool(self.config.as_deref(), environment(), &self.overrides)?.config;
                local_endpoint(&super::healthcheck::local_address(&config), config.api.tls.is_set())
            }
        };
        Ok(Target { endpoint, ..self.target })
    }

    fn disagreement(&self, variables: Vec<(String, String)>) -> Option<String> {
        if !self.is_default {
            return None;
        }
        let port = local_port(&self.target.endpoint);
        if let Some((_, host)) = variables.iter().find(|(name, value)| name == EMULATOR_HOST && !value.trim().is_empty())
            && !is_same_server(host, &self.target.endpoint)
        {
            return Some(format!("{EMULATOR_HOST} is {host:?}"));
        }
        if let Some(ignored) = variables::value(variables::ENDPOINT).filter(|named| !is_same_server(named, &self.target.endpoint))
        {
            return Some(format!("{} is {ignored:?}", variables::ENDPOINT));
        }

        match settings::load_for_tool(self.config.as_deref(), variables, &self.overrides) {
            // The default port names no server.
            Ok(loaded) if self.is_from_variable && loaded.config.api.port == Config::default().api.port => None,
            Ok(loaded) => {
                (Some(loaded.config.api.port) != port).then(|| format!("the PORT setting is {}", loaded.config.api.port))
            }
            Err(errors) => errors.first().map(|error| format!("the settings cannot be compared with it ({error})")),
        }
    }
}

/// The variable that names the server for gcloud or the client libraries, and its value.
pub(super) fn from_environment() -> Option<(&'static str, String)> {
    let variable = |name| Some((name, variables::value(name)?));
    variable(GCLOUD_ENDPOINT).or_else(|| variable(EMULATOR_HOST))
}

/// Whether two endpoints agree in their scheme, host and port.
pub(super) fn is_same_server(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|endpoint| Target::plain(endpoint.trim()).url());
    let local = |url: &str| local_port(url).map(|port| (url.starts_with("https://"), port));
    one == other || local(&one).is_some_and(|own| Some(own) == local(&other))
}

/// The port of an address on this host.
pub(super) fn local_port(address: &str) -> Option<u16> {
    let uri: Uri = address.trim().to_ascii_lowercase().parse().ok()?;
    ["localhost", "127.0.0.1", "[::1]", "0.0.0.0", "[::]"].contains(&uri.host()?).then_some(uri.port_u16()?)
}

impl FromArgMatches for Destination {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = Target::from_arg_matches(matches)?;
        let variables = Variables::read(matches, "endpoint")?;
        let is_default = matches.value_source("endpoint") == Some(ValueSource::DefaultValue);
        let endpoint = variables.endpoint.filter(|_| is_default);

        Ok(Self {
            is_default,
            is_from_variable: endpoint.is_some(),
            target: Target {
                endpoint: endpoint.unwrap_or(flags.endpoint),
                ca_file: flags.ca_file.or(variables.ca_file),
                key_file: flags.key_file.or(variables.key_file),
                ..flags
            },
            config: matches.try_get_one("config").ok().flatten().cloned(),
            overrides: matches.try_get_many("set").ok().flatten().into_iter().flatten().cloned().collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for Destination {
    fn augment_args(command: Command) -> Command {
        Target::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Target::augment_args_for_update(command)
    }
}

/// Certificates name `localhost` rather than a loopback address.
fn local_endpoint(address: &str, has_tls: bool) -> String {
    match address.rsplit_once(':') {
        Some(("127.0.0.1" | "[::1]", port)) if has_tls => format!("https://localhost:{port}"),
        _ => format!("{}://{address}", if has_tls { "https" } else { "http" }),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::arguments::CommandLine;

    fn disagreement(line: &str, name: &str, value: &str) -> Option<String> {
        let matches = CommandLine::command().get_matches_from(line.split(' '));
        Destination::from_arg_matches(matches.subcommand().unwrap().1).unwrap().disagreement(vec![(name.into(), value.into())])
    }

    #[test]
    fn the_default_endpoint_is_not_used_when_anything_names_another_server() {
        for (line, name, value, expected) in [
            ("landline reset p", "CONNECTORS_GCP_PORT", "9000", "the PORT setting is 9000"),
            ("landline --set port=9000 reset p", "PATH", "", "the PORT setting is 9000"),
            ("landline reset p", EMULATOR_HOST, "localhost:9000", "PUBSUB_EMULATOR_HOST is \"localhost:9000\""),
            ("landline apply -f x --prune p", EMULATOR_HOST, "pubsub:8085", "PUBSUB_EMULATOR_HOST is \"pubsub:8085\""),
        ] {
            assert_eq!(disagreement(line, name, value).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn a_local_node_with_tls_is_reached_by_name() {
        assert_eq!(local_endpoint("127.0.0.1:1", true), "https://localhost:1");
        assert_eq!(local_endpoint("10.0.0.1:1", true), "https://10.0.0.1:1");
        assert_eq!(local_endpoint("[::1]:1", false), "http://[::1]:1");
    }

    #[test]
    fn an_explicit_or_matching_endpoint_is_used() {
        assert_eq!(disagreement("landline reset p --endpoint http://127.0.0.1:8085", EMULATOR_HOST, "localhost:9000"), None);
        for host in ["", "localhost:8085", "[::1]:8085", "http://127.0.0.1:8085/"] {
            assert_eq!(disagreement("landline reset p", EMULATOR_HOST, host), None, "{host}");
        }
    }
}
