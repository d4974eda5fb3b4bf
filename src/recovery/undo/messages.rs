//! Reads the kept messages of a plan's subscriptions, and restores each once for all that had it.
//!
//! The subscriptions of a plan had one topic, so one export reads all their snapshots. Each has its own checkpoint, because the next
//! undo after an interruption can have other steps.

use std::collections::BTreeMap;

use super::Step;
use crate::{
    broker::engine::bulk::{BATCH_BYTES, Batch, Export, Holder, Scope},
    budget::Tier,
    connector::{
        Connector, ConnectorError, Stored, SubscriptionEntry,
        publish::Recipient,
        resources::{
            archived::Archived,
            checkpoints::{Claim, Progress},
            undo::{RecordedChange, UndoRecord},
        },
    },
    model::{EncodedMessage, SubscriptionName, limits::MAX_PUBLISH_MESSAGES, recipients::RECIPIENT_BYTES},
    recovery::partial::{MAX_RECIPIENTS, Totals, node},
};

/// A batch is in memory as it was read, with its recipients, and as the broker writes it. The next one is read meanwhile.
const COPIES: usize = 4;

/// How the filter of a step's target divides the messages that the change has removed.
#[derive(Clone, Copy, Default)]
pub(crate) struct Count {
    pub accepted: u64,
    pub rejected: u64,
}

/// Whether a change of a subscription has a snapshot, and the broker has not lost it.
pub(super) async fn are_kept(connector: &Connector, change: &RecordedChange) -> Result<bool, ConnectorError> {
    let Some(messages) = change.messages() else { return Ok(false) };
    Ok(messages == 0 || connector.engine().bulk().has_snapshot(&change.topic(), change.id()).await?)
}

/// Selects the messages of one step. Its snapshot has more than the change removed: later messages, and some that the subscription
/// would not have delivered.
struct Selector<'a> {
    /// The step's position in the plan.
    at: usize,
    record: &'a UndoRecord,
    name: &'a SubscriptionName,
    /// The subscription as it was, and then with the filters of earlier undos and of this one.
    source: SubscriptionEntry,
    earlier_targets: Vec<SubscriptionEntry>,
    target: SubscriptionEntry,
    /// How many of the accepted messages an interrupted undo has restored.
    to_skip: u64,
    count: Count,
}

impl<'a> Selector<'a> {
    /// Has one for each step with a snapshot.
    fn for_steps(steps: &'a [Step]) -> Result<Vec<Self>, ConnectorError> {
        let mut selectors = Vec::new();
        for (at, step) in steps.iter().enumerate().filter(|(_, step)| step.record.change.backlog.is_some()) {
            let record = &step.record;
            let (Archived::Subscription(source), Some(target)) = (&record.resource, step.subscription()) else { continue };
            let with_filter = |filter: &String| {
                let mut stored = Stored::clone(source);
                stored.subscription.filter.clone_from(filter);
                SubscriptionEntry::new(stored, 0)
            };

            selectors.push(Self {
                at,
                record,
                name: &target.name,
                source: with_filter(&source.subscription.filter)?,
                earlier_targets: record.change.restored_filters().iter().map(with_filter).collect::<Result<_, _>>()?,
                target: with_filter(&target.filter)?,
                to_skip: step.restored_earlier,
                count: Count::default(),
            });
        }
        Ok(selectors)
    }

    /// Whether the target is to receive this message of a batch.
    fn selects(&mut self, batch: &Batch, index: usize) -> bool {
        let id = self.record.change.id();
        let message = &batch.messages[index];
        let published_ms = batch.published_ms[index];
        let is_left =
            [Holder::Snapshot(id), Holder::SnapshotTail(id)].iter().any(|holder| batch.held_by(*holder).contains(index))
                && self.record.has_removed(batch.ids[index], published_ms)
                && self.source.accepts(message, published_ms)
                && !self.earlier_targets.iter().any(|earlier| earlier.accepts(message, published_ms));
        if !is_left {
            return false;
        }

        if !self.target.accepts(message, published_ms) {
            self.count.rejected += 1;
            return false;
        }
        self.count.accepted += 1;
        self.count.accepted > self.to_skip
    }
}

/// Some messages, and the indexes of those that each selector has selected.
struct Selection {
    messages: Vec<EncodedMessage>,
    indexes: Vec<Vec<u32>>,
}

fn select(selectors: &mut [Selector<'_>], batch: &Batch) -> Result<Selection, ConnectorError> {
    if batch.corrupt > 0 {
        return Err(ConnectorError::Text(format!(
            "{} of the kept messages are corrupt. Repair the broker, and repeat the undo.",
            batch.corrupt
        )));
    }

    let mut selection = Selection { messages: Vec::new(), indexes: vec![Vec::new(); selectors.len()] };
    for (index, message) in batch.messages.iter().enumerate() {
        let mut is_selected = false;
        for (selector, indexes) in selectors.iter_mut().zip(&mut selection.indexes) {
            if selector.selects(batch, index) {
                indexes.push(selection.messages.len() as u32);
                is_selected = true;
            }
        }

        if is_selected {
            // This removes an earlier recipient.
            selection.messages.push(EncodedMessage::scan_system(message.wire().clone())?);
        }
    }
    Ok(selection)
}

async fn export(connector: &Connector, group: &[Selector<'_>]) -> Result<Box<dyn Export>, ConnectorError> {
    let bulk = connector.engine().bulk();
    let snapshots = group.iter().map(|selector| selector.record.change.id()).collect();
    Ok(bulk.export(Scope { topic: group[0].record.change.topic(), queues: Vec::new(), snapshots, includes_log: false }).await?)
}

/// Waits for the memory for one batch, and holds it until the result is dropped.
async fn reserve_memory(connector: &Connector, group: &[Selector<'_>]) -> impl Send + use<> {
    let kept_bytes: u64 = group.iter().map(|selector| selector.record.change.bytes()).sum();
    let address_bytes = MAX_PUBLISH_MESSAGES * RECIPIENT_BYTES * (group.len() - 1);

    let account = connector.pools().requests.account(group[0].record.change.resource_name.as_str());
    account.in_tier(Tier::Long).acquire(COPIES * BATCH_BYTES.min(kept_bytes as usize) + address_bytes).await
}

/// Changes nothing. Returns what is left to restore, and the counts by the position of the step.
pub(super) async fn count(connector: &Connector, steps: &[Step]) -> Result<(Totals, Vec<(usize, Count)>), ConnectorError> {
    let mut totals = Totals::default();
    let mut selectors = Selector::for_steps(steps)?;

    for group in selectors.chunks_mut(MAX_RECIPIENTS) {
        let mut export = export(connector, group).await?;
        loop {
            let _permit = reserve_memory(connector, group).await;
            let Some(batch) = export.next().await? else { break };
            let Selection { messages, indexes } = select(group, &batch)?;

            let sizes = messages.iter().map(|message| message.wire().len() as u64).collect();
            let names = group.iter().map(|selector| selector.name.clone());
            let recipients: BTreeMap<_, _> = names.zip(indexes).filter(|(_, indexes)| !indexes.is_empty()).collect();
            totals.add(group[0].record.change.snapshot.topic.clone(), sizes, recipients);
        }
    }
    Ok((totals, selectors.iter().map(|selector| (selector.at, selector.count)).collect()))
}

/// Publishes the kept messages to the targets alone, behind those that an earlier run has restored. `incarnations` are those of the
/// targets. Returns the count and the last claim by the position of the step.
pub(super) async fn restore(
    connector: &Connector,
    steps: &[Step],
    incarnations: &[u64],
) -> Result<BTreeMap<usize, (Count, Claim)>, ConnectorError> {
    let mut restored = BTreeMap::new();
    for group in Selector::for_steps(steps)?.chunks_mut(MAX_RECIPIENTS) {
        let claims = restore_group(connector, group, incarnations).await?;
        restored.extend(group.iter().zip(claims).map(|(selector, claim)| (selector.at, (selector.count, claim))));
    }
    Ok(restored)
}

async fn restore_group(
    connector: &Connector,
    group: &mut [Selector<'_>],
    incarnations: &[u64],
) -> Result<Vec<Claim>, ConnectorError> {
    let mut claims = Vec::new();
    for selector in group.iter_mut() {
        let incarnation = incarnations[selector.at];
        let planned = Progress { restored: [(incarnation, 0)].into(), ..Progress::default() };

        let claim = connector.resources.checkpoints.claim(selector.record.change.id(), 0, planned).await?;
        selector.to_skip = claim.checkpoint.progress.restored[&incarnation];
        claims.push(claim);
    }

    let mut export = export(connector, group).await?;
    let mut next = Some(Batch::default());
    while let Some(batch) = next {
        let _permit = reserve_memory(connector, group).await;
        let Selection { messages, indexes } = select(group, &batch)?;
        drop(batch);

        let recipient = |(selector, indexes): (&Selector<'_>, _)| {
            (Recipient { name: selector.name.clone(), indexes }, incarnations[selector.at])
        };
        let recipients: Vec<_> = group.iter().zip(indexes).map(recipient).collect();
        let claimed = claims.into_iter().zip(recipients.chunks(1)).collect();

        let (stored, read) = tokio::join!(node::store(connector, claimed, &messages), export.next());
        claims = stored?;
        next = read?;
    }
    Ok(claims)
}
