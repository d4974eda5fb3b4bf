//! What a node tells the person who started it.

use std::{
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
};

use crate::{
    auth::Mode,
    settings::{Config, LogFormat},
};

const UNOPTIMIZED: &str = "This build is not optimized. For real use, run: cargo install --locked --path .";

/// Writes the addresses to standard error, in the form in which they are used. Standard output is left to scripts, and a log
/// that is JSON or shows only warnings gets no such text.
pub(super) fn print(config: &Config, api: SocketAddr, admin: Option<SocketAddr>, console: Option<SocketAddr>) {
    let is_unoptimized = env!("LANDLINE_OPT_LEVEL") == "0";
    if config.log.format == LogFormat::Text && tracing::enabled!(tracing::Level::INFO) {
        let mut text = addresses(config, api, console.or(admin));
        if is_unoptimized {
            text += &format!("\n  {UNOPTIMIZED}\n");
        }
        let _ = io::stderr().write_all(format!("\n{text}\n").as_bytes());
    } else if is_unoptimized {
        tracing::info!("{UNOPTIMIZED}");
    }
}

fn addresses(config: &Config, api: SocketAddr, console: Option<SocketAddr>) -> String {
    let endpoint = match config.api.advertised_endpoint.as_str() {
        "" => connectable(api),
        advertised => advertised.to_owned(),
    };
    // With this variable, Google's clients use neither TLS nor credentials.
    let clients = if config.api.tls.is_set() {
        "connect to this endpoint with TLS".to_owned()
    } else if config.auth.mode() == Mode::Enforce {
        "connect to this endpoint with credentials".to_owned()
    } else {
        // On a line of its own, for pasting.
        format!("set this variable:\n\n  export PUBSUB_EMULATOR_HOST={endpoint}")
    };
    let mut text = format!("  Endpoint  {endpoint} (gRPC and REST)\n");
    if let Some(console) = console {
        let scheme = if config.admin.tls.is_set() { "https" } else { "http" };
        text += &format!("  Console   {scheme}://{}/\n", connectable(console));
    }
    text + &format!("  Clients   {clients}\n")
}

/// The address at which a program on this machine reaches a listener.
fn connectable(listener: SocketAddr) -> String {
    if listener.ip().is_unspecified() || listener.ip() == Ipv4Addr::LOCALHOST {
        format!("localhost:{}", listener.port())
    } else {
        listener.to_string()
    }
}
