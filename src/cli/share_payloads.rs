//! `landline share-payloads`.

use super::Error;
use crate::settings::Settings;

/// Returns the exit code.
pub(super) fn run(settings: &Settings) -> Result<u8, Error> {
    let runtime = crate::cli::runtime()?;
    let Some(result) = runtime.block_on(settings.broker.engine().enable_sharing(&settings.engine_options())) else {
        return Err(Error::BrokerUrl("this command applies only to Redis; the other brokers always store a message once".into()));
    };
    result.map_err(|error| Error::Broker(error.into()))?;

    eprintln!("{} now stores each new message once. Landline 0.5 and earlier cannot use it.", settings.broker);
    Ok(0)
}
