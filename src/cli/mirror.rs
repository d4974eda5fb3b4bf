//! `landline mirror`: runs the mirror until a signal stops it.

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use super::CommandError;
use crate::{
    app::{EXIT_CUT_SHORT, signals::Signals},
    tools::mirror::{self, Options},
    util::task,
};

/// Copies until SIGTERM or SIGINT, then drains. A second signal ends at once.
///
/// # Errors
/// What keeps it from copying.
pub(crate) fn run(options: &Options) -> Result<(), CommandError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CommandError::System)?;
    task::block_on(&runtime, async {
        let mut signals = Signals::new().map_err(CommandError::System)?;
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        crate::util::task::spawn(async move {
            let signal = signals.next().await;
            eprintln!("mirror: {signal}: settling what was copied");
            stopped.cancel();
            signals.next().await;
            std::process::exit(EXIT_CUT_SHORT)
        });
        // Boxing requires `Send`, which programs that spawn this future rely on.
        mirror::run(options, stop).boxed().await.map_err(CommandError::Mirror)
    })
}
