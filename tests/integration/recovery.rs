//! Backups, undo and repair.

mod backup;
mod corruption;
pub mod redis_repair;
