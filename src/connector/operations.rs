//! Tools for operators: diagnosis, peek, tail and redrive.

pub(crate) mod decode;
pub(crate) mod diagnosis;
pub mod peek;
pub mod replay;
pub(crate) mod tail;
