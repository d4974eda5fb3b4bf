//! The time up to which release 0.4.0 or an earlier one can have written the store.
//!
//! The tokens from before that time have no publish time, so only this tells a token of a lost history from a late token. The
//! time is taken at the first recovery, and stored in a system record ahead of the next message.

use std::sync::Arc;

use super::{Shared, op::Op, state::State};
use crate::broker::{Effect, EngineError, Kind, queue::Effects};

const RECORD: &str = "upgrade-time";

impl State {
    /// Call this once, at the end of recovery.
    pub(super) fn recover_upgrade_time(&mut self) -> u64 {
        let stored = self.record(Kind::System, RECORD).and_then(|record| str::from_utf8(&record.body).ok()?.parse().ok());
        self.lacks_upgrade_time = stored.is_none() && !self.queues.is_empty();
        stored.unwrap_or(self.now_ms)
    }
}

impl Shared {
    pub(super) fn store_upgrade_time(&self, state: &mut State) -> Result<(), EngineError> {
        if !state.lacks_upgrade_time {
            return Ok(());
        }

        let kind = Kind::System;
        let body = Some(Arc::from(self.upgraded_ms.to_string().as_bytes()));
        let op =
            Op::Change { now_ms: state.now_ms, kind, name: RECORD.into(), version: 1, body: body.clone(), effect: Effect::None };
        self.record(&op, false)?;

        state.change(kind, RECORD, 1, body, &Effect::None, &mut Effects::default());
        state.lacks_upgrade_time = false;
        Ok(())
    }
}
