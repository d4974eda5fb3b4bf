//! The latest acks and nacks of a queue's sessions, which make some calls to Redis unnecessary.

use super::QueueView;
use crate::broker::{Demand, LeaseToken};

/// Returned messages that are remembered per session. Others are leased and released during their cooldown.
const MAX_RETURNED: usize = 2000;
/// The tokens of an ack are remembered if there are at most this many.
const MAX_ACKNOWLEDGED: usize = 16;

impl QueueView {
    pub fn note_exactly_once(&self, exactly_once: bool) {
        self.view.lock().exactly_once = exactly_once;
    }

    pub fn forget_returned(&self, session: u64) {
        self.view.lock().returned.remove(&session);
    }

    pub fn note_acknowledged(&self, tokens: &[LeaseToken]) {
        let mut view = self.view.lock();
        view.acknowledged.clear();
        if self.waking.lock().is_drained() && !view.exactly_once && tokens.len() <= MAX_ACKNOWLEDGED {
            view.acknowledged.extend_from_slice(tokens);
        }
    }

    /// Whether the latest ack has removed all of these messages, so that their deadlines no longer matter.
    pub fn has_acknowledged(&self, mut tokens: impl Iterator<Item = LeaseToken>) -> bool {
        let view = self.view.lock();
        self.waking.lock().is_drained() && !view.exactly_once && tokens.all(|token| view.acknowledged.contains(&token))
    }

    /// Notes messages that are about to be nacked, or released if `failed` is false.
    pub fn note_returned(&self, tokens: impl Iterator<Item = LeaseToken>, failed: bool) {
        let view = &mut *self.view.lock();
        let waking = self.waking.lock();
        for token in tokens {
            let session = view.held.get(&(token.transaction, token.lease)).map(|held| held.session.id);
            if let Some(session) = session.filter(|session| waking.sessions().get(*session).is_some()) {
                let returned = view.returned.entry(session).or_default();
                if returned.len() < MAX_RETURNED {
                    returned.push((token.attempt.saturating_add(u32::from(failed)), token.sequence));
                }
            }
        }
    }

    /// The attempts and sequences that are in their cooldown for this session.
    pub fn in_cooldown(&self, demand: &Demand) -> Vec<(u32, u64)> {
        let mut view = self.view.lock();
        let Some(mut returned) = view.returned.remove(&demand.session.id) else { return Vec::new() };
        returned.retain(|(attempt, sequence)| demand.cooldown.defers(*attempt, *sequence));
        if !returned.is_empty() {
            view.returned.insert(demand.session.id, returned.clone());
        }
        returned
    }
}
