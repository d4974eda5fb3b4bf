//! Exchanges message counts between nodes. Each node with traffic keeps its latest counts in one record in the broker.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use super::history::{INTERVAL_MS, REPEATED_INTERVALS};
use crate::{
    broker::{Engine, EngineError, Event, Kind},
    connector::{
        catalog::pending_events,
        cluster::records::{self, ABSENT, TRAFFIC, TRAFFIC_REQUEST},
        observer::traffic::Counts,
    },
};

/// Any reader deletes a record that is this many intervals old.
const EXPIRY_INTERVALS: u64 = 60;

/// One node's counts, by incarnation, for the intervals from `first` to `last`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Batch {
    pub first: u64,
    pub last: u64,
    pub counts: Vec<(u64, Counts)>,
}

/// Resolves once another node wants reports.
pub async fn requested(broker: &dyn Engine) {
    let mut events = broker.events();
    while matches!(broker.get(Kind::System, TRAFFIC_REQUEST).await, Ok(None)) {
        loop {
            match events.recv().await {
                Ok(Event::RecordChanged { name, .. }) if name == TRAFFIC_REQUEST => return,
                Ok(Event::Reset) | Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return,
                Ok(_) => {}
            }
        }
    }
}

pub struct Reports {
    broker: Arc<dyn Engine>,
    events: Receiver<Event>,
    /// Random, because two nodes can be configured with the same ID.
    name: String,
    version: u64,
    recent: Vec<Batch>,
    has_unsent: bool,
    has_unread: bool,
    has_requested: bool,
    /// The last interval received from each node.
    received: HashMap<String, u64>,
}

impl Reports {
    pub fn new(broker: Arc<dyn Engine>) -> Self {
        Self {
            events: broker.events(),
            broker,
            name: format!("{TRAFFIC}{:016x}", rand::random::<u64>()),
            version: ABSENT,
            recent: Vec::new(),
            has_unsent: false,
            has_unread: true,
            has_requested: false,
            received: HashMap::new(),
        }
    }

    /// Writes this node's counts, unless it is idle.
    pub async fn send(&mut self, batch: &Batch) -> Result<(), EngineError> {
        self.recent.retain(|earlier| earlier.last + REPEATED_INTERVALS > batch.last);
        if !batch.counts.is_empty() {
            self.recent.push(batch.clone());
            self.has_unsent = true;
        }
        if !self.has_unsent {
            return Ok(());
        }
        let body = Bytes::from(postcard::to_stdvec(&self.recent).map_err(|error| EngineError::Corrupt(error.to_string()))?);
        self.version = match records::write(self.broker.as_ref(), &self.name, self.version, body.clone()).await {
            // The record expired, or the response to the previous write was lost.
            Err(EngineError::Conflict(current)) => records::write(self.broker.as_ref(), &self.name, current, body).await?,
            written => written?,
        };
        self.has_unsent = false;
        Ok(())
    }

    /// Returns each batch of the other nodes once. Fails if the broker is unreachable, even while they are idle.
    pub async fn receive(&mut self) -> Result<Vec<Batch>, EngineError> {
        for event in pending_events(&mut self.events) {
            match event {
                Event::RecordChanged { name, .. } => self.has_unread |= name.starts_with(TRAFFIC) && name != self.name,
                Event::Reset => (self.has_unread, self.has_requested) = (true, false),
                Event::DeadLetters(_) => {}
            }
        }
        if !self.has_requested {
            let written = records::write(self.broker.as_ref(), TRAFFIC_REQUEST, ABSENT, Bytes::from_static(b"1")).await;
            self.has_requested = matches!(written, Ok(_) | Err(EngineError::Conflict(_)));
        }
        if !self.has_unread {
            // A node that is cut off from the broker hears of no reports either, and must not take its backlogs for unchanged.
            self.broker.get(Kind::System, TRAFFIC_REQUEST).await?;
            return Ok(Vec::new());
        }
        let mut others = records::list(self.broker.as_ref(), TRAFFIC).await?;
        others.retain(|record| record.name != self.name);
        self.has_unread = false;
        let (before, mut new) = (std::mem::take(&mut self.received), Vec::new());
        for record in others {
            let batches: Vec<Batch> = postcard::from_bytes(&record.body).unwrap_or_default();
            let latest = batches.last().map_or(0, |batch| batch.last);
            if (self.broker.now_ms() / INTERVAL_MS).saturating_sub(latest) > EXPIRY_INTERVALS {
                records::delete(self.broker.as_ref(), &record.name, record.version).await;
                continue;
            }
            let seen = before.get(&record.name).copied().unwrap_or_default();
            new.extend(batches.into_iter().filter(|batch| batch.last > seen && batch.first <= batch.last));
            self.received.insert(record.name, latest.max(seen));
        }
        Ok(new)
    }
}
