//! How much a restore or an undo adds to the broker and to the quotas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    broker::engine::bulk::Load,
    model::{SubscriptionName, TopicName, recipients::RECIPIENT_BYTES},
    recovery::NeededKeys,
};

/// What some messages add to the byte quotas of one project.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct AddedBytes {
    /// A message counts once.
    pub stored: u64,
    /// A message counts for each of its recipients.
    pub backlog: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Totals {
    pub messages: BTreeMap<SubscriptionName, u64>,
    pub loads: BTreeMap<TopicName, Load>,
    /// By the project of the subscriptions.
    pub bytes: BTreeMap<String, AddedBytes>,
    /// Only a restore collects them.
    pub keys: NeededKeys,
}

impl Totals {
    /// Adds messages of these sizes. `recipients` has the indexes of those that each subscription receives.
    pub fn add(&mut self, topic: TopicName, mut sizes: Vec<u64>, recipients: BTreeMap<SubscriptionName, Vec<u32>>) {
        for (name, indexes) in &recipients {
            let address_bytes = if recipients.len() == 1 { name.as_str().len() } else { RECIPIENT_BYTES };
            indexes.iter().for_each(|index| sizes[*index as usize] += address_bytes as u64);
        }

        let load = self.loads.entry(topic).or_default();
        load.messages += sizes.len() as u64;
        load.bytes += sizes.iter().sum::<u64>();

        let mut uncounted = BTreeMap::new();
        for (name, indexes) in recipients {
            let bytes: u64 = indexes.iter().map(|index| sizes[*index as usize]).sum();
            load.delivered_bytes += bytes;
            load.partial_bytes += if indexes.len() < sizes.len() { bytes } else { 0 };

            let uncounted = uncounted.entry(name.project().to_owned()).or_insert_with(|| sizes.clone());
            let added = self.bytes.entry(name.project().to_owned()).or_default();
            added.stored += indexes.iter().map(|index| std::mem::take(&mut uncounted[*index as usize])).sum::<u64>();
            added.backlog += bytes;

            *self.messages.entry(name).or_default() += indexes.len() as u64;
        }
    }
}
