//! Statistics, peeking and what compaction must keep, over the window and the backlog together.

use super::{MAX_SCANS, Step};
use crate::broker::{
    DeliveryState, EngineError, PeekRequest, QueueStats,
    postgres::{
        log::{Address, Selection},
        queue::calls::Page,
    },
    queue::SeqSet,
};

impl Step<'_> {
    /// Returns the publish time of the oldest message, which it loads if necessary. Nothing in the backlog has expired then.
    async fn load_oldest(&mut self) -> Result<Option<u64>, EngineError> {
        let spilled_ms = self.oldest_spilled_ms().await?;
        if spilled_ms.is_none() && self.replica.window.stats().undelivered_messages == 0 {
            self.fill(1).await?;
        }
        Ok(self.replica.window.oldest().map(|oldest| oldest.published_ms).into_iter().chain(spilled_ms).min())
    }

    pub(super) async fn stats(&mut self, active_ms: u64, expired_before: u64) -> Result<QueueStats, EngineError> {
        let oldest_unacked_ms = self.load_oldest().await?;
        let (window, state) = (&self.replica.window, &self.replica.state);
        let mut stats = QueueStats {
            oldest_unacked_ms,
            expired_leases: Some(expired_before + self.expired_leases),
            last_active_ms: state.active_ms.max(active_ms),
            ..window.stats()
        };
        stats.delayed_messages += state.backlog.spill.retries.after(self.now_ms()).map(|(_, count)| count).sum::<u64>();
        if state.backlog.first() < self.log.head {
            let pending = self.log.total().await? - state.backlog.passed;
            stats.undelivered_messages = stats.undelivered_messages.saturating_add_signed(pending.messages);
            stats.backlog_bytes = stats.backlog_bytes.saturating_add_signed(pending.bytes);
        }
        if state.config.retain_acked {
            let mut acked = state.backlog.retained.clone();
            acked.remove_all(&state.backlog.pending);
            let loaded = window.stats().undelivered_messages;
            acked.remove_range(0..self.log.locate(self.live_since_ms()).await?);
            stats.retained_acked_messages = self.log.count(&acked).await?.messages.cast_unsigned().saturating_sub(loaded);
        }
        Ok(stats)
    }

    /// The positions that the queue may still deliver. Expiry is journaled first, so that no count relies on any others.
    pub(super) async fn needed(&mut self) -> Result<SeqSet, EngineError> {
        let backlog = &self.replica.state.backlog;
        let first = backlog.pending.next(0).into_iter().chain(backlog.retained.next(0)).min();
        if let Some(first) = first.filter(|first| *first < self.log.head)
            && first < self.log.locate(self.live_since_ms()).await?
        {
            self.expire().await?;
        }
        let mut needed = self.replica.unacked();
        needed.insert_all(&self.replica.state.backlog.retained);
        Ok(needed)
    }

    pub(super) async fn peek(&mut self, request: &PeekRequest) -> Result<Page, EngineError> {
        self.load_oldest().await?;
        // One more than requested shows where the next page begins.
        let count = request.max_messages.saturating_add(1);
        let mut found = self.replica.window.peek(request.from, count);
        let backlog = &self.replica.state.backlog;
        let mut next = backlog.pending.next(request.from.min(self.log.head));
        // Spilled messages lie between those of the window.
        let (last, mut wanted) = (found.get(count - 1).map_or(self.log.head, |(address, ..)| address.position), count);
        for _ in 0..MAX_SCANS {
            let Some(from) = next.filter(|from| *from < last && wanted > 0) else { break };
            for header in self.log.scan(from, wanted as u64).await? {
                for member in backlog.members(&header).filter(|member| member.position >= from) {
                    let spilled = backlog.spill.redelivery(member.position).unwrap_or_default();
                    let standing = match spilled.due_ms {
                        until_ms if until_ms > self.replica.window.now_ms => DeliveryState::Delayed { until_ms },
                        _ => self.replica.window.standing_of_next(member.key),
                    };
                    let address = Address { position: member.position, published_ms: header.published_ms };
                    found.push((address, member.length, standing, spilled.failures));
                    wanted = wanted.saturating_sub(1);
                }
                next = backlog.pending.next(header.positions.end);
            }
        }
        found.retain(|(address, ..)| next.is_none_or(|next| address.position < next));
        found.sort_by_key(|(address, ..)| address.position);
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (address, length, standing, failures) in found {
            if messages.len() >= request.max_messages || (!messages.is_empty() && bytes >= request.max_bytes) {
                next = Some(address.position);
                break;
            }
            bytes += u64::from(length);
            messages.push((address, (address.position, standing, failures)));
        }
        Ok((Selection { topic: self.log.topic.cast_unsigned(), messages, bytes }, next.filter(|next| *next < self.log.head)))
    }
}
