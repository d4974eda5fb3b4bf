//! Builds a node from its configuration, and runs it as the process's server.

mod auditing;
pub(crate) mod check;
mod durability;
pub(crate) mod embedding;
mod emulator;
mod encryption;
pub(crate) mod error;
mod exporting;
mod exports;
mod files;
pub(crate) mod floor;
mod lifecycle;
pub(crate) mod logs;
mod methods;
mod moving;
mod node;
mod preload;
mod pushing;
mod rejected_chains;
pub(crate) mod sandbox;
mod security;
mod services;
mod serving;
pub(crate) mod signals;
mod start;
mod welcome;

use std::{
    convert::Infallible,
    io::{self, Write},
};

pub use self::error::Error;
use self::{
    lifecycle::{Control, Started},
    signals::Signals,
};
pub use crate::{auth::KeysError, settings::Wrong, tls::TlsError};
use crate::{settings::Config, util::platform};

/// Exit code when a second signal cuts the drain short.
pub(crate) const EXIT_CUT_SHORT: i32 = 130;

/// Runs a node until the process is signalled and the node has drained.
pub(crate) fn serve_until_signal(config: &Config) -> Result<(), Error> {
    if let Err(error) = platform::raise_open_files() {
        tracing::debug!(%error, "can't raise the limit of open files");
    }
    if let Err(error) = platform::disable_huge_pages() {
        tracing::debug!(%error, "can't disable transparent huge pages");
    }

    lifecycle::block_on(config, async {
        let signals = Signals::new().map_err(Error::System)?;
        let control = Control::default();
        tokio::select! {
            biased;
            never = relay(signals, &control, config) => match never {},
            result = lifecycle::run(config, &control, |started| announce(config, &started)) => result,
        }
    })?;

    tracing::info!("stopped");
    Ok(())
}

/// Stops the node at the first signal, and ends the process at the second.
async fn relay(mut signals: Signals, control: &Control, config: &Config) -> Infallible {
    let signal = tokio::select! {
        signal = signals.next() => signal,
        () = control.stop.cancelled() => "POST /shutdown",
    };
    tracing::info!(signal, seconds = config.drain.seconds, "draining");
    control.stop.cancel();

    let signal = signals.next().await;
    tracing::warn!(signal, "stopped without waiting");
    std::process::exit(EXIT_CUT_SHORT)
}

/// Prints the address to standard output, for scripts, and everything else to the log.
fn announce(config: &Config, started: &Started<'_>) -> Result<(), Error> {
    let texts: Vec<_> = started.addresses.iter().map(ToString::to_string).collect();
    let mut out = io::stdout().lock();
    // One address, as every reader understands: with several they share the port.
    writeln!(out, "landline listening on {}", texts[0]).and_then(|()| out.flush()).map_err(Error::Output)?;

    let core = started.core;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        addresses = texts.join(" "),
        admin = started.admin.map(|address| address.to_string()),
        console = started.console.map(|address| address.to_string()),
        advertised = config.api.advertised_endpoint,
        tls = config.api.tls.is_set(),
        auth = ?config.auth.mode(),
        broker = %config.broker,
        durability = core.map_or_else(|| "unknown".into(), |core| core.broker.guarantee().to_string()),
        node = core.map_or("", |core| core.connector.config().node_id.as_str()),
        "landline started"
    );
    welcome::print(config, started.addresses[0], started.admin, started.console);
    Ok(())
}
