//! Reads the bodies of selected messages, from the cache or the database.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use crate::broker::{
    EngineError,
    engine::room::Room,
    postgres::{
        database::Purpose,
        log::{Address, Selection, cache::fetch},
        node::Node,
    },
};

impl Node {
    /// The same as [`Self::read`] for messages that were just leased, which should all be stored.
    pub async fn read_leased<T: Copy + Sync>(
        &self,
        selection: &Selection<T>,
        room: &mut Room,
    ) -> Result<Vec<(T, Bytes)>, EngineError> {
        let found = self.read(selection, room).await?;
        let missing = (selection.messages.len() - found.len()) as u64;
        if missing > 0 {
            // A lost message is leased again and again, so this is logged each time the count doubles.
            let before = self.counters.missing_messages.fetch_add(missing, Relaxed);
            if before.checked_ilog2() != (before + missing).checked_ilog2() {
                tracing::warn!(missing, topic = selection.topic, "leased messages are not in PostgreSQL and were not delivered");
            }
        }
        Ok(found)
    }

    /// Reads the selected messages, in order. Any that were acknowledged and trimmed meanwhile are left out.
    pub async fn read<T: Copy + Sync>(&self, selection: &Selection<T>, room: &mut Room) -> Result<Vec<(T, Bytes)>, EngineError> {
        let Selection { topic, messages, bytes } = selection;
        if !room.admit(messages.len(), *bytes).await {
            return Ok(messages.iter().map(|(_, detail)| (*detail, Bytes::new())).collect());
        }
        let mut sorted: Vec<(Address, usize)> = messages.iter().map(|(address, _)| *address).zip(0..).collect();
        sorted.sort_unstable_by_key(|(address, _)| address.position);
        let (mut bodies, mut missing, mut wanted) = (vec![None; sorted.len()], Vec::new(), sorted.as_slice());
        while let [first, rest @ ..] = wanted {
            wanted = match self.cache.get(*topic, first.0) {
                Some(chunk) => chunk.seal(wanted, &mut bodies),
                None => {
                    missing.push(*first);
                    rest
                }
            };
        }
        let mut wanted = missing.as_slice();
        while !wanted.is_empty() {
            let positions = wanted.iter().map(|(address, _)| address.position.cast_signed()).collect();
            let chunks = fetch(&*self.database.get_for(Purpose::Delivery).await?, topic.cast_signed(), positions).await?;
            if chunks.is_empty() {
                break;
            }
            for chunk in chunks {
                wanted = chunk.seal(wanted, &mut bodies);
                self.cache.insert(*topic, chunk);
            }
        }
        Ok(messages.iter().zip(bodies).filter_map(|((_, detail), body)| Some((*detail, body?))).collect())
    }
}
