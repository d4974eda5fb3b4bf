//! `landline check-config`: validates and prints the effective settings.

use std::io::Write;

use super::Error;
use crate::{app::check, settings::Loaded};

/// Prints the settings in force to standard output.
///
/// # Errors
/// When standard output can't be written.
pub fn print(loaded: &Loaded) -> Result<(), Error> {
    check::files(&loaded.settings)?;
    let mut out = std::io::stdout().lock();
    write!(out, "{loaded}").and_then(|()| out.flush()).map_err(Error::Output)
}
