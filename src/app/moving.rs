//! Keeps a node with `MOVE_FROM` from serving before the move. It would hide the directory's data, and block the move.
//!
//! A rehearsal with a copy of the directory leaves a broker that looks the same, so the node checks where the data has come from.

use std::path::Path;

use crate::{
    broker::{Engine, EngineError, Kind, factory::Location},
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
    let contents = read_contents(directory).await.map_err(|error| waiting(&format!(", which cannot be read: {error}")))?;
    let is_own = match contents {
        Contents::Sealed(id) => id == finished.id,
        Contents::Unmoved => false,
        // The directory is on another host or volume, or was deleted after the move.
        Contents::Nothing => {
            finished.directory.is_none_or(|moved| Path::new(&moved) == Path::new(&recovery::origin_of(directory)))
        }
    };

    if is_own {
        return Ok(());
    }
    Err(EngineError::Unavailable(format!(
        "waiting for `landline move` to copy the data in {}: the broker has the result of another move, such as a rehearsal; if \
         this broker is already in use, remove MOVE_FROM; otherwise, empty it or correct BROKER_URL",
        directory.display()
    )))
}

enum Contents {
    /// By the move with this ID.
    Sealed(u64),
    Unmoved,
    /// No store, or one without topics and subscriptions.
    Nothing,
}

async fn read_contents(directory: &Path) -> Result<Contents, EngineError> {
    if Location::Embedded(directory).is_new_directory() {
        return Ok(Contents::Nothing);
    }

    let source = Location::Embedded(directory).open_read_only().await?;
    let contents = contents_of(source.broker.as_ref()).await;
    source.close().await;
    contents
}

async fn contents_of(source: &dyn Engine) -> Result<Contents, EngineError> {
    if let Some(seal) = recovery::sealed_by(source).await? {
        return Ok(Contents::Sealed(seal.id));
    }

    let is_used = source.holds_at_least(Kind::Topic, "", 1).await? || source.holds_at_least(Kind::Subscription, "", 1).await?;
    Ok(if is_used { Contents::Unmoved } else { Contents::Nothing })
}
