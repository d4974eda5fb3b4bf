//! The names and numbers that distinguish this node's data from that of other nodes.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

pub struct Identity {
    /// Random for each process.
    pub id: [u8; 4],
    hex: String,
    next_payload: AtomicU64,
    next_number: AtomicU64,
}

impl Identity {
    pub(super) fn random() -> Self {
        let payload_prefix = u64::from(rand::random::<u32>()) << 32;
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64);
        let id = rand::random::<u32>().max(1);
        Self {
            id: id.to_be_bytes(),
            hex: format!("{id:08x}"),
            next_payload: AtomicU64::new(payload_prefix),
            next_number: AtomicU64::new(now_ms * 1000),
        }
    }

    pub fn hex(&self) -> &str {
        &self.hex
    }

    /// The node's ID, followed by the low half of the session's.
    pub fn session_name(&self, session: u64) -> [u8; 8] {
        let mut name = [0; 8];
        name[..4].copy_from_slice(&self.id);
        name[4..].copy_from_slice(&(session as u32).to_le_bytes());
        name
    }

    pub fn payload_id(&self) -> u64 {
        self.next_payload.fetch_add(1, Ordering::Relaxed)
    }

    /// An increasing number for a publish, a standing request or a ping.
    pub fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}
