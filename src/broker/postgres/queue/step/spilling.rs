//! Deciding which messages leave a crowded window, and which return to it.

use std::collections::{BTreeMap, BTreeSet};

use super::{MAX_DEMAND, MAX_RELOADS, Step};
use crate::broker::{
    AckOrder, EngineError, LeaseToken,
    postgres::{
        log::{Address, END, Header, Member, Tally},
        queue::{
            journal::{Op, SpillOp},
            spill::Resume,
            window::fingerprint,
        },
    },
    queue::SeqSet,
};

/// After some have expired, the bytes of more spilled messages than this are estimated.
const MAX_COUNTED: u64 = 10_000;

impl Step<'_> {
    pub(super) fn should_unload(&self) -> bool {
        self.replica.is_crowded(self.limits)
    }

    pub(super) fn unload(&mut self) {
        if self.should_unload() {
            let unload = self.replica.window.plan_unload(self.limits);
            if !unload.sequences.is_empty() {
                self.apply(Op::Spill(SpillOp::Unload(unload)));
            }
            self.replica.unspillable = u64::MAX;
        }
        self.replica.unspillable = self.replica.unspillable.min(self.replica.window.crowding());
    }

    pub(super) async fn reload(&mut self) -> Result<(), EngineError> {
        while self.reloads < MAX_RELOADS && self.replica.can_reload(self.limits) {
            self.reloads += 1;
            self.reload_retries().await?;
            self.reload_keys().await?;
        }
        Ok(())
    }

    async fn reload_retries(&mut self) -> Result<(), EngineError> {
        let mut due = SeqSet::default();
        self.replica.due_retries(self.limits).for_each(|position| due.insert(position));
        self.reload_at(&due, |_| true).await.map(drop)
    }

    /// Brings back the spilled messages that late acks are about to remove.
    pub(super) async fn recall(&mut self, tokens: &[LeaseToken], order: AckOrder) -> Result<(), EngineError> {
        if self.replica.state.backlog.spill.is_empty() || self.replica.state.config.exactly_once {
            return Ok(());
        }
        let former = |token: &LeaseToken| Some((self.replica.window.former_position(*token)?, token.transaction));
        let removing = tokens.iter().filter(|token| self.replica.window.removes_spilled(**token, order));
        let acked: BTreeSet<(u64, u64)> = removing.filter_map(former).collect();
        for _ in 0..2 {
            let (backlog, mut spilled) = (&self.replica.state.backlog, SeqSet::default());
            acked.iter().filter(|(at, _)| backlog.next_spilled(*at) == Some(*at)).for_each(|(at, _)| spilled.insert(*at));
            if self.reload_at(&spilled, |address| acked.contains(&(address.position, fingerprint(address)))).await? {
                return Ok(());
            }
        }
        Err(EngineError::Stale)
    }

    /// Reloads the messages at some spilled positions that `wanted` accepts. If any have expired, drops those instead and returns
    /// false.
    async fn reload_at(&mut self, positions: &SeqSet, wanted: impl Fn(Address) -> bool) -> Result<bool, EngineError> {
        let Some(first) = positions.next(0) else { return Ok(true) };
        let found = self.log.chunks_at(positions.iter_from(0).collect()).await?;
        let headers: Vec<Header> = found.into_iter().map(|(header, _)| header).collect();
        if !self.begins_live_at(&headers, first) {
            return self.expire().await.map(|()| false);
        }
        let state = &self.replica.state;
        let select = |header: &Header| {
            state.backlog.select(header, state.config.ordered, |&Member { position, .. }| {
                positions.contains(position) && wanted(Address { position, published_ms: header.published_ms })
            })
        };
        let chunks = headers.iter().filter_map(select).collect();
        self.apply(Op::Spill(SpillOp::Reload { chunks, keys: Vec::new() }));
        Ok(true)
    }

    /// Scans the log once for all hungry keys, from where the earliest of them continues.
    async fn reload_keys(&mut self) -> Result<(), EngineError> {
        // With the sequences that each key's messages get.
        let mut hungry: BTreeMap<u64, (Resume, Vec<u64>)> =
            self.replica.hungry_keys().map(|(key, resume)| (key, (resume, Vec::new()))).collect();
        let Some(earliest) = hungry.values().map(|(resume, _)| resume.position).min() else { return Ok(()) };
        let mut headers = Vec::new();
        if let Some(from) = self.replica.state.backlog.next_spilled(earliest) {
            headers = self.log.scan(from, MAX_DEMAND).await?;
            if !self.begins_live_at(&headers, from) {
                return self.expire().await;
            }
        }
        let (backlog, mut sequences) = (&self.replica.state.backlog, self.replica.window.next_sequence()..);
        let quota = self.limits.per_key(backlog.spill.keys.len());
        let mut wanted = |member: &Member| match hungry.get_mut(&member.key) {
            Some((resume, loaded)) if loaded.len() < quota && member.position < backlog.spill.end => {
                resume.position = member.position + 1;
                loaded.extend(sequences.next());
                true
            }
            _ => false,
        };
        let chunks = headers.iter().filter_map(|header| backlog.select(header, true, &mut wanted)).collect();
        // Loading has not looked beyond the spilled messages.
        let end = headers.last().map_or(END, |last| last.positions.end).min(backlog.spill.end);
        let continued = |(key, (mut resume, loaded)): (u64, (Resume, Vec<u64>))| {
            if loaded.len() < quota {
                resume.position = resume.position.max(end);
            }
            resume.low_water = loaded.get(loaded.len() / 2).copied().unwrap_or(resume.low_water);
            let resume = backlog.next_spilled(resume.position).map(|_| resume);
            (resume.as_ref() != backlog.spill.keys.get(&key)).then_some((key, resume))
        };
        let keys = hungry.into_iter().filter_map(continued).collect();
        self.apply(Op::Spill(SpillOp::Reload { chunks, keys }));
        Ok(())
    }

    /// The spilled messages from a stored position on; `None` if nothing is spilled.
    pub(super) async fn spilled_from(&self, position: u64) -> Result<Option<Tally>, EngineError> {
        let backlog = &self.replica.state.backlog;
        if backlog.spill.is_empty() {
            return Ok(None);
        }
        let (mut kept, all) = (backlog.pending.clone(), backlog.spill.tally);
        kept.remove_range(0..position);
        kept.remove_range(backlog.spill.end..END);
        if kept.len() <= MAX_COUNTED {
            return self.log.count(&kept).await.map(Some);
        }
        // The expired messages may have been trimmed, and counting the others would read all their chunks.
        let (messages, share) = (kept.len().cast_signed(), kept.len() as f64 / all.messages as f64);
        Ok(Some(Tally { messages, bytes: (all.bytes as f64 * share) as i64 }))
    }

    /// The publish time of the oldest spilled message, after any that have expired are dropped.
    pub(super) async fn oldest_spilled_ms(&mut self) -> Result<Option<u64>, EngineError> {
        for _ in 0..2 {
            let Some(first) = self.replica.state.backlog.next_spilled(0) else { return Ok(None) };
            let headers = self.log.scan(first, 1).await?;
            if self.begins_live_at(&headers, first) {
                return Ok(headers.first().map(|header| header.published_ms));
            }
            self.expire().await?;
        }
        Err(EngineError::Stale)
    }
}
