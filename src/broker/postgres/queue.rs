//! The state of one subscription, the decisions that change it, and their journal.

pub mod backlog;
pub mod calls;
pub mod journal;
pub mod replica;
pub mod spill;
pub mod step;
pub mod window;
