//! Checks of the repository's own files.

mod layers;
mod licences;
pub mod manual;
