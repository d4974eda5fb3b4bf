//! Acknowledge and ModifyAckDeadline, by unary calls and on streams.

pub(crate) mod lane;
mod outstanding;
pub(crate) mod urgency;

use std::sync::Arc;

use super::{
    Delivery,
    ack_id::{AckId, AckIdError, is_of_later_version},
    subscription_state::SubscriptionState,
    traces::end_settling,
};
use crate::{
    broker::{AckOrder, DeadlineChange, EngineError, LeaseToken, Outcome},
    connector::{AckFailure, ConnectorError, Scope, SubscriptionEntry},
    model::{SubscriptionName, meter::add, text::clipped},
    rules::lease,
    telemetry::Operation,
};

impl Delivery {
    /// Acknowledges deliveries.
    pub async fn acknowledge(&self, name: &SubscriptionName, ack_ids: &[String]) -> Result<(), ConnectorError> {
        if ack_ids.is_empty() {
            return Err(ConnectorError::NoAckIds);
        }
        let entry = self.resources.subscription(name).await?;
        let state = self.state(&entry.queue);
        state.usage.record(self.node.broker.now_ms());

        let outcomes = self.acknowledge_on(&entry, &state, ack_ids).await?;
        self.verdict(entry, ack_ids, &outcomes).await
    }

    /// Moves the deadlines of deliveries to `seconds` from now; 0 gives the messages back as failed deliveries.
    pub async fn modify_ack_deadline(
        &self,
        name: &SubscriptionName,
        ack_ids: &[String],
        seconds: i32,
    ) -> Result<(), ConnectorError> {
        if ack_ids.is_empty() {
            return Err(ConnectorError::NoAckIds);
        }
        let deadline_ms = self.extension_ms(seconds)?;
        let entry = self.resources.subscription(name).await?;
        let state = self.state(&entry.queue);
        state.usage.record(self.node.broker.now_ms());

        let outcomes = self.modify_on(&entry, &state, ack_ids, |_| deadline_ms).await?;
        self.verdict(entry, ack_ids, &outcomes).await
    }

    /// Checks one deadline of a ModifyAckDeadline; answers milliseconds.
    pub(in crate::connector) fn extension_ms(&self, seconds: i32) -> Result<u64, ConnectorError> {
        lease::extension_ms(seconds, self.node.options.min_ack_extension_seconds).map_err(|error| match error.low {
            0 => error.into(),
            low => ConnectorError::ShortExtension { passed: error.passed, low },
        })
    }

    /// One outcome an id. On a subscription without exactly-once delivery, an id that was never one is an error and nothing
    /// is done; with it, the id is invalid and the others go ahead.
    pub(in crate::connector) async fn acknowledge_on(
        &self,
        entry: &SubscriptionEntry,
        state: &SubscriptionState,
        ack_ids: &[String],
    ) -> Result<Vec<Outcome>, ConnectorError> {
        let settling = self.trace_settling(entry, ack_ids, |_| Operation::ACK);
        let outcomes = self.acknowledge_counted(entry, state, ack_ids).await;
        end_settling(settling, &outcomes);
        outcomes
    }

    async fn acknowledge_counted(
        &self,
        entry: &SubscriptionEntry,
        state: &SubscriptionState,
        ack_ids: &[String],
    ) -> Result<Vec<Outcome>, ConnectorError> {
        let read = self.read(entry, state, ack_ids)?;
        if entry.subscription.enable_message_ordering
            && let Some(lease) = read.tokens.iter().map(|token| token.lease).min()
        {
            state.activity.acked_lease(lease, self.node.broker.now_ms());
        }

        let lane = if self.ack_order(entry) == AckOrder::ByKey { &state.acks_by_key } else { &state.acks };
        let outcomes = lane.run(read.tokens).await;
        let outcomes = merge(self.known(entry, outcomes)?, &read.invalid, ack_ids);
        state.count_acks(&outcomes);
        Ok(outcomes)
    }

    /// Acknowledges the valid IDs of a stream's request that is about to be rejected. A failure only causes a redelivery.
    pub(in crate::connector) async fn acknowledge_valid(&self, name: &SubscriptionName, mut ack_ids: Vec<String>) {
        if ack_ids.is_empty() {
            return;
        }
        let Ok(entry) = self.resources.subscription(name).await else { return };
        let state = self.state(&entry.queue);

        ack_ids.retain(|id| state.signer.read(id).is_ok());
        if let Err(error) = self.acknowledge_on(&entry, &state, &ack_ids).await {
            tracing::debug!(%error, "cannot apply the acks of a rejected request");
        }
    }

    /// Like [`acknowledge_on`](Self::acknowledge_on), for deadlines: `deadline_ms` of the id at an index.
    pub(in crate::connector) async fn modify_on(
        &self,
        entry: &SubscriptionEntry,
        state: &SubscriptionState,
        ack_ids: &[String],
        deadline_ms: impl Fn(usize) -> u64,
    ) -> Result<Vec<Outcome>, ConnectorError> {
        let operation = |index| if deadline_ms(index) == 0 { Operation::NACK } else { Operation::MODACK };
        let settling = self.trace_settling(entry, ack_ids, operation);
        let outcomes = self.modify_counted(entry, state, ack_ids, &deadline_ms).await;
        end_settling(settling, &outcomes);
        outcomes
    }

    async fn modify_counted(
        &self,
        entry: &SubscriptionEntry,
        state: &SubscriptionState,
        ack_ids: &[String],
        deadline_ms: impl Fn(usize) -> u64,
    ) -> Result<Vec<Outcome>, ConnectorError> {
        let read = self.read(entry, state, ack_ids)?;
        let mut invalid = read.invalid.iter().peekable();
        let valid = (0..ack_ids.len()).filter(|index| invalid.next_if(|next| *next == index).is_none());
        let change = |(token, index)| DeadlineChange {
            token,
            deadline_ms: deadline_ms(index),
            backoff: self.node.options.nack_backoff(),
            max_life_ms: self.max_lease_life_ms(),
            order: self.ack_order(entry),
        };
        let changes: Vec<_> = read.tokens.into_iter().zip(valid).map(change).collect();
        let nacks: Vec<bool> = changes.iter().map(|change| change.deadline_ms == 0).collect();
        let outcomes = self.known(entry, state.changes.run(changes).await)?;
        let (mut nacked, mut extended) = (Vec::new(), Vec::new());
        for (outcome, nack) in outcomes.iter().zip(nacks) {
            if nack { nacked.push(*outcome) } else { extended.push(*outcome) }
        }
        if !nacked.is_empty() {
            state.activity.nacked(nacked.len(), self.node.broker.now_ms());
        }
        state.meter.settled(&state.meter.nacked, &nacked);
        state.meter.settled(&state.meter.extended, &extended);
        add(&state.meter.refused, read.invalid.len() as u64);
        Ok(merge(outcomes, &read.invalid, ack_ids))
    }

    /// The order that the acks and nacks of a subscription's clients keep.
    pub(super) fn ack_order(&self, entry: &SubscriptionEntry) -> AckOrder {
        let subscription = &entry.subscription;
        let repeats_acked = self.node.options.redeliver_acked_successors && !subscription.enable_exactly_once_delivery;
        if repeats_acked && subscription.enable_message_ordering { AckOrder::ByKey } else { AckOrder::Any }
    }

    /// The longest life of one lease, milliseconds; 0 is without bound.
    pub(in crate::connector) fn max_lease_life_ms(&self) -> u64 {
        u64::from(self.node.options.max_ack_extension_seconds) * 1000
    }

    fn read(&self, entry: &SubscriptionEntry, state: &SubscriptionState, ack_ids: &[String]) -> Result<Read, ConnectorError> {
        let exactly_once = entry.subscription.enable_exactly_once_delivery;
        let own_only = exactly_once && self.node.options.exactly_once_scope == Scope::Node;
        let mut read = Read { tokens: Vec::with_capacity(ack_ids.len()), invalid: Vec::new() };
        for (index, ack_id) in ack_ids.iter().enumerate() {
            match state.signer.read(ack_id) {
                Ok(AckId { own_node: false, .. }) if own_only => read.invalid.push(index),
                Ok(AckId { token, .. }) => read.tokens.push(token),
                Err(_) if exactly_once || is_of_later_version(ack_id) => read.invalid.push(index),
                // As late as any id of a lease that is over: it has nothing to settle, and keeps nothing from being settled.
                Err(AckIdError::Former) => read.invalid.push(index),
                Err(AckIdError::Malformed) => return Err(ConnectorError::AckId(clipped(ack_id).into_owned())),
                Err(AckIdError::Foreign) => return Err(ConnectorError::ForeignAckId(clipped(ack_id).into_owned())),
            }
        }
        Ok(read)
    }

    /// What a unary call answers.
    async fn verdict(
        &self,
        entry: Arc<SubscriptionEntry>,
        ack_ids: &[String],
        outcomes: &[Outcome],
    ) -> Result<(), ConnectorError> {
        if outcomes.iter().all(|outcome| *outcome == Outcome::Done) {
            return Ok(());
        }
        // The broker's part in it is that of the settings now.
        if self.resources.current(entry).await?.subscription.enable_exactly_once_delivery {
            let failed =
                ack_ids.iter().zip(outcomes).filter_map(|(id, outcome)| Some((clipped(id).into_owned(), failure(*outcome)?)));
            return Err(ConnectorError::AckIds(failed.collect()));
        }
        if outcomes.contains(&Outcome::Retry) {
            return Err(undecided());
        }
        Ok(())
    }

    /// The broker's answer; a queue that is gone means a subscription that was deleted.
    fn known(
        &self,
        entry: &SubscriptionEntry,
        answer: Result<Vec<Outcome>, EngineError>,
    ) -> Result<Vec<Outcome>, ConnectorError> {
        match answer {
            Err(EngineError::Gone) => {
                let name = &entry.subscription.name;
                self.resources.catalog.forget_subscription(name.as_str());
                Err(ConnectorError::not_found(name))
            }
            answer => Ok(answer?),
        }
    }
}

impl From<lease::DeadlineError> for ConnectorError {
    fn from(error: lease::DeadlineError) -> Self {
        Self::AckDeadline { passed: error.passed, low: error.low }
    }
}

/// The ids of one request.
struct Read {
    tokens: Vec<LeaseToken>,
    /// Indexes of the ids that can't be valid, ascending.
    invalid: Vec<usize>,
}

/// Puts the invalid ids' outcomes back in their places.
fn merge(outcomes: Vec<Outcome>, invalid: &[usize], ack_ids: &[String]) -> Vec<Outcome> {
    if invalid.is_empty() {
        return outcomes;
    }
    let (mut outcomes, mut invalid) = (outcomes.into_iter(), invalid.iter().peekable());
    let mut merged = Vec::new();
    loop {
        if invalid.next_if(|index| **index == merged.len()).is_some() {
            let later = ack_ids.get(merged.len()).is_some_and(|id| is_of_later_version(id));
            merged.push(if later { Outcome::Retry } else { Outcome::Invalid });
        } else if let Some(outcome) = outcomes.next() {
            merged.push(outcome);
        } else {
            return merged;
        }
    }
}

fn failure(outcome: Outcome) -> Option<AckFailure> {
    match outcome {
        Outcome::Done => None,
        Outcome::Invalid => Some(AckFailure::Permanent),
        Outcome::Retry => Some(AckFailure::Transient),
    }
}

/// The broker could not tell what became of some ids.
pub(in crate::connector) fn undecided() -> ConnectorError {
    ConnectorError::Unavailable("the broker could not determine the outcome of some ack IDs".into())
}

#[cfg(test)]
mod tests;
