//! `landline check-config`: validates and prints the effective settings.

use std::io::Write;

use super::Error;
use crate::{
    broker::redis,
    settings::{BrokerUrl, Loaded},
    tls::Acceptor,
};

/// Prints the settings in force to standard output.
///
/// # Errors
/// When standard output can't be written.
pub fn print(loaded: &Loaded) -> Result<(), Error> {
    if let BrokerUrl::Redis(url) = &loaded.settings.broker {
        redis::check_url(url).map_err(Error::BrokerUrl)?;
    }
    if loaded.settings.tls.is_set() {
        Acceptor::open(&loaded.settings.tls)?;
    }
    let mut out = std::io::stdout().lock();
    write!(out, "{loaded}").and_then(|()| out.flush()).map_err(Error::Output)
}
