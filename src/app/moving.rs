//! Keeps a node with `MOVE_FROM` from serving before the move. It would hide the directory's data, and block the move.
//!
//! A rehearsal with a copy of the directory leaves a broker that looks the same, so the node checks where the data has come from.

use std::path::Path;

use crate::{
    broker::{Engine, EngineError, factory::Location},
    recovery,
};

/// Fails until the move of this directory has filled the broker.
pub(super) async fn require_moved(broker: &dyn Engine, directory: &Path) -> Result<(), EngineError> {
    let waiting = |detail: &str| {
        EngineError::Unavailable(format!(
            "waiting for `landline move` to copy the data in {}{detail}; to serve this broker without that data, remove MOVE_FROM",
            directory.display()
        ))
    };

    let Some(finished) = recovery::finished_move(broker).await? else { return Err(waiting("")) };
    let is_own = if Location::Embedded(directory).is_new_directory() {
        // The directory is on another host or volume, or was deleted after the move.
        finished.directory.is_none_or(|moved| Path::new(&moved) == Path::new(&*directory.to_string_lossy()))
    } else {
        read_seal(directory).await.map_err(|error| waiting(&format!(", which cannot be read: {error}")))? == Some(finished.id)
    };

    if is_own {
        return Ok(());
    }
    Err(waiting(": the broker has the result of another move, such as a rehearsal, so empty it or correct BROKER_URL"))
}

async fn read_seal(directory: &Path) -> Result<Option<u64>, EngineError> {
    let source = Location::Embedded(directory).open_read_only().await?;
    let id = recovery::sealed_by(source.broker.as_ref()).await;
    source.close().await;
    id
}
