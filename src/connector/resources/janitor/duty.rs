//! Chooses the node that cleans. It writes the time to a record in each round, and another node takes over when that stops.

use super::PERIOD;
use crate::{
    broker::{Engine, EngineError, Kind},
    connector::cluster::records::{self, ABSENT},
};

const RECORD: &str = "cleanup/duty";
const TAKEOVER_MS: u64 = 3 * PERIOD.as_millis() as u64;

#[derive(Default)]
pub(super) struct Duty {
    /// The version of the record that this node last wrote.
    version: u64,
}

impl Duty {
    /// Whether this node cleans now. If in doubt it does: a full broker may reject the record, and cleaning frees space.
    pub async fn claim(&mut self, broker: &dyn Engine) -> bool {
        !broker.capabilities().multiple_nodes || self.renew(broker).await.unwrap_or(true)
    }

    async fn renew(&mut self, broker: &dyn Engine) -> Result<bool, EngineError> {
        let found = broker.get(Kind::System, RECORD).await?;
        let version = found.as_ref().map_or(ABSENT, |record| record.version);
        let written_ms = found.and_then(|record| std::str::from_utf8(&record.body).ok()?.parse::<u64>().ok());
        let now_ms = broker.now_ms();
        if version != self.version && written_ms.is_some_and(|written_ms| written_ms.abs_diff(now_ms) < TAKEOVER_MS) {
            return Ok(false);
        }

        match records::write(broker, RECORD, version, now_ms.to_string().into()).await {
            Err(EngineError::Conflict(_)) => return Ok(false),
            written => self.version = written?,
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[tokio::test]
    async fn one_node_cleans_and_another_takes_over_when_it_stops() {
        let rig = Rig::new().await;
        let mut nodes: [Duty; 3] = Default::default();
        let mut rounds = [0; 3];

        for first_running in [0, 1] {
            for _ in 0..10 {
                for (node, rounds) in nodes.iter_mut().zip(&mut rounds).skip(first_running) {
                    *rounds += u32::from(node.renew(rig.broker.as_ref()).await.unwrap());
                }
                rig.pass(PERIOD);
            }
        }
        assert_eq!(rounds, [10, 8, 0]);
    }
}
