//! How many messages of a key may be leased after a failure. `redis/lua/ordering.lua` has the same rules.
//!
//! A failure brings back every later leased message of its key, so sending the whole backlog again would repeat it for each
//! failure. After a failure a key therefore gets one message. Whenever a whole window is acknowledged, the next is twice as large.
//! The messages that one failure repeats are then no more than those that were acknowledged since the last.
//!
//! A window only limits what is leased, and leases are recorded. So replay does not depend on it. A key may forget its window once
//! none of its messages has been delivered, which costs each message at most one repeat.

use super::{Key, Keys, Pick, Place, Queue};
use crate::broker::{KeyWindows, engine::leasing::MAX_KEY_WINDOW, queue::Lease};

/// An entry of a checkpoint's `settled` list whose lease has one of these bits is about a key. Its sequence is the key, and its time
/// is 0. The rest of the lease is the key's window, or the sequence that the key leased last.
const WINDOW: u64 = 1 << 62;
const LAST_LEASED: u64 = 1 << 61;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    size: u16,
    /// The acks until the next window, and so the most messages that may be leased.
    left: u16,
    is_after_expiry: bool,
}

impl Key {
    /// How many more messages a lease call may take.
    pub(super) fn room(&self, pick: &Pick) -> usize {
        let window = self.window.filter(|window| match pick.budget.key_windows {
            KeyWindows::Never => false,
            KeyWindows::AfterExpiry => window.is_after_expiry,
            KeyWindows::Always => true,
        });
        window.map_or(usize::MAX, |window| window.left.into()).min(pick.budget.max_per_key).saturating_sub(self.out.len())
    }
}

impl Keys {
    /// The windows as (key, lease) pairs for a checkpoint, ascending. With a window, a late ack may be for a message that has not
    /// followed the last redelivery, so the sequence that was leased last must be stored too.
    pub(in crate::broker::queue) fn store_windows(&self) -> Vec<(u64, u64)> {
        let mut pairs = Vec::new();
        for (key, state) in &self.keys {
            let Some(Window { size, left, is_after_expiry }) = state.window else { continue };
            pairs.push((*key, WINDOW | (u64::from(is_after_expiry) << 32) | (u64::from(size) << 16) | u64::from(left)));
            pairs.extend(state.last_leased.map(|sequence| (*key, LAST_LEASED | sequence)));
        }
        pairs.sort_unstable();
        pairs
    }

    /// Returns false if the pair is not one of those.
    pub(in crate::broker::queue) fn load_window(&mut self, key: u64, lease: u64) -> bool {
        let kind = lease & !(LAST_LEASED - 1);
        match (kind, self.keys.get_mut(&key)) {
            (WINDOW, Some(state)) => {
                state.window =
                    Some(Window { size: (lease >> 16) as u16, left: lease as u16, is_after_expiry: (lease >> 32) & 1 == 1 });
            }
            (LAST_LEASED, Some(state)) => state.last_leased = Some(lease - LAST_LEASED),
            _ => {}
        }
        matches!(kind, WINDOW | LAST_LEASED)
    }
}

impl Queue {
    /// Call after a delivery has failed. The key's earlier messages stay leased, and are part of the window.
    pub(in crate::broker::queue) fn shrink_window(&mut self, failed: &Lease, is_expiry: bool) {
        let is_in_line = self.retries.get(&failed.sequence).is_some_and(|retry| retry.place == Place::Line);
        let shrinks = is_in_line && !self.late_acks.contains(failed.sequence) && (is_expiry || !self.config.exactly_once);

        if shrinks && let Some(state) = self.keys.keys.get_mut(&failed.key) {
            let is_after_expiry = is_expiry || state.window.is_some_and(|window| window.is_after_expiry);
            let left = u16::try_from(state.out.len() + 1).unwrap_or(u16::MAX);
            state.window = Some(Window { size: 1, left, is_after_expiry });
        }
    }

    /// Counts the removal of a leased message.
    pub(in crate::broker::queue) fn advance_window(&mut self, key: u64) {
        let Some(state) = self.keys.keys.get_mut(&key) else { return };
        state.window = match state.window {
            Some(window) if window.left == 1 => {
                let size = window.size * 2;
                (usize::from(size) < MAX_KEY_WINDOW).then_some(Window { size, left: size, ..window })
            }
            window => window.map(|window| Window { left: window.left - 1, ..window }),
        };
    }

    /// Call when a late ack removes an expired message that has not been redelivered. Nothing has then been repeated, and a
    /// subscriber that is always late would otherwise never get more than one message.
    pub(in crate::broker::queue) fn restore_window(&mut self, key: u64) {
        if let Some(state) = self.keys.keys.get_mut(&key) {
            state.window = None;
        }
    }
}
