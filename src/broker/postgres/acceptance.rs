//! Rejects a server on which one failure would lose confirmed messages, unless a node has accepted the store before.
//!
//! Someone can add a read replica at any time. Nodes must then still be able to restart, so later findings only raise an alert.

use bytes::Bytes;

use super::{
    Postgres, catalog,
    database::{
        Server,
        connection::Connection,
        durability::{Durability, SETTINGS},
    },
    migrations,
};
use crate::broker::{Change, Effect, Engine, EngineError, Expect, Kind};

/// An empty system record.
const RECORD: &str = "durability-accepted";

/// Returns whether the store is accepted for the first time. Writes nothing.
pub(super) async fn check(server: &Server, connection: &Connection) -> Result<bool, EngineError> {
    // Such a store is judged when its data stops being disposable.
    if server.durability == Durability::None {
        return Ok(false);
    }

    let has_data = migrations::has_data(connection, &server.url.schema).await?;
    if has_data && catalog::get(connection, Kind::System, RECORD).await?.is_some() {
        return Ok(false);
    }

    let settings = connection.row(SETTINGS, &[]).await?;
    // Its errors come first, because they name what `DURABILITY` asks for.
    server.durability.guarantee(&server.url, &settings)?;
    match server.durability.objection(&server.url, &settings)? {
        Some(objection) => Err(EngineError::Unavailable(objection)),
        None => Ok(true),
    }
}

pub(super) async fn record(broker: &Postgres) -> Result<(), EngineError> {
    let change = Change::new(Kind::System, RECORD.into(), Expect::Absent, Some(Bytes::new()), Effect::None);

    match broker.change(change).await {
        Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
