//! Where a node finds single values in a queue's hash, without calling a function. `lua/queue.lua` has the layouts.

use super::codec::Reader;

/// Offsets in the field `s`, whose layout is `QUEUE`.
pub const UNACKED_AT: usize = 44;
pub const BACKLOG_BYTES_AT: usize = 52;
pub const STORED_AT: usize = 60;
pub const USED_AT: usize = 153;
/// An offset in the field `c`, whose layout is `CONFIG`.
pub const VERSION_AT: usize = 32;

/// `None` if the field is too short.
pub fn number_at(field: &[u8], offset: usize) -> Option<u64> {
    Reader(field.get(offset..)?).u64().ok()
}
