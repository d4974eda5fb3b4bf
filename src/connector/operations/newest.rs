//! Searches a backlog from its newest message. Engines read only forwards, so this reads windows of positions, the last one first.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{Operations, peek::MAX_FOUND};
use crate::{
    connector::{ConnectorError, encryption::key_of, selector::Selector},
    model::SubscriptionName,
};

const WINDOW: u64 = MAX_FOUND as u64;
/// After this long, a search returns what it has found and where to continue.
const SEARCH_TIME: Duration = Duration::from_secs(2);

impl Operations {
    /// Returns what `select` makes of the data of up to `limit` messages before a position, newest first, and where to continue.
    /// A message whose key is missing could be a match, so the search ends before it, and fails when it is continued.
    pub(crate) async fn search_newest<T>(
        &self,
        name: &SubscriptionName,
        before: Option<u64>,
        limit: usize,
        select: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<(Vec<T>, Option<u64>), ConnectorError> {
        let mut results = Vec::new();
        let Some(first) = self.next_position(name, 0).await? else { return Ok((results, None)) };
        let mut end = self.end_position(name, first).await?.min(before.unwrap_or(u64::MAX));
        let mut width = WINDOW;
        let began = Instant::now();

        while end > first && results.len() < limit && began.elapsed() < SEARCH_TIME {
            let start = end.saturating_sub(width).max(first);
            let wanted = limit - results.len();
            let mut newest = VecDeque::new();
            let mut scanned = 0;

            let mut next = Some(start);
            while let Some(from) = next.filter(|from| *from < end) {
                let found = self.search(name, &Selector::default(), from, MAX_FOUND).await?;
                for peeked in found.messages.iter().filter(|peeked| peeked.place < end) {
                    let result = match key_of(peeked.message.wire()) {
                        None => select(peeked.message.data()).map(Ok),
                        Some(key) if self.encryption.is_erased(key.id) => None,
                        Some(key) => Some(Err(key)),
                    };
                    newest.extend(result.map(|result| (peeked.place, result)));
                    scanned += 1;
                }
                newest.drain(..newest.len().saturating_sub(wanted));
                next = found.next;
            }

            end = if newest.len() == wanted { newest[0].0 } else { start };
            for (place, result) in newest.into_iter().rev() {
                match result {
                    Ok(result) => results.push(result),
                    Err(_) if !results.is_empty() => return Ok((results, Some(place + 1))),
                    Err(key) => {
                        return Err(ConnectorError::Key(format!(
                            "The next record in {name} cannot be decrypted without {key}. Add it to ENCRYPTION_KEYS_FILE."
                        )));
                    }
                }
            }
            // Positions can be sparse.
            width = if scanned < WINDOW / 2 { width.saturating_mul(2) } else { width };
        }
        Ok((results, (end > first).then_some(end)))
    }

    async fn next_position(&self, name: &SubscriptionName, from: u64) -> Result<Option<u64>, ConnectorError> {
        Ok(self.search(name, &Selector::default(), from, 1).await?.messages.first().map(|peeked| peeked.place))
    }

    /// A position that is at most one window after the newest message.
    async fn end_position(&self, name: &SubscriptionName, mut known: u64) -> Result<u64, ConnectorError> {
        let mut step = WINDOW;
        while let Some(position) = self.next_position(name, known + step).await? {
            known = position;
            step *= 2;
        }

        while step > WINDOW {
            step /= 2;
            known = self.next_position(name, known + step).await?.unwrap_or(known);
        }
        Ok(known + step)
    }
}
