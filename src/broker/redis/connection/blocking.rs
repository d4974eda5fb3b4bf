//! Blocking commands, which would stall the shared connection.

use std::sync::Arc;

use redis::Cmd;

use super::{
    Request, Shards,
    dial::{self, Connection},
    request::send,
};
use crate::{broker::EngineError, model::meter::add};

/// A caller's own connection, with the run ID of its server. It is opened on first use, and again after a failure or failover.
#[derive(Default)]
pub struct Dedicated(Option<(Arc<str>, Connection)>);

impl Shards {
    /// Runs a command on the slot's primary and discards the response. It must return within the response timeout.
    pub async fn block(&self, slot: u16, dedicated: &mut Dedicated, command: Cmd) -> Result<(), EngineError> {
        let live = self.link(&self.owner(slot)?).live().await?;
        let mut connection = match dedicated.0.take() {
            Some((run, connection)) if run == live.run => connection,
            _ => {
                let connection = dial::connect(&self.address, &live.server, &self.address.login()).await?;
                add(&self.traffic.connects, 1);
                connection
            }
        };
        send(&mut connection, &Request::One(command), false).await?;
        dedicated.0 = Some((live.run, connection));
        Ok(())
    }
}
