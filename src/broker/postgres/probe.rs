//! Makes a node's checks for `check-config`, without writing anything to PostgreSQL.

use std::sync::atomic::Ordering::Relaxed;

use tokio::runtime::Handle;

use super::{
    Options,
    acceptance::{self, Verdict},
    database::{Database, Server, connection::Connection},
    migrations,
};
use crate::broker::{
    EngineError, Guarantee,
    common::{durability::Probed, url_file::BrokerUrl},
};

/// Connects, and reports the effective durability or why a node would reject the server.
pub(crate) async fn probe(url: BrokerUrl<'_>, options: Options) -> Result<Probed, EngineError> {
    let database = Database::new(options.url(url)?, options.durability, Handle::current())?;
    let connection = match database.get().await {
        Err(error) if is_rejected(&database.server) => return Ok(Probed::Unsuitable(error)),
        connected => connected?,
    };

    match check(&database.server, &connection).await {
        Ok(guarantee) => Ok(Probed::Suitable(guarantee)),
        Err(error) if connection.is_closed() => Err(error),
        Err(error) => Ok(Probed::Unsuitable(error)),
    }
}

/// Whether a search for the primary has failed for another reason than an unreachable host.
fn is_rejected(server: &Server) -> bool {
    server.has_failed_login.load(Relaxed) || server.read_only_responses.load(Relaxed) >= server.url.hosts.len()
}

async fn check(server: &Server, connection: &Connection) -> Result<Guarantee, EngineError> {
    let guarantee = server.durability.check(&server.url, connection).await?;
    migrations::check_runnable(connection, &server.url.schema).await?;
    connection.check_isolation().await?;
    match acceptance::check(server, connection).await? {
        Verdict::Objected(objection) => Err(EngineError::Unavailable(objection)),
        Verdict::Unchanged | Verdict::New | Verdict::Adopted => Ok(guarantee),
    }
}
