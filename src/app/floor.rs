//! Runs the transport baseline: the HTTP server with services that store nothing.

use std::sync::Arc;

use super::{Error, methods::methods, security::Security, serving::Serving, signals::Signals};
use crate::{
    server::{dispatch::Dispatch, listen},
    settings::Config,
    telemetry::requests::Requests,
    tools::bench::baseline,
    util::task,
};

pub(crate) fn serve_until_signal(config: &Config) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)?;
    task::block_on(&runtime, run(config))
}

async fn run(config: &Config) -> Result<(), Error> {
    let mut signals = Signals::new().map_err(Error::System)?;
    let listeners = listen::open(config)?;
    let authenticator = Security::open(config, &Default::default())?.authenticator;
    let dispatch = Dispatch::new(baseline::services(), authenticator, Requests::new(methods()?), Arc::default(), &[], false)
        .map_err(|e| Error::Descriptors(e.to_string()))?;
    let _serving = Serving::start(config, listeners, None, dispatch, Arc::default()).map_err(Error::System)?;
    signals.next().await;
    Ok(())
}
