//! `landline share-payloads`.

use super::{CommandError, error::UnsuitableBroker};
use crate::{settings::Config, util::task};

pub(super) fn run(config: &Config) -> Result<(), CommandError> {
    let runtime = crate::cli::runtime()?;
    let Some(result) = task::block_on(&runtime, config.broker.engine().enable_sharing(&config.engine_options())) else {
        return Err(UnsuitableBroker::NoSharing.into());
    };
    result?;

    eprintln!("{} now stores each new message once. Landline 0.5 and earlier cannot use it.", config.broker);
    Ok(())
}
