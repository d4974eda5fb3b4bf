//! Rejects a server on which one failure would lose confirmed messages, unless the store on it is established.
//!
//! Someone can add a read replica at any time. Nodes must then still be able to restart, so later findings only raise an alert.
//! But a cluster manager starts the primary before its standbys, so a new store is judged throughout its first hour:
//!
//! ```text
//! new store --> Until --(a node objects)--> Objected
//!                 |  ^------(no objection)------'
//!                 '--(the time passes, or a restore deletes the record)--> established
//! ```

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    catalog,
    database::{
        Server,
        connection::Connection,
        durability::{Durability, SETTINGS},
    },
    migrations,
    node::Node,
};
use crate::broker::{Change, Effect, EngineError, Expect, FIRST_HOUR_RECORD, Kind};

/// An empty system record.
const ACCEPTED_RECORD: &str = "durability-accepted";
const HOUR_MS: u64 = 3_600_000;
const OBJECTED: &str = "objected";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstHour {
    /// By the database's clock.
    Until(u64),
    /// Time does not end this, so that a server is never accepted merely because nobody has fixed it.
    Objected,
}

impl FirstHour {
    /// With the record's version. `None` if the store is established.
    async fn read(connection: &Connection) -> Result<Option<(Self, u64)>, EngineError> {
        let Some(record) = catalog::get(connection, Kind::System, FIRST_HOUR_RECORD).await? else { return Ok(None) };
        if record.body == OBJECTED {
            return Ok(Some((Self::Objected, record.version)));
        }

        let end_ms: u64 = String::from_utf8_lossy(&record.body).parse().unwrap_or(0);
        Ok((migrations::server_ms(connection).await? < end_ms).then_some((Self::Until(end_ms), record.version)))
    }

    async fn starting_now(node: &Node) -> Result<Self, EngineError> {
        Ok(Self::Until(migrations::server_ms(&*node.database.get().await?).await? + HOUR_MS))
    }

    fn body(self) -> Bytes {
        match self {
            Self::Until(end_ms) => end_ms.to_string().into(),
            Self::Objected => OBJECTED.into(),
        }
    }
}

pub(super) enum Verdict {
    /// There is nothing to record.
    Unchanged,
    /// No node has used the store.
    New,
    /// It is accepted for the first time, after use with `DURABILITY=none` or by a release that did not judge.
    Adopted,
    /// The store is in its first hour, and its server has become unsuitable.
    Objected(String),
}

/// Judges the server for a starting node. Writes nothing.
pub(super) async fn check(server: &Server, connection: &Connection) -> Result<Verdict, EngineError> {
    // Such a store is judged when its data stops being disposable.
    if server.durability == Durability::None {
        return Ok(Verdict::Unchanged);
    }

    let has_data = migrations::has_data(connection, &server.url.schema).await?;
    let is_accepted = has_data && catalog::get(connection, Kind::System, ACCEPTED_RECORD).await?.is_some();
    if is_accepted && FirstHour::read(connection).await?.is_none() {
        return Ok(Verdict::Unchanged);
    }

    let settings = connection.row(SETTINGS, &[]).await?;
    // Its errors come first, because they name what `DURABILITY` asks for.
    server.durability.guarantee(&server.url, &settings)?;
    match server.durability.objection(&server.url, &settings)? {
        Some(objection) if is_accepted => Ok(Verdict::Objected(objection)),
        Some(objection) => Err(EngineError::Unavailable(objection)),
        None if is_accepted => Ok(Verdict::Unchanged),
        // An interrupted start leaves a schema without records.
        None if has_data && !catalog::list(connection, Kind::System, "", "", 1).await?.is_empty() => Ok(Verdict::Adopted),
        None => Ok(Verdict::New),
    }
}

/// Starts the node, unless the server is rejected.
pub(super) async fn start(node: &Arc<Node>) -> Result<(), EngineError> {
    let verdict = check(&node.database.server, &*node.database.get().await?).await?;
    if let Verdict::Objected(objection) = verdict {
        judge(node, Some(objection.clone())).await?;
        return Err(EngineError::Unavailable(objection));
    }

    node.start().await?;
    // In this order, an interruption cannot leave a new store established.
    if matches!(verdict, Verdict::New) {
        create(node, FIRST_HOUR_RECORD, FirstHour::starting_now(node).await?.body()).await?;
    }
    if matches!(verdict, Verdict::New | Verdict::Adopted) {
        create(node, ACCEPTED_RECORD, Bytes::new()).await?;
    }

    if node.database.server.durability != Durability::None {
        node.spawn_loop("postgres_acceptance", &node.stop, follow_objections);
    }
    Ok(())
}

async fn follow_objections(node: Arc<Node>) {
    let mut objections = node.objection.subscribe();
    loop {
        let objection = objections.borrow_and_update().clone();
        match judge(&node, objection).await {
            // The node holds the sender.
            Ok(()) => _ = objections.changed().await,
            Err(error) => {
                tracing::debug!(%error, "cannot judge the server");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Decides whether the node rejects publishes, and records a change of the stage.
async fn judge(node: &Arc<Node>, objection: Option<String>) -> Result<(), EngineError> {
    let stored = FirstHour::read(&*node.database.get().await?).await?;
    let rejection = objection.filter(|_| stored.is_some());
    let before = std::mem::replace(&mut *node.publish_rejection.lock(), rejection.clone());
    if let (None, Some(cause)) = (before, &rejection) {
        tracing::warn!("this new store accepts no publishes: {cause}");
    }

    let (next, version) = match (stored, rejection) {
        (Some((FirstHour::Until(_), version)), Some(_)) => (FirstHour::Objected, version),
        // The standby may only be restarting.
        (Some((FirstHour::Objected, version)), None) => (FirstHour::starting_now(node).await?, version),
        _ => return Ok(()),
    };
    write(node, FIRST_HOUR_RECORD, Expect::Version(version), next.body()).await
}

async fn create(node: &Arc<Node>, name: &str, body: Bytes) -> Result<(), EngineError> {
    write(node, name, Expect::Absent, body).await
}

/// A conflict means that another node has come to the same conclusion.
async fn write(node: &Arc<Node>, name: &str, expect: Expect, body: Bytes) -> Result<(), EngineError> {
    match catalog::change(node.clone(), Change::new(Kind::System, name.into(), expect, Some(body), Effect::None)).await {
        Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_1_of_the_record_matches_its_fixture() {
        let fixture = std::fs::read_to_string("tests/formats/durability-first-hour-revision-1.txt").unwrap();
        let bodies = [FirstHour::Until(1_700_000_000_000), FirstHour::Objected].map(FirstHour::body);
        assert_eq!(bodies.to_vec(), fixture.lines().collect::<Vec<_>>());
    }
}
