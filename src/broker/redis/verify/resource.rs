//! Checks and repairs one queue or topic.

use std::collections::HashSet;

use super::{
    inventory::KeySet,
    owners::{Operations, Owners},
};
use crate::broker::{
    EngineError,
    engine::verification::{Mode, Problem, Verification},
    redis::{
        calls::{self, Holdings},
        keys,
        node::Node,
        queues::cleanups::{Action, Cleanup},
    },
};

const KEYS_PER_CALL: usize = 500;

/// Its methods fail with [`EngineError::Stale`] if an operation in progress leaves the result in doubt.
#[derive(Clone, Copy)]
pub struct Check<'a> {
    pub node: &'a Node,
    /// As read after the resource's keys were found.
    pub owners: &'a Owners,
    pub key: &'a str,
    pub mode: Mode,
}

impl Check<'_> {
    /// Takes the shared payloads that the resource refers to out of `unreferenced`.
    pub async fn run(
        &self,
        mut found: KeySet,
        unreferenced: &mut HashSet<u64>,
        report: &mut Verification,
    ) -> Result<(), EngineError> {
        let holdings = self.holdings().await?;
        if holdings.is_open && !self.owners.own(self.key) {
            report.problems.push((self.key.to_owned(), Problem::Unlisted));
            return Ok(());
        }

        self.exclude_owned(&holdings, &mut found, unreferenced, report).await?;
        let has_unneeded = matches!(report.problems.last(), Some((key, Problem::LeakedMessages { .. })) if key == self.key);
        if has_unneeded && self.mode != Mode::Verify {
            self.trim().await?;
        }

        self.check_keys(found, report).await?;
        self.check_snapshots(&holdings, report).await
    }

    pub async fn holdings(&self) -> Result<Holdings, EngineError> {
        self.node.executor.run(self.key, calls::ReadHoldings {}).await
    }

    /// Takes the keys that have an owner out of a set, and reports the index entries without a payload.
    pub async fn exclude_owned(
        &self,
        holdings: &Holdings,
        found: &mut KeySet,
        shared: &mut HashSet<u64>,
        report: &mut Verification,
    ) -> Result<(), EngineError> {
        if !holdings.is_open && holdings.snapshots.is_empty() && !self.owners.own(self.key) {
            return Ok(());
        }

        // The resource itself owns everything but payloads, snapshots and the plans of seeks.
        found.others.retain(|suffix| suffix.starts_with(":sn:") || suffix.starts_with(":sg:"));

        self.check_index(None, found, shared, report).await?;
        for (name, _) in &holdings.snapshots {
            found.others.remove(&keys::snapshot("", name));
            self.check_index(Some(name), found, shared, report).await?;
        }
        Ok(())
    }

    async fn check_index(
        &self,
        snapshot: Option<&str>,
        found: &mut KeySet,
        shared: &mut HashSet<u64>,
        report: &mut Verification,
    ) -> Result<(), EngineError> {
        let mut lost = 0;
        let mut unneeded_bytes = 0;
        let check = self.node.queues.check_index(self.key, snapshot, usize::MAX, |page| {
            for id in page.private.as_chunks().0 {
                found.payloads.remove(&u64::from_be_bytes(*id));
            }
            for id in page.shared.as_chunks().0 {
                shared.remove(&u64::from_be_bytes(*id));
            }
            report.messages += page.messages;
            lost += page.lost_messages;
            unneeded_bytes += page.unneeded_bytes;
        });
        check.await?;

        if lost > 0 {
            let index = snapshot.map_or_else(|| keys::index(self.key), |name| keys::snapshot(self.key, name));
            report.problems.push((index, Problem::Lost { messages: lost }));
        }
        if unneeded_bytes > 0 {
            report.problems.push((self.key.to_owned(), Problem::LeakedMessages { bytes: unneeded_bytes }));
        }
        Ok(())
    }

    /// Makes a queue search its whole index for the messages that it has stopped retaining.
    async fn trim(&self) -> Result<(), EngineError> {
        self.node.executor.essential_write("HDEL", self.key, &["xt"]).await?;
        let cleanup = Cleanup { action: Action::Tidy, id: format!("{:016x}", rand::random::<u64>()), key: self.key.to_owned() };
        self.node.queues.record_cleanup(cleanup).await?.run().await
    }

    /// Most `suspects` have merely been removed since they were found.
    async fn check_keys(&self, suspects: KeySet, report: &mut Verification) -> Result<(), EngineError> {
        let (mut suspects, _) = self.keep_persistent(suspects).await?;
        if suspects.count() == 0 {
            return Ok(());
        }

        let holdings = self.holdings().await?;
        if self.mode != Mode::Verify {
            self.require_idle(&holdings).await?;
            self.mark(&suspects).await?;
        }

        // A staged payload or a seek's copy can have been indexed since the first search.
        self.exclude_owned(&holdings, &mut suspects, &mut HashSet::new(), &mut Verification::default()).await?;
        self.require_idle(&holdings).await?;

        self.report_leaks(suspects, &holdings, report).await
    }

    pub async fn mark(&self, suspects: &KeySet) -> Result<(), EngineError> {
        for suffixes in suspects.suffixes().chunks(KEYS_PER_CALL) {
            self.node.executor.run(self.key, calls::MarkPayloads { suffixes }).await?;
        }
        Ok(())
    }

    /// Reports the keys that still exist. A repair also removes them.
    pub async fn report_leaks(
        &self,
        suspects: KeySet,
        holdings: &Holdings,
        report: &mut Verification,
    ) -> Result<(), EngineError> {
        let (leaked, bytes) = self.keep_persistent(suspects).await?;
        let keys = leaked.count();
        if keys == 0 {
            return Ok(());
        }

        if self.mode != Mode::Verify {
            for suffixes in leaked.suffixes().chunks(KEYS_PER_CALL) {
                self.node.executor.write(self.key, calls::RemoveKeys { fingerprint: &holdings.fingerprint, suffixes }).await?;
            }
        }
        report.problems.push((self.key.to_owned(), Problem::LeakedKeys { keys, bytes }));
        Ok(())
    }

    /// Returns the keys that exist without an expiry, and the size of their payloads.
    pub async fn keep_persistent(&self, keys: KeySet) -> Result<(KeySet, u64), EngineError> {
        let mut persistent = KeySet::default();
        let mut total_bytes = 0;
        for suffixes in keys.suffixes().chunks(KEYS_PER_CALL) {
            for (suffix, bytes) in self.node.executor.run(self.key, calls::MeasureKeys { suffixes }).await? {
                persistent.insert(&suffix);
                total_bytes += bytes;
            }
        }
        Ok((persistent, total_bytes))
    }

    /// Fails if an operation on the resource is in progress, or has changed its holdings since they were read.
    pub async fn require_idle(&self, holdings: &Holdings) -> Result<(), EngineError> {
        let is_busy = holdings.is_seeking
            || Operations::read(&self.node.executor).await?.concern(self.key)
            || self.holdings().await?.fingerprint != holdings.fingerprint;
        if is_busy { Err(EngineError::Stale) } else { Ok(()) }
    }

    async fn check_snapshots(&self, holdings: &Holdings, report: &mut Verification) -> Result<(), EngineError> {
        if holdings.snapshots.iter().all(|(name, _)| self.owners.own_snapshot(name)) {
            return Ok(());
        }

        // A snapshot can be newer than the first read of the catalog.
        let owners = Owners::read(self.node).await?;
        self.require_idle(holdings).await?;

        // A catalog that knows nothing of a topic with a complete snapshot may have lost it.
        let is_known = owners.own(self.key) || holdings.snapshots.iter().any(|(name, _)| owners.own_snapshot(name));
        if !is_known && holdings.snapshots.iter().any(|(_, is_sealed)| *is_sealed) {
            report.problems.push((self.key.to_owned(), Problem::Unlisted));
            return Ok(());
        }

        for (name, is_sealed) in holdings.snapshots.iter().filter(|(name, _)| !owners.own_snapshot(name)) {
            let problem = if *is_sealed { Problem::UnlistedSnapshot } else { Problem::LeakedSnapshot };
            if self.mode.removes(&problem) {
                let cleanup = Cleanup { action: Action::DropSnapshot, id: name.clone(), key: self.key.to_owned() };
                self.node.queues.record_cleanup(cleanup).await?.run().await?;
            }
            report.problems.push((keys::snapshot(self.key, name), problem));
        }
        Ok(())
    }
}
