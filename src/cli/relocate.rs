//! `landline move`.

use std::{fs, path::Path, sync::Arc, time::Duration};

use clap::Args;

use super::{CommandError, backup};
use crate::{
    broker::{
        Engine, EngineError,
        factory::{Location, Options},
    },
    recovery::{self, Error, Restored},
    settings::Config,
    util::{stderr::note, task},
};

const LOCK_POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Args)]
pub(crate) struct Move {
    /// Copy a directory that has already moved to another broker; it lacks all that has happened since
    #[arg(long)]
    force: bool,
}

pub(super) fn run(options: &Move, settings: &Config) -> Result<(), CommandError> {
    let runtime = backup::runtime().map_err(CommandError::System)?;
    let moved = task::block_on(&runtime, relocate(options, settings)).map_err(CommandError::Move)?;

    let (directory, broker) = (settings.broker.move_from.display(), &settings.broker);
    note(&match moved {
        Some(Restored { summary, .. }) => format!("Moved {summary} from {directory} to {broker}"),
        None => format!("The data in {directory} has already moved to {broker}"),
    });
    note(&left_behind(&settings.broker.move_from));
    Ok(())
}

/// The manual lets the operator delete the directory next.
fn left_behind(directory: &Path) -> String {
    let mut text =
        "A move does not carry leases, so outstanding messages are redelivered; the keys of duplicate detection; or what \
                    is kept for `landline undo`."
            .to_owned();

    for (name, content) in [("keys.json", "service account keys"), ("quarantine", "the files that a repair has replaced")] {
        let path = directory.join(name);
        if path.exists() {
            text += &format!(" Nor does it carry {}, which has {content}; keep a copy.", path.display());
        }
    }
    text
}

async fn relocate(options: &Move, settings: &Config) -> Result<Option<Restored>, Error> {
    let directory = settings.broker.move_from.as_path();
    check_directory(directory, settings.broker.engine())?;
    Location::Embedded(directory).check_owner()?;

    let target = backup::open(settings).await?;
    let moved = match open_when_unused(directory).await {
        Ok(source) => {
            let moved = recovery::relocate(source.clone(), directory, target.as_ref(), options.force).await;
            source.close().await;
            moved
        }
        Err(error) => Err(error.into()),
    };
    target.close().await;
    moved
}

fn check_directory(directory: &Path, target: Location<'_>) -> Result<(), Error> {
    if directory.as_os_str().is_empty() {
        return Err(Error::Rejected("MOVE_FROM is not set; pass the new nodes' settings file with --config".into()));
    }

    let rejected = |why: &str| Error::Rejected(format!("MOVE_FROM: {}: {why}", directory.display()));
    fs::read_dir(directory).map_err(|error| rejected(&error.to_string()))?;
    if Location::Embedded(directory).is_new_directory() {
        return Err(rejected("it contains no data of the embedded broker"));
    }
    if target.data_directory().is_some_and(|path| path.canonicalize().ok() == directory.canonicalize().ok()) {
        return Err(rejected("BROKER_URL names the same directory; set it to the new broker"));
    }
    Ok(())
}

/// Waits for the old node to stop. The directory's lock then keeps it out, so it confirms nothing that the copy lacks.
async fn open_when_unused(directory: &Path) -> Result<Arc<dyn Engine>, EngineError> {
    // No lease expires, so the move costs no delivery attempt.
    let options = Options { expects_service: true, ..Options::default() };
    let mut has_waited = false;

    loop {
        match Location::Embedded(directory).open(&options).await {
            Err(EngineError::Unavailable(text)) if text.contains(EngineError::DIRECTORY_IN_USE) => {
                if !std::mem::replace(&mut has_waited, true) {
                    note(&format!("Waiting for the old node to stop: {text}"));
                }
                tokio::time::sleep(LOCK_POLL).await;
            }
            opened => return opened,
        }
    }
}
