//! Carries out a plan. After a failure, a new plan for the same request continues it.

use std::sync::Arc;

use super::{Plan, Step, messages};
use crate::{
    connector::{
        Connector, ConnectorError,
        resources::{archived::Archived, undo::Restored},
    },
    model::incomplete::BY_UNDO,
    recovery::partial::protocol::Found,
};

fn interfered() -> ConnectorError {
    ConnectorError::Text(
        "What was kept has been discarded, or another undo has taken over. Some messages may have been restored.".into(),
    )
}

impl Plan {
    /// Returns the result of each step, and their sum.
    pub async fn execute(mut self, connector: Arc<Connector>) -> Result<(Vec<Restored>, Restored), ConnectorError> {
        let resources = &connector.resources;

        let mut incarnations = Vec::new();
        for step in &mut self.steps {
            step.record = resources.undo.begin_undo(step.record.clone(), step.target.name()).await?.ok_or_else(interfered)?;
            incarnations.push(create(&connector, step).await?);
        }

        // Publishers wait only for ordered backlogs.
        if !self.steps.iter().any(|step| self.fills_first(step)) {
            self.complete_topic(&connector).await?;
        }
        let mut counts = messages::restore(&connector, &self.steps, &incarnations).await?;
        self.complete_topic(&connector).await?;

        // A topic is last, so that its record can continue the undo of its subscriptions. It reports their sum.
        let mut results = vec![Restored::default(); self.steps.len()];
        let mut sum = Restored::default();
        for (at, step) in self.steps.iter().enumerate().rev() {
            let (count, claim) = counts.remove(&at).unzip();
            let count = count.unwrap_or_default();

            if step.subscription().is_some() {
                let lacks_messages = !messages::are_kept(&connector, &step.record.change).await?;
                results[at] = Restored { messages: count.accepted, rejected: count.rejected, lacks_messages };
                sum.messages += count.accepted;
                sum.rejected += count.rejected;
                sum.lacks_messages |= lacks_messages;
                self.finish(&connector, step, results[at]).await?;
            } else {
                self.finish(&connector, step, Restored { rejected: 0, ..sum }).await?;
            }

            if let Some(claim) = claim
                && let Err(error) = resources.checkpoints.finish(claim).await
            {
                tracing::debug!(%error, "the checkpoint of an undo remains until it expires");
            }
        }
        Ok((results, sum))
    }

    /// An export of a snapshot that is dropped meanwhile just ends, so only this write shows that it was complete.
    async fn finish(&self, connector: &Connector, step: &Step, restored: Restored) -> Result<(), ConnectorError> {
        let filter = step.subscription().map_or("", |subscription| &subscription.filter);
        let problems = if step.record.change.id() == self.chosen_id { self.problems() } else { step.describe_problems() };

        let finished = connector.resources.undo.finish_undo(step.record.clone(), step.target.name(), filter, restored, problems);
        if finished.await? { Ok(()) } else { Err(interfered()) }
    }

    /// Lets a restored topic accept messages.
    async fn complete_topic(&self, connector: &Connector) -> Result<(), ConnectorError> {
        let Archived::Topic(stored) = &self.steps[0].target else { return Ok(()) };
        connector.resources.topics.complete(&stored.topic.name, BY_UNDO).await
    }
}

/// Creates the target if it is missing. Returns its incarnation, or 0 for a topic that exists.
async fn create(connector: &Connector, step: &Step) -> Result<u64, ConnectorError> {
    let resources = &connector.resources;
    match (&step.found, &step.target) {
        (Found::Subscription(existing), _) => return Ok(existing.incarnation),
        (Found::SchemaOrTopic, _) => return Ok(0),
        (Found::Nothing, Archived::Subscription(stored)) if step.replaces => {
            resources.subscriptions.delete_detached(&stored.subscription.name).await?;
        }
        (Found::Nothing, _) => {}
    }

    if let Some(schema) = step.schema.clone() {
        resources.restorer.recreate(Archived::Schema(schema.definition), schema.policy, None).await?;
    }

    let former = (!step.survivors.is_empty()).then_some(step.record.change.resource_incarnation);
    resources.restorer.recreate(step.target.clone(), step.policy.clone(), former).await
}
