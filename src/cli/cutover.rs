//! `landline cutover`: moves one subscription between the two sides of a mirror.

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::CommandError;
use crate::{
    app::{EXIT_CUT_SHORT, signals::Signals},
    tools::mirror::cutover::{self, Options},
    util::{platform, task},
};

/// After a signal, the cutover leaves one side delivering. A second signal exits at once.
pub(super) fn run(options: &Options) -> Result<(), CommandError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CommandError::System)?;
    task::block_on(&runtime, async {
        let mut signals = Signals::new().map_err(CommandError::System)?;
        let stop = CancellationToken::new();
        stop_on_hangup(stop.clone()).map_err(CommandError::System)?;

        let stopped = stop.clone();
        crate::util::task::spawn(async move {
            signals.next().await;
            stopped.cancel();
            signals.next().await;
            std::process::exit(EXIT_CUT_SHORT)
        });
        cutover::run(options, &stop).await.map_err(|error| CommandError::Cutover(Box::new(error)))
    })
}

/// A terminal that closes can cause several SIGHUPs, so they never count as the second signal.
fn stop_on_hangup(stop: CancellationToken) -> io::Result<()> {
    if platform::ignores_hangup() {
        return Ok(());
    }

    let mut hangup = signal(SignalKind::hangup())?;
    crate::util::task::spawn(async move {
        hangup.recv().await;
        stop.cancel();
    });
    Ok(())
}
