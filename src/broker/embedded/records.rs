//! Changes of resource records.

use std::sync::{Arc, atomic::Ordering};

use super::{
    Shared,
    log::{AppendKind, LogError},
    op::{Op, Rescheduling},
};
use crate::broker::{Change, Effect, EngineError, Event, Expect, Kind, queue::Effects};

impl Shared {
    /// Returns once every change that can be read is durable.
    pub(super) async fn confirm_records(&self) -> Result<(), EngineError> {
        Ok(self.log.durable(self.last_change.load(Ordering::Acquire)).await?)
    }

    pub(super) async fn change(&self, change: Change) -> Result<u64, EngineError> {
        let changed = self.try_change(change).await;
        if let Err(EngineError::Conflict(_) | EngineError::Gone) = changed {
            self.confirm_records().await?;
        }
        changed
    }

    async fn try_change(&self, change: Change) -> Result<u64, EngineError> {
        self.open()?;
        let (version, position) = {
            let mut state = self.state.lock();
            match self.log.admit(AppendKind::Control) {
                // A deletion frees space, so it may use the very last bytes. Its record is appended before the state changes.
                Err(LogError::Full(_)) if change.body.is_none() => {}
                admitted => admitted?,
            }
            let version = state.check(&change)?;
            if change.expect == Expect::Absent && change.kind != Kind::System {
                state.limits.admit_resource()?;
            }
            let now_ms = self.tick(&mut state);
            state.prepare_change(&change.effect)?;
            // Waking comes first, because it does no harm if the change is then lost.
            if change.wakes_deferred
                && let Effect::OpenQueue(config) = &change.effect
            {
                let queue = config.queue.incarnation;
                self.record(&Op::Reschedule { now_ms, queue, change: Rescheduling::Wake }, false)?;

                let mut fx = Effects::default();
                state.apply_rescheduling(queue, &Rescheduling::Wake, &mut fx);
                self.finish(&mut state, &config.queue, fx);
            }
            let body: Option<Arc<[u8]>> = change.body.as_deref().map(Arc::from);
            let (kind, name, effect) = (change.kind, change.name.clone(), change.effect.clone());
            let op = Op::Change { now_ms, kind, name, version, body: body.clone(), effect };
            let position = self.record(&op, true)?;
            self.last_change.store(position, Ordering::Release);
            let mut fx = Effects::default();
            state.change(change.kind, &change.name, version, body, &change.effect, &mut fx);
            match &change.effect {
                Effect::OpenQueue(config) => self.finish(&mut state, &config.queue, fx),
                Effect::DetachQueue(queue) | Effect::CloseQueue(queue) | Effect::TakeSnapshot { queue, .. } => {
                    self.finish(&mut state, queue, fx);
                }
                _ => {}
            }
            (version, position)
        };
        self.log.durable(position).await?;
        let _ = self.events.send(Event::RecordChanged { kind: change.kind, name: change.name });
        Ok(version)
    }
}
