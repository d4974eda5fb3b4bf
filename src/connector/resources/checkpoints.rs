//! How far each unfinished partial restore has come. The version of its record is a fencing token.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    broker::{Engine, Kind},
    connector::{
        ConnectorError,
        cluster::records::{self, RESTORES},
        record,
        retry_budget::{unless_conflict, update_record},
    },
};

/// A restore that has not continued for this long was abandoned.
const LIFETIME_MS: u64 = 7 * 86_400_000;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// Release 0.10.0 requires these two: a hash of the subscriptions that receive messages, and how many those have received.
    #[serde(default)]
    targets: u64,
    #[serde(default)]
    messages: u64,
    updated_ms: u64,
    #[serde(default)]
    pub progress: Progress,
}

/// Subscriptions are identified by their incarnations.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// How many of its messages each subscription has received, in the order of the archive.
    pub restored: BTreeMap<u64, u64>,
    /// The subscriptions that survived their topic, and need no messages.
    pub kept: BTreeSet<u64>,
    /// `restored` may lack subscriptions that the restore has created.
    pub is_creating: bool,
}

/// The right to continue a restore, until a later run claims it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub run: u64,
    version: u64,
    pub checkpoint: Checkpoint,
}

fn record_name(run: u64) -> String {
    format!("{RESTORES}{run:016x}")
}

fn superseded() -> ConnectorError {
    ConnectorError::Text(
        "A seek or purge has changed a backlog, another run of this restore has taken over, or the broker has lost data.".into(),
    )
}

/// The checkpoints of all restores.
pub(crate) struct Checkpoints {
    broker: Arc<dyn Engine>,
}

impl Checkpoints {
    pub(super) fn new(broker: Arc<dyn Engine>) -> Self {
        Self { broker }
    }

    /// Returns a checkpoint and its version.
    pub(crate) async fn read(&self, run: u64) -> Result<Option<(Checkpoint, u64)>, ConnectorError> {
        let found = self.broker.get(Kind::System, &record_name(run)).await?;
        found.map(|found| Ok((record::decode(&found)?, found.version))).transpose()
    }

    /// Takes over a restore. Each subscription of `planned` continues where an earlier run has stopped.
    pub(crate) async fn claim(&self, run: u64, targets: u64, planned: Progress) -> Result<Claim, ConnectorError> {
        update_record(|| async {
            let (found, version) = self.read(run).await?.unwrap_or((Checkpoint::default(), records::ABSENT));
            let messages = if found.targets == targets { found.messages } else { 0 };
            let mut progress = planned.clone();
            for (incarnation, count) in &mut progress.restored {
                *count = found.progress.restored.get(incarnation).copied().unwrap_or(0);
            }

            let checkpoint = Checkpoint { targets, messages, updated_ms: 0, progress };
            self.save(Claim { run, version, checkpoint }).await
        })
        .await
    }

    pub(crate) async fn check(&self, claim: &Claim) -> Result<(), ConnectorError> {
        self.read(claim.run).await?.filter(|(_, version)| *version == claim.version).map(drop).ok_or_else(superseded)
    }

    /// `added` has the number of new messages by subscription.
    pub(crate) async fn advance(&self, mut claim: Claim, added: Vec<(u64, u64)>) -> Result<Claim, ConnectorError> {
        for (incarnation, messages) in added {
            let restored = claim.checkpoint.progress.restored.entry(incarnation).or_default();
            *restored = restored.saturating_add(messages);
            claim.checkpoint.messages = claim.checkpoint.messages.saturating_add(messages);
        }
        self.save(claim).await?.ok_or_else(superseded)
    }

    /// Call before a seek, which can remove restored messages. A restore that is running fails, and its next run gives the
    /// subscription all its messages again.
    pub(in crate::connector) async fn restart_for(&self, subscription: u64) -> Result<(), ConnectorError> {
        for found in records::list(self.broker.as_ref(), RESTORES).await? {
            let Ok(run) = u64::from_str_radix(&found.name[RESTORES.len()..], 16) else { continue };

            update_record(|| async {
                let Some((mut checkpoint, version)) = self.read(run).await? else { return Ok(Some(())) };
                let Some(restored) = checkpoint.progress.restored.get_mut(&subscription) else { return Ok(Some(())) };
                *restored = 0;
                checkpoint.messages = 0;
                Ok(self.save(Claim { run, version, checkpoint }).await?.map(drop))
            })
            .await?;
        }
        Ok(())
    }

    /// `None` if another change came first.
    async fn save(&self, mut claim: Claim) -> Result<Option<Claim>, ConnectorError> {
        claim.checkpoint.updated_ms = self.broker.now_ms();
        let body = record::encode(&claim.checkpoint)?;

        let written = records::write(self.broker.as_ref(), &record_name(claim.run), claim.version, body).await;
        Ok(unless_conflict(written)?.map(|version| Claim { version, ..claim }))
    }

    pub(crate) async fn finish(&self, claim: Claim) -> Result<(), ConnectorError> {
        unless_conflict(self.broker.change(records::change(&record_name(claim.run), claim.version, None)).await).map(drop)
    }

    pub(in crate::connector) async fn remove_abandoned(&self) -> Result<(), ConnectorError> {
        for found in records::list(self.broker.as_ref(), RESTORES).await? {
            if record::decode::<Checkpoint>(&found)?.updated_ms + LIFETIME_MS < self.broker.cleanup_ms().await? {
                records::delete(self.broker.as_ref(), &found.name, found.version).await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Record;

    fn read(body: &str) -> Checkpoint {
        record::decode(&Record { name: record_name(1), version: 1, body: body.to_owned().into() }).unwrap()
    }

    #[test]
    fn a_checkpoint_matches_its_fixture() {
        let stored = std::fs::read_to_string("tests/formats/restore-progress.json").unwrap();
        assert_eq!(record::encode(&read(&stored)).unwrap(), stored.trim_end());
    }

    #[test]
    fn a_checkpoint_needs_no_totals() {
        assert_eq!(read(r#"{"format":1,"resource":{"updated_ms":1}}"#).updated_ms, 1);
    }

    #[test]
    fn a_checkpoint_of_release_0_6_has_no_progress() {
        let checkpoint = read(r#"{"format":1,"resource":{"targets":77,"messages":1500,"updated_ms":1}}"#);
        assert_eq!(checkpoint.messages, 1500);
        assert!(checkpoint.progress.restored.is_empty());
    }
}
