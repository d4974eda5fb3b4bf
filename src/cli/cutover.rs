//! `landline cutover`: moves one subscription between the two sides of a mirror.

use crate::{
    app::Error,
    mirror::cutover::{self, Options},
};

/// Returns the exit code. A signal needs no handling, because an interrupted cutover can be resumed.
pub(super) fn run(options: &Options) -> Result<u8, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(Error::System)?;
    let Err(error) = runtime.block_on(cutover::run(options)) else { return Ok(0) };
    error.lines().for_each(|line| eprintln!("landline: cutover: {line}"));
    Ok(1)
}
