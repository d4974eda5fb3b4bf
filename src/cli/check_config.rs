//! `landline check-config`: validates and prints the effective settings.

use std::io::Write;

use super::Error;
use crate::{settings::Loaded, tls::Acceptor};

/// Prints the settings in force to standard output.
///
/// # Errors
/// When standard output can't be written.
pub fn print(loaded: &Loaded) -> Result<(), Error> {
    loaded.settings.broker.engine().check_url().map_err(Error::BrokerUrl)?;
    if loaded.settings.tls.is_set() {
        Acceptor::open(&loaded.settings.tls)?;
    }
    let mut out = std::io::stdout().lock();
    write!(out, "{loaded}").and_then(|()| out.flush()).map_err(Error::Output)
}
