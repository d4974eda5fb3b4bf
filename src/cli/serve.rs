//! `landline serve`: runs a node.

use clap::Args;

use super::{CommandError, arguments::Sources};
use crate::app;

/// Arguments of `landline serve`, which are shorthands for `--set`.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Serve {
    /// Port of the Pub/Sub API; 0 picks a free port. Overrides PORT (8085)
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,

    /// Storage: embedded:PATH, memory:, postgres://... or redis://... Overrides BROKER_URL (embedded:./data)
    #[arg(long, value_name = "URL")]
    broker: Option<String>,
}

impl Serve {
    /// The flags in the form of `--set`.
    pub fn overrides(&self) -> Vec<String> {
        let port = self.port.map(|port| format!("PORT={port}"));
        let broker = self.broker.as_ref().map(|url| format!("BROKER_URL={url}"));
        port.into_iter().chain(broker).collect()
    }
}

pub(super) fn run(flags: &Serve, sources: &Sources) -> Result<(), CommandError> {
    let config = sources.for_node(&flags.overrides()).map_err(CommandError::Settings)?.config;

    app::logs::init(&config);
    Ok(app::serve_until_signal(&config)?)
}
