//! `landline emulator`: translates the flags of Google's emulator into settings.

use std::net::ToSocketAddrs;

use clap::Args;

use super::{CommandError, arguments::Sources};
use crate::app;

/// Arguments of `landline emulator`.
#[derive(Debug, Clone, Args)]
#[command(args_override_self = true, args = super::global_flags::hidden())]
pub(crate) struct Emulator {
    /// Address to listen on; either part may be omitted [default: localhost:8085]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port, conflicts_with_all = ["host", "port"])]
    host_port: Option<(Option<String>, Option<u16>)>,

    /// Host name or IP address to listen on
    #[arg(long, value_parser = resolve)]
    host: Option<String>,

    /// Port to listen on; 0 picks a free port
    #[arg(long)]
    port: Option<u16>,

    /// Accepted for compatibility; every project ID works
    #[arg(long = "project", value_name = "PROJECT")]
    _project: Option<String>,

    /// Keep resources and messages in this directory instead of in memory
    #[arg(long, value_name = "DIRECTORY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    data_dir: Option<String>,

    /// Set by the image's gcloud script. With --data-dir, Google's emulator still starts empty, and setup scripts rely on that
    #[arg(long, hide = true)]
    from_gcloud: bool,

    #[arg(long = "format", hide = true)]
    _format: Option<String>,
}

impl Emulator {
    /// The flags in the form of `--set`.
    fn overrides(&self) -> Vec<String> {
        let (host, port) = self.host_port.clone().unwrap_or_else(|| (self.host.clone(), self.port));
        let broker = self.data_dir.as_ref().filter(|_| !self.from_gcloud).map(|path| format!("BROKER_URL=embedded:{path}"));
        [host.map(|host| format!("BIND={host}")), port.map(|port| format!("PORT={port}")), broker].into_iter().flatten().collect()
    }
}

pub(super) fn run(flags: &Emulator, sources: &Sources) -> Result<(), CommandError> {
    crate::model::names::accept_any_project_id();
    let config = sources.for_emulator(&flags.overrides())?;

    app::logs::init(&config);
    Ok(app::serve_until_signal(&config)?)
}

fn host_port(text: &str) -> Result<(Option<String>, Option<u16>), String> {
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    let port = (!port.is_empty()).then(|| port.parse()).transpose().map_err(|_| format!("{port:?} is not a port number"))?;
    Ok(((!host.is_empty()).then(|| resolve(host)).transpose()?, port))
}

/// Returns a value for `BIND`. Compose files often pass the name of the service.
fn resolve(host: &str) -> Result<String, String> {
    // The resolver would read a number as an IPv4 address. Only 0, for all interfaces, is commonly meant that way.
    if host.parse::<u64>().is_ok_and(|number| number > 0) {
        return Err(format!("{host} is not a host; expected --host-port HOST:PORT, or --port {host}"));
    }
    if host.eq_ignore_ascii_case("localhost") {
        return Ok(host.to_owned());
    }
    let addresses = (host.trim_matches(['[', ']']), 0).to_socket_addrs();
    let addresses = addresses.map_err(|error| format!("cannot resolve {host:?}: {error}"))?;
    Ok(addresses.map(|address| address.ip().to_string()).collect::<Vec<_>>().join(","))
}
