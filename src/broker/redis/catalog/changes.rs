//! A change writes to the hash slots of the catalog, the queue and the topic.
//!
//! It first stores an intent in the catalog, then carries out its effect, and then writes the record and removes the intent.
//! Whoever finds the intent of a failed node completes it, so an effect can run several times at once.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::{
    Catalog, code,
    effects::Completion,
    kind_of,
    notes::{Note, read_pending},
};
use crate::broker::{
    Change, Effect, EngineError, Expect, Kind, Placement, QueueConfig, QueueRef, TopicConfig,
    redis::{
        calls,
        calls::{ChangeStart, Registration},
        executor::Writer,
        keys,
        keys::{CATALOG, topic_key},
        permits::Intent,
        queues::{
            cleanups::{Action, Cleanup, CleanupGuard},
            view::QueueView,
        },
    },
};

/// How many other changes of its record a change completes before it gives up.
const MAX_PREDECESSORS: usize = 20;
/// An intent of this age, or a cleanup record that was last renewed this long ago, is regarded as interrupted.
pub const STALE_INTENT_SECONDS: u64 = 10;

impl Catalog {
    /// Returns once the change is durable, or the state that ruled it out is: a retry conflicts with its own first attempt, which
    /// the replicas may lack.
    pub async fn change(&self, change: Change) -> Result<u64, EngineError> {
        let colocates = change.placement == Placement::Colocated && self.executor.shards.is_cluster();
        let queue = match (&change.effect, change.expect) {
            (Effect::OpenQueue(config), Expect::Absent) if colocates => Some(keys::colocated_key(config)),
            (Effect::OpenQueue(config), Expect::Absent) => Some(keys::queue_key(&config.queue)),
            (effect, _) => self.queue_key_in(effect).await?,
        };

        // The slots to cover and the way to complete the change must follow from the same observation.
        let lost = self.lost_queue_in(&change.effect).await;

        let run = self.executor.durably(async |writer| {
            match &lost {
                Some(lost) => cover(writer, None, self.registered_topic(&lost.key).await?.as_deref()).await?,
                None => cover(writer, queue.as_deref(), topic_key_in(&change.effect).as_deref()).await?,
            }
            match self.begin_and_complete(writer, &change, queue.as_deref(), lost.as_deref()).await {
                result @ (Ok(_) | Err(EngineError::Conflict(_) | EngineError::Gone)) => Ok(result),
                Err(error) => Err(error),
            }
        });
        run.await?
    }

    async fn begin_and_complete(
        &self,
        writer: &Writer<'_>,
        change: &Change,
        queue: Option<&str>,
        lost: Option<&QueueView>,
    ) -> Result<u64, EngineError> {
        let topic = match change.placement {
            Placement::Former => topic_key_in(&change.effect),
            Placement::Colocated | Placement::Spread => self.snapshot_topic(&change.effect).await?,
        };
        let note = Note { effect: change.effect.clone(), creates: change.expect == Expect::Absent, topic };
        let intent = |version| Intent { kind: code(change.kind), name: &change.name, version };

        for _ in 0..MAX_PREDECESSORS {
            match self.begin(writer, change, &note, queue).await? {
                ChangeStart::Begun(version) if matches!(note.effect, Effect::None) => return Ok(version),
                ChangeStart::Begun(version) => {
                    // Spares the lookup of a new queue.
                    if let Some(key) = queue {
                        self.queues.view_at(key);
                    }
                    Completion { catalog: self, writer, intent: intent(version), note: &note }.run(lost).await?;
                    return Ok(version);
                }
                ChangeStart::Pending(pending) => {
                    let (version, _, earlier) = read_pending(&change.name, &pending)?;
                    if matches!((&earlier.effect, lost), (Effect::OpenQueue(config), Some(lost)) if config.queue == lost.queue)
                        && !earlier.creates
                    {
                        // The update cannot be completed, and its settings are about to lose their effect.
                        Completion { catalog: self, writer, intent: intent(version), note: &earlier }.give_up(None, None).await?;
                    } else {
                        self.complete_for_other(writer, intent(version), &earlier).await?;
                    }
                }
            }
        }
        Err(EngineError::Unavailable(format!("too many changes of {} at once", change.name)))
    }

    /// Stores the intent. `queue` is the key of the queue that the change concerns.
    pub async fn begin(
        &self,
        writer: &Writer<'_>,
        change: &Change,
        note: &Note,
        queue: Option<&str>,
    ) -> Result<ChangeStart, EngineError> {
        let colocated_key = queue.filter(|key| keys::colocated_tag(key).is_some());
        let effect = if matches!(note.effect, Effect::None) { None } else { Some(note.encode(colocated_key.is_some())?) };
        let own_key = match &note.effect {
            Effect::OpenQueue(config) if note.creates && colocated_key.is_some() => Some(keys::queue_key(&config.queue)),
            _ => None,
        };

        let call = calls::BeginChange {
            kind: code(change.kind),
            name: &change.name,
            expected_version: if let Expect::Version(version) = change.expect { Some(version) } else { None },
            has_body: change.body.is_some(),
            body: change.body.as_deref().unwrap_or_default(),
            effect: effect.as_deref(),
            events_channel: &keys::events_channel(self.executor.shards.database()),
            own_key: own_key.as_deref(),
            colocated_key,
            new_format: self.initial_format().number(),
        };

        // A full Redis rejects only new resources. Anything else may be needed to free memory or to keep a node running.
        if !note.creates || matches!(change.kind, Kind::Policy | Kind::System) {
            return writer.run(CATALOG, calls::BeginEssentialChange(call)).await;
        }
        let begun = writer.run(CATALOG, call).await;

        // Many consumers create their subscription at startup, and go on if it exists.
        if let Err(EngineError::Full(_)) = begun
            && let Some(existing) = self.get(change.kind, &change.name).await?
        {
            return Err(EngineError::Conflict(existing.version));
        }
        begun
    }

    /// Completes the changes that began at least this long ago.
    pub async fn complete_interrupted(&self, min_age_seconds: u64) -> Result<(), EngineError> {
        let mut result = Ok(());
        for (field, pending) in self.executor.read_hash::<Bytes>(keys::INTENTS).await? {
            // One corrupt entry must not stop the others.
            let read = read_pending(&field, &pending).inspect_err(|error| tracing::error!(%error, "cannot complete a change"));
            let Ok((version, began_seconds, note)) = read else { continue };
            let Some((kind, name)) = field.split_at_checked(1) else { continue };
            if began_seconds + min_age_seconds > self.executor.clock.now_ms() / 1000 {
                continue;
            }

            // The periodic check comes again, so it need not keep other changes waiting behind a long copy.
            if let Effect::TakeSnapshot { snapshot, queue } = &note.effect
                && min_age_seconds > 0
                && self.seeking.is_copying_snapshot(*snapshot, queue).await == Ok(true)
            {
                continue;
            }

            tracing::info!(name, "completing an interrupted change");
            let intent = Intent { kind, name, version };
            result = result.and(self.executor.durably(async |writer| self.complete_for_other(writer, intent, &note).await).await);
        }
        result
    }

    /// It does not matter here whether the change succeeds or is given up.
    async fn complete_for_other(&self, writer: &Writer<'_>, intent: Intent<'_>, note: &Note) -> Result<(), EngineError> {
        match self.complete(writer, intent, note).await {
            Err(EngineError::Gone) => Ok(()),
            completed => completed,
        }
    }

    /// Completes a change that has begun elsewhere.
    pub async fn complete(&self, writer: &Writer<'_>, intent: Intent<'_>, note: &Note) -> Result<(), EngineError> {
        let completion = Completion { catalog: self, writer, intent, note };
        if let Effect::TakeSnapshot { queue, .. } = &note.effect
            && let Some(lost) = self.lost_queue(queue).await
        {
            return completion.give_up_snapshot(&lost.key).await;
        }

        let lost = self.lost_queue_in(&note.effect).await;
        completion.run(lost.as_deref()).await
    }

    /// The key of the topic in which the effect takes a snapshot, if it does and its queue exists.
    async fn snapshot_topic(&self, effect: &Effect) -> Result<Option<String>, EngineError> {
        let Effect::TakeSnapshot { queue, .. } = effect else { return Ok(None) };
        self.queues.topic_of(&*self.queues.view(queue).await?).await
    }

    /// The queue that the effect deletes or detaches, if it is lost.
    async fn lost_queue_in(&self, effect: &Effect) -> Option<Arc<QueueView>> {
        let (Effect::DetachQueue(queue) | Effect::CloseQueue(queue)) = effect else { return None };
        self.lost_queue(queue).await
    }

    /// The queue, if it has a slot of its own and that is unreachable.
    pub async fn lost_queue(&self, queue: &QueueRef) -> Option<Arc<QueueView>> {
        let view = self.queues.view(queue).await.ok().filter(|view| !view.is_colocated())?;
        (!self.queues.unreachable(std::slice::from_ref(queue)).await.is_empty()).then_some(view)
    }

    async fn queue_key_in(&self, effect: &Effect) -> Result<Option<String>, EngineError> {
        match effect {
            Effect::OpenQueue(QueueConfig { queue, .. })
            | Effect::DetachQueue(queue)
            | Effect::CloseQueue(queue)
            | Effect::TakeSnapshot { queue, .. } => Ok(Some(self.queues.view(queue).await?.key.to_string())),
            Effect::None | Effect::OpenTopic(_) | Effect::CloseTopic(_) | Effect::DropSnapshot { .. } => Ok(None),
        }
    }
}

fn topic_key_in(effect: &Effect) -> Option<String> {
    match effect {
        Effect::OpenTopic(TopicConfig { topic, .. })
        | Effect::OpenQueue(QueueConfig { topic, .. })
        | Effect::CloseTopic(topic)
        | Effect::DropSnapshot { topic, .. } => Some(topic_key(topic)),
        Effect::None | Effect::DetachQueue(_) | Effect::CloseQueue(_) | Effect::TakeSnapshot { .. } => None,
    }
}

/// A runner also relies on what other runners have written to the slots of its change.
async fn cover(writer: &Writer<'_>, queue: Option<&str>, topic: Option<&str>) -> Result<(), EngineError> {
    for key in Vec::from_iter([Some(CATALOG), queue, topic].into_iter().flatten()) {
        writer.cover(key).await?;
    }
    Ok(())
}

impl<'a> Completion<'a, '_> {
    /// `lost` is the change's queue if that is unreachable.
    fn run(self, lost: Option<&'a QueueView>) -> BoxFuture<'a, Result<(), EngineError>> {
        Box::pin(async move {
            match lost {
                Some(lost) => self.commit_without_queue(&lost.key).await,
                None => self.carry_out_and_end().await,
            }
        })
    }

    async fn carry_out_and_end(&self) -> Result<(), EngineError> {
        // A failover must not keep new keys and lose the intent that owns them.
        if self.note.creates {
            self.writer.cover(CATALOG).await?;
            self.writer.order_writes().await?;
        }

        let effect = &self.note.effect;
        let queue = self.catalog.queue_key_in(effect).await?;
        let topic = match self.note.topic.clone().or_else(|| topic_key_in(effect)) {
            Some(topic) => Some(topic),
            None => self.catalog.snapshot_topic(effect).await?,
        };
        cover(self.writer, queue.as_deref(), topic.as_deref()).await?;
        let resource = queue.as_deref().or(topic.as_deref());

        let reason = match (self.carry_out(topic.as_deref()).await, effect) {
            (Ok(()), _) => return self.commit(resource).await,
            (Err(reason @ EngineError::Gone), _) | (Err(reason @ EngineError::Full(_)), Effect::TakeSnapshot { .. }) => reason,
            (Err(error), _) => return Err(error),
        };

        let cleanup = self.cleanup_if_given_up(queue.as_deref(), topic.as_deref());
        if let Some(cleanup) = self.give_up(resource, cleanup).await? {
            cleanup.run().await?;
        }
        Err(reason)
    }

    async fn commit(&self, resource: Option<&str>) -> Result<(), EngineError> {
        // A record must imply its effect after any failover.
        self.writer.order_writes().await?;

        let cleanup = self.cleanup_if_committed(resource);
        if !self.end(resource, false, cleanup.as_ref()).await? {
            self.check_not_given_up().await?;
        } else if let Some(cleanup) = cleanup {
            drop(self.catalog.queues.adopt_cleanup(cleanup));
        }

        if self.note.creates { Ok(()) } else { self.renew().await }
    }

    /// Takes an unreachable queue off its route, so that its topic accepts publishes again. A cleanup does the rest later.
    async fn commit_without_queue(&self, queue: &str) -> Result<(), EngineError> {
        self.writer.cover(CATALOG).await?;
        if let Some(topic) = self.catalog.registered_topic(queue).await? {
            self.writer.run(&topic, calls::RemoveFromRoute { name: self.intent.name, queue }).await?;
        }
        self.writer.order_writes().await?;

        let action = if matches!(self.note.effect, Effect::CloseQueue(_)) { Action::Close } else { Action::Detach };
        let cleanup = self.cleanup(action, queue);
        if !self.end(Some(queue), false, Some(&cleanup)).await? {
            return self.check_not_given_up().await;
        }
        drop(self.catalog.queues.adopt_cleanup(cleanup));
        Ok(())
    }

    /// An unfinished snapshot of an unreachable queue would block its name, and make its topic keep every message.
    async fn give_up_snapshot(&self, queue: &str) -> Result<(), EngineError> {
        self.writer.cover(CATALOG).await?;
        let topic = self.catalog.registered_topic(queue).await?.or_else(|| self.note.topic.clone());

        let cleanup = self.cleanup_if_given_up(None, topic.as_deref());
        self.give_up(Some(queue), cleanup).await.map(drop)
    }

    /// Only the runner that gives the change up gets the cleanup: for any other, the change may have succeeded.
    async fn give_up(&self, resource: Option<&str>, cleanup: Option<Cleanup>) -> Result<Option<CleanupGuard>, EngineError> {
        let has_ended = self.end(resource, true, cleanup.as_ref()).await?;
        let Some(cleanup) = cleanup.filter(|_| has_ended) else { return Ok(None) };

        self.writer.order_writes().await?;
        Ok(Some(self.catalog.queues.adopt_cleanup(cleanup)))
    }

    /// Returns false if another runner has ended the change.
    async fn end(&self, resource: Option<&str>, is_given_up: bool, cleanup: Option<&Cleanup>) -> Result<bool, EngineError> {
        let registration = match self.note.effect {
            Effect::OpenQueue(_) | Effect::OpenTopic(_) => Some(Registration::Opened),
            Effect::DetachQueue(_) => Some(Registration::Detached),
            Effect::CloseQueue(_) | Effect::CloseTopic(_) => Some(Registration::Closed),
            Effect::None | Effect::TakeSnapshot { .. } | Effect::DropSnapshot { .. } => None,
        };

        let removed_queue = match &self.note.effect {
            Effect::OpenQueue(config) if self.note.creates && is_given_up => Some(&config.queue),
            Effect::CloseQueue(queue) if !is_given_up => Some(queue),
            _ => None,
        };
        let is_colocated = resource.and_then(keys::colocated_tag).is_some();
        let own_key = removed_queue.filter(|_| is_colocated).map(keys::queue_key);

        let Intent { kind, name, version } = self.intent;
        let events_channel = &keys::events_channel(self.catalog.executor.shards.database());
        let removed_placement = own_key.as_deref();
        let cleanup = cleanup.map(Cleanup::encode);
        let call = calls::EndChange {
            kind,
            name,
            version,
            is_given_up,
            events_channel,
            registration,
            resource,
            removed_placement,
            cleanup: cleanup.as_deref(),
        };
        self.writer.run(CATALOG, call).await
    }

    /// Another runner has ended the change. It gave the change up if Redis was full, or the queue or topic was removed.
    async fn check_not_given_up(&self) -> Result<(), EngineError> {
        let Some(kind) = self.intent.kind.bytes().next().and_then(kind_of) else { return Ok(()) };

        match (self.catalog.get(kind, self.intent.name).await?, &self.note.effect) {
            (Some(record), _) if record.version < self.intent.version => Err(EngineError::Gone),
            (None, Effect::OpenQueue(config)) => self.catalog.read_route(&topic_key(&config.topic), false).await.map(drop),
            (None, Effect::TakeSnapshot { .. }) => Err(EngineError::Unavailable("the snapshot was abandoned or deleted".into())),
            _ => Ok(()),
        }
    }
}
