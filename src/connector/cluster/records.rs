//! System records, in which nodes keep what is no Pub/Sub resource. Nodes of other releases read them too.

mod table;

use bytes::Bytes;

pub use self::table::*;
use crate::broker::{Change, Effect, Engine, EngineError, Expect, Kind, Record};

const MAX_NODES: usize = 1000;
/// The version of a record that does not exist, as in [`EngineError::Conflict`].
pub const ABSENT: u64 = 0;

/// Creates or renews a record that has `version`. Returns its new version.
pub async fn write(broker: &dyn Engine, name: &str, version: u64, body: Bytes) -> Result<u64, EngineError> {
    broker.change(change(name, version, Some(body))).await
}

/// Leaves an existing record as it is.
pub async fn create_if_absent(broker: &dyn Engine, name: &str, body: Bytes) -> Result<(), EngineError> {
    match write(broker, name, ABSENT, body).await {
        Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// A failure is only logged: another node has deleted the record already, or will later.
pub async fn delete(broker: &dyn Engine, name: &str, version: u64) {
    if let Err(error) = broker.change(change(name, version, None)).await {
        tracing::debug!(%error, name, "cannot delete a node's record");
    }
}

pub async fn list(broker: &dyn Engine, prefix: &str) -> Result<Vec<Record>, EngineError> {
    broker.list(Kind::System, prefix, "", MAX_NODES).await
}

pub fn change(name: &str, version: u64, body: Option<Bytes>) -> Change {
    let expect = if version == ABSENT { Expect::Absent } else { Expect::Version(version) };
    Change::new(Kind::System, name.to_owned(), expect, body, Effect::None)
}
