//! Finds the [outages](crate::broker::common::outages) of an installation, and tells the node's engine of them.
//!
//! The serving nodes renew one shared record, the *pulse*, about once a second. A node that finds a gap in it adds an outage in
//! the same write, so all nodes agree on it. A single node keeps its pulse in memory, and writes the record only to add an
//! outage.
//!
//! An outage can be shorter than a gap. So a node that starts, or has lost the broker, leaves the pulse alone until another node
//! has renewed it, or until it has a gap. The node is in doubt meanwhile, as is one that stops while no other renews the pulse.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::{sync::Mutex, time::timeout};
use tokio_util::sync::CancellationToken;

use super::records::{self, ABSENT, PULSE};
use crate::{
    broker::{
        Engine, EngineError, Kind,
        common::outages::{Outage, Service},
    },
    connector::{ConnectorError, record, supervisor::Supervisor},
    util::{held_clock, supervision::supervise},
};

const BEAT: Duration = Duration::from_secs(1);
/// A node does not renew a pulse that another has just renewed.
const FRESH_MS: u64 = 750;
/// A longer pause is an outage. Beats can be late.
const GAP_MS: u64 = 4000;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Stored {
    served_ms: u64,
    /// The node that last renewed the pulse was stopping.
    is_last: bool,
    /// Oldest first.
    outages: Vec<Outage>,
    /// The ID of the signing secret of the node that last renewed the pulse. A release without such secrets drops the field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    signing_id: String,
}

/// The ID of the signing secret of the node that served last, which is empty if it had none. `None` if that is not known.
pub(in crate::connector) async fn last_signing_id(broker: &dyn Engine) -> Result<Option<String>, EngineError> {
    let found = broker.get(Kind::System, PULSE).await?;
    Ok(found.and_then(|found| record::decode::<Stored>(&found).ok()).map(|stored| stored.signing_id))
}

impl Stored {
    /// Keeps the outages whose grace lasts, and those whose grace a lease may have had when one of those began.
    fn add(&mut self, outage: Outage, now_ms: u64) {
        let lasting = self.outages.iter().find(|earlier| earlier.grace_end_ms() > now_ms);
        let since_ms = lasting.unwrap_or(&outage).began_ms;

        // An outage lies in the future after the clock was set back.
        self.outages.retain(|earlier| earlier.grace_end_ms() > since_ms && earlier.ended_ms <= now_ms);
        self.outages.push(outage);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The node has started, has begun to stop, or has lost the broker, and has not read the pulse since.
    Interrupted,
    /// The node then found this pulse, at this time. Only a later pulse shows that another node is serving.
    Waiting {
        found_ms: u64,
        at_ms: u64,
    },
    Steady,
}

pub(crate) struct Pulse {
    broker: Arc<dyn Engine>,
    is_shared: bool,
    max_life_ms: u64,
    signing_id: String,
    /// The record, with what this node knows in addition.
    stored: Stored,
    version: u64,
    stage: Stage,
}

impl Pulse {
    /// Reads the earlier outages. The node is in doubt until it [starts](Self::start).
    pub async fn read(broker: Arc<dyn Engine>, max_life_ms: u64) -> Result<Self, ConnectorError> {
        let stored = Stored { served_ms: broker.outages().recovered_ms, ..Stored::default() };
        let is_shared = broker.capabilities().multiple_nodes;
        let mut pulse = Self {
            broker,
            is_shared,
            max_life_ms,
            signing_id: String::new(),
            stored,
            version: ABSENT,
            stage: Stage::Interrupted,
        };

        pulse.refresh().await?;
        pulse.tell_engine();
        Ok(pulse)
    }

    /// Call when the node is about to serve, because the grace begins now.
    pub async fn start(mut self, supervisor: &Supervisor) {
        supervisor.membership.instance.signing_id().clone_into(&mut self.signing_id);
        self.beat(true).await;

        let draining = supervisor.draining.clone();
        supervisor.spawn_past_drain(async move {
            let pulse = Mutex::new(self);
            supervise("pulse", &CancellationToken::new(), || async { pulse.lock().await.run(&draining).await }).await;
        });
    }

    async fn run(&mut self, draining: &CancellationToken) {
        while timeout(BEAT, draining.cancelled()).await.is_err() {
            self.beat(true).await;
        }

        self.stop().await;
        loop {
            self.beat(false).await;
            tokio::time::sleep(BEAT).await;
        }
    }

    /// The last renewal tells a node that has just started that there was no outage.
    async fn stop(&mut self) {
        let now_ms = self.broker.now_ms();
        let was_steady = std::mem::replace(&mut self.stage, Stage::Interrupted) == Stage::Steady;
        self.tell_engine();

        if self.is_shared && was_steady && !self.has_gap(now_ms) {
            let _ = self.write(Stored { served_ms: now_ms, is_last: true, ..self.stored.clone() }).await;
        }
    }

    async fn beat(&mut self, is_serving: bool) {
        let mut result = self.try_beat(is_serving).await;
        if let Err(EngineError::Conflict(_)) = result {
            result = self.try_beat(is_serving).await;
        }

        match result {
            Ok(()) | Err(EngineError::Conflict(_)) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot record that this node is serving");
                self.stage = Stage::Interrupted;
            }
        }
        self.tell_engine();
    }

    async fn try_beat(&mut self, is_serving: bool) -> Result<(), EngineError> {
        self.refresh().await?;
        let (now_ms, served_ms) = (self.broker.now_ms(), self.stored.served_ms);

        self.stage = match self.stage {
            Stage::Interrupted => Stage::Waiting { found_ms: served_ms, at_ms: now_ms },
            _ if !is_serving && self.stored.is_last => Stage::Waiting { found_ms: served_ms, at_ms: now_ms },
            Stage::Waiting { found_ms, .. } if served_ms > found_ms => Stage::Steady,
            stage => stage,
        };
        let outage = match self.stage {
            _ if !is_serving => return Ok(()),
            Stage::Waiting { .. } if self.is_shared && !self.has_gap(now_ms) => return Ok(()),
            Stage::Waiting { at_ms, .. } => Some(Outage { began_ms: served_ms, ended_ms: at_ms }),
            _ => self.has_gap(now_ms).then_some(Outage { began_ms: served_ms, ended_ms: now_ms }),
        };

        let mut next = Stored { served_ms: now_ms, is_last: false, ..self.stored.clone() };
        if let Some(outage) = outage {
            next.add(outage, now_ms);
        }
        if outage.is_some() || (self.is_shared && now_ms >= served_ms + FRESH_MS) {
            self.write(next).await?;
        } else if !self.is_shared {
            self.stored = next;
        }
        self.stage = Stage::Steady;
        Ok(())
    }

    fn has_gap(&self, now_ms: u64) -> bool {
        now_ms > held_clock::served_until_ms(self.stored.served_ms) + GAP_MS
    }

    /// Adds what the other nodes have recorded.
    async fn refresh(&mut self) -> Result<(), EngineError> {
        let found = self.broker.get(Kind::System, PULSE).await?;
        let version = found.as_ref().map_or(ABSENT, |found| found.version);
        if let Some(found) = found.filter(|_| version != self.version) {
            // A corrupt record is replaced.
            let stored: Stored = record::decode(&found).unwrap_or_default();
            self.stored = Stored { served_ms: stored.served_ms.max(self.stored.served_ms), ..stored };
        }
        self.version = version;

        // The clock may have been set back.
        self.stored.served_ms = held_clock::served_until_ms(self.stored.served_ms).min(self.broker.now_ms());
        Ok(())
    }

    async fn write(&mut self, next: Stored) -> Result<(), EngineError> {
        if let Some(redis) = self.broker.redis_extras()
            && !redis.reaches_all_shards().await
        {
            return Err(EngineError::Unavailable("a shard is unreachable".into()));
        }

        let next = Stored { signing_id: self.signing_id.clone(), ..next };
        let body = record::encode(&next).map_err(|error| EngineError::Unavailable(error.to_string()))?;
        match records::write(self.broker.as_ref(), PULSE, self.version, body).await {
            Ok(version) => self.version = version,
            // A full broker still takes extensions.
            Err(EngineError::Full(_)) => {}
            Err(error) => return Err(error),
        }
        self.stored = next;
        Ok(())
    }

    fn tell_engine(&self) {
        let Stored { served_ms, ref outages, .. } = self.stored;

        let has_grace = outages.last().is_some_and(|last| last.grace_end_ms() > served_ms);
        self.broker.outages().set(Service {
            served_ms,
            certain_until_ms: if self.stage == Stage::Steady { served_ms + GAP_MS } else { 0 },
            outages: if has_grace { outages.clone() } else { Vec::new() },
            max_life_ms: self.max_life_ms,
        });
    }
}
