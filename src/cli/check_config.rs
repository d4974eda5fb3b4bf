//! `landline check-config`: validates and prints the effective settings.

use std::{io::Write, time::Duration};

use super::Error;
use crate::{
    app::check,
    settings::{Loaded, Settings},
};

/// How long an external broker has to report its configuration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints the settings in force to standard output.
///
/// # Errors
/// When standard output can't be written.
pub fn print(loaded: &Loaded) -> Result<(), Error> {
    check::files(&loaded.settings)?;
    let (settings, durability) = (listing(loaded), effective_durability(&loaded.settings)?);
    let mut out = std::io::stdout().lock();
    write!(out, "{settings}{durability}").and_then(|()| out.flush()).map_err(Error::Output)
}

/// The default of `fsync` applies only to the embedded broker. Printing it for another would claim more than is enforced.
fn listing(loaded: &Loaded) -> String {
    let unset = !loaded.settings.durability_given && loaded.settings.broker.engine().data_directory().is_none();
    let text = loaded.to_string();
    text.split_inclusive('\n')
        .map(|line| if unset && line.starts_with("durability:") { "# durability is not set\n" } else { line })
        .collect()
}

/// Returns YAML comments. An unreachable broker is no error, because settings are often checked away from where they run.
fn effective_durability(settings: &Settings) -> Result<String, Error> {
    let runtime = crate::cli::runtime()?;
    let options = settings.engine_options();
    let probed = runtime.block_on(async { tokio::time::timeout(PROBE_TIMEOUT, settings.broker.engine().probe(&options)).await });
    // A DNS lookup may still be blocking a thread.
    runtime.shutdown_background();
    let (summary, warnings) = match probed {
        Ok(Ok(guarantee)) => (guarantee.to_string(), guarantee.risks),
        Ok(Err(error)) => ("unknown".to_owned(), vec![error.to_string()]),
        Err(_) => ("unknown".to_owned(), vec!["the broker did not respond".to_owned()]),
    };
    let mut text = format!("# effective durability: {summary}\n");
    text.extend(warnings.iter().map(|warning| format!("# warning: {}\n", warning.replace(char::is_control, " "))));
    Ok(text)
}
