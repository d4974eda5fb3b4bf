//! Reading messages from the log. A corrupt message is dropped and reported, so that it blocks no other message.

use bytes::Bytes;

use super::{
    Shared,
    log::Location,
    op::{Op, Ranges},
};
use crate::broker::{EngineError, QueueRef, engine::room::Room, queue::Need};

impl Shared {
    /// Pairs each item with its message. Leaves out messages that are corrupt, or were acknowledged and deleted meanwhile.
    /// `place` returns an item's sequence and location.
    pub(super) async fn read_messages<T>(
        &self,
        queue: &QueueRef,
        items: Vec<T>,
        place: fn(&T) -> (u64, Location),
        room: &mut Room,
    ) -> Result<impl Iterator<Item = (T, Bytes)> + use<T>, EngineError> {
        let locations: Vec<Location> = items.iter().map(|item| place(item).1).collect();
        let bytes = locations.iter().map(|location| u64::from(location.length)).sum();
        let mut messages = if room.admit(locations.len(), bytes).await {
            self.log.read_each(&locations).await?
        } else {
            vec![Some(Bytes::new()); locations.len()]
        };
        for (at, message) in messages.iter_mut().enumerate() {
            if message.is_none() {
                let (sequence, location) = place(&items[at]);
                *message = self.read_again(queue, sequence, location).await?;
            }
        }
        Ok(items.into_iter().zip(messages).filter_map(|(item, message)| Some((item, message?))))
    }

    /// The read ran outside the lock, so compaction may have moved the message. It is corrupt only if it has not moved.
    async fn read_again(&self, queue: &QueueRef, sequence: u64, mut failed: Location) -> Result<Option<Bytes>, EngineError> {
        while let Some(moved) = self.drop_if_at(queue, sequence, failed)? {
            if let Some(message) = self.log.read_each(&[moved]).await?.pop().flatten() {
                return Ok(Some(message));
            }
            failed = moved;
        }
        Ok(None)
    }

    /// Drops an unacknowledged message that is stored at `corrupt`. Returns its location if that is another one.
    fn drop_if_at(&self, queue: &QueueRef, sequence: u64, corrupt: Location) -> Result<Option<Location>, EngineError> {
        let (moved, _) = self.on_queue(queue, Need::Entries(&[sequence]), |q, topic, now_ms, fx| {
            let current = topic.entry(sequence).filter(|_| q.is_unacked(sequence)).map(|entry| entry.location);
            if current != Some(corrupt) {
                return (current, Vec::new());
            }
            self.log.report_lost(corrupt, &topic.channel);
            q.leave_out(topic, vec![sequence], fx);
            (None, vec![(Op::LeaveOut { now_ms, queue: queue.incarnation, sequences: Ranges::new(vec![sequence]) }, false)])
        })?;
        Ok(moved)
    }
}
