//! The unacknowledged messages of some subscriptions. Each subscription's order is the same in every pass.

use std::{
    collections::{BTreeMap, VecDeque},
    io::Read,
};

use bytes::Bytes;

use super::{
    Totals,
    protocol::{BATCH_BYTES, BATCH_MESSAGES},
};
use crate::{
    broker::engine::bulk::{Batch, Holder},
    connector::{SubscriptionEntry, record},
    model::{SubscriptionName, TopicName, recipients::RECIPIENT_BYTES},
    recovery::{Error, Summary, archive::Reader, restore::Source},
};

/// A stored message lists its recipients, and each delivery carries that list. Further subscriptions get another copy.
pub(crate) const MAX_RECIPIENTS: usize = 256;

/// The subscriptions by their names in the archive, each with the number of its first messages to leave out.
pub(crate) type Wanted = BTreeMap<SubscriptionName, u64>;

/// Some messages of one topic. The names are those of the archive.
pub(crate) struct SharedMessages {
    pub topic: TopicName,
    pub messages: Vec<Bytes>,
    /// The indexes of the messages that each subscription receives.
    pub recipients: BTreeMap<SubscriptionName, Vec<u32>>,
}

pub(crate) struct Batches {
    source: Source,
    wanted: Wanted,
    /// The wanted subscriptions of the current topic.
    subscriptions: Vec<SubscriptionEntry>,
    batch: Batch,
    /// How many of the subscriptions have had their turn with `batch`.
    served: usize,
    /// The remaining messages of the last turn, each with the positions of its recipients in `subscriptions`.
    pending: VecDeque<(Bytes, Vec<usize>)>,
}

impl Batches {
    /// Reads an archive again.
    pub async fn open(archive: Reader<impl Read + Send + 'static>, wanted: Wanted) -> Result<Self, Error> {
        let mut source = Source::open(archive, 0, false).await?;
        while source.record().await?.is_some() {}

        Ok(Self::new(source, wanted))
    }

    /// `source` must be past its records.
    pub(super) fn new(source: Source, wanted: Wanted) -> Self {
        Self { source, wanted, subscriptions: Vec::new(), batch: Batch::default(), served: 0, pending: VecDeque::new() }
    }

    pub async fn next(&mut self) -> Result<Option<SharedMessages>, Error> {
        while self.pending.is_empty() {
            if !self.advance().await? {
                return Ok(None);
            }
        }

        let mut messages = Vec::new();
        let mut indexes = BTreeMap::<usize, Vec<u32>>::new();
        let mut bytes = 0;
        while messages.len() < BATCH_MESSAGES
            && bytes < BATCH_BYTES
            && let Some((message, recipients)) = self.pending.pop_front()
        {
            bytes += message.len() + RECIPIENT_BYTES * recipients.len();
            recipients.into_iter().for_each(|recipient| indexes.entry(recipient).or_default().push(messages.len() as u32));
            messages.push(message);
        }

        let recipients = indexes.into_iter().map(|(at, indexes)| (self.subscriptions[at].subscription.name.clone(), indexes));
        let topic = self.subscriptions[0].subscription.topic.clone();
        Ok(Some(SharedMessages { topic, messages, recipients: recipients.collect() }))
    }

    /// Moves to the next subscriptions, batch or topic. Returns false at the end.
    async fn advance(&mut self) -> Result<bool, Error> {
        if self.served < self.subscriptions.len() {
            self.take_turn();
            return Ok(true);
        }

        if let Some(batch) = self.source.batch().await? {
            self.batch = batch;
            self.served = 0;
            return Ok(true);
        }

        let Some(group) = self.source.topic().await? else { return Ok(false) };
        let wanted = group.subscriptions.iter().filter(|(subscription, _)| self.wanted.contains_key(&subscription.name));
        self.subscriptions =
            wanted.map(|(_, stored)| SubscriptionEntry::new(record::decode(stored)?, 0)).collect::<Result<_, _>>()?;
        self.served = self.subscriptions.len();
        Ok(true)
    }

    fn take_turn(&mut self) {
        let mut recipients = vec![Vec::new(); self.batch.messages.len()];
        for (at, entry) in self.subscriptions.iter().enumerate().skip(self.served).take(MAX_RECIPIENTS) {
            let Some(to_skip) = self.wanted.get_mut(&entry.subscription.name) else { continue };
            let held = self.batch.held_by(Holder::Unacked(entry.subscription.incarnation));

            // A seek can add messages to a backlog that the subscription would not deliver.
            for index in held.iter().filter(|index| entry.accepts(&self.batch.messages[*index], self.batch.published_ms[*index]))
            {
                if *to_skip > 0 {
                    *to_skip -= 1;
                } else {
                    recipients[index].push(at);
                }
            }
        }

        let messages = self.batch.messages.iter().zip(recipients).filter(|(_, recipients)| !recipients.is_empty());
        self.pending = messages.map(|(message, recipients)| (message.wire().clone(), recipients)).collect();
        self.served += MAX_RECIPIENTS;
    }

    /// Reads to the end of the archive.
    pub async fn measure(mut self) -> Result<(Totals, Summary), Error> {
        let mut totals = Totals::default();
        while let Some(SharedMessages { topic, messages, recipients }) = self.next().await? {
            messages.iter().for_each(|message| totals.keys.add_message(message));
            totals.add(topic, messages.iter().map(|message| message.len() as u64).collect(), recipients);
        }
        Ok((totals, self.source.end().await?.summary))
    }
}
