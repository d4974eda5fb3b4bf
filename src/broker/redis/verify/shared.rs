//! Finds the shared payloads of a topic that no index refers to. They can outlive the topic, so its own keys do not decide that.

use std::collections::{BTreeSet, HashSet};

use super::{inventory::KeySet, resource::Check};
use crate::broker::{
    EngineError,
    engine::verification::{Mode, Verification},
};

impl Check<'_> {
    /// For a topic. `resources` are the keys of all queues and topics that were found together with the suspects.
    pub async fn check_shared(
        &self,
        suspects: HashSet<u64>,
        resources: &[String],
        report: &mut Verification,
    ) -> Result<(), EngineError> {
        let (mut suspects, _) = self.keep_persistent(KeySet { shared: suspects, ..KeySet::default() }).await?;
        if suspects.count() == 0 {
            return Ok(());
        }

        // Every holder from before the mark is searched, and a later one removes the mark.
        if self.mode != Mode::Verify {
            self.mark(&suspects).await?;
        }

        let mut holders = Vec::new();
        let keys = self.with_queues(resources).await?;
        for key in &keys {
            let holder = Check { key, ..*self };
            holders.push((holder, holder.holdings().await?));
        }

        for (holder, holdings) in &holders {
            holder.exclude_owned(holdings, &mut KeySet::default(), &mut suspects.shared, &mut Verification::default()).await?;
        }
        for (holder, holdings) in &holders {
            holder.require_idle(holdings).await?;
        }

        self.report_leaks(suspects, &self.holdings().await?, report).await
    }

    /// The keys of the topic and its queues. A deleted topic has no route that lists them.
    async fn with_queues(&self, resources: &[String]) -> Result<Vec<String>, EngineError> {
        let mut candidates = BTreeSet::from_iter(self.node.catalog.registered().await?);
        candidates.extend(resources.iter().cloned());

        let mut keys = vec![self.key.to_owned()];
        for key in candidates {
            if *self.node.queues.payload_keys(&key).await?.topic == *self.key && key != self.key {
                keys.push(key);
            }
        }
        Ok(keys)
    }
}
