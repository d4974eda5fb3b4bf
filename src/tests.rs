//! Tests that span the layers, and need private items.
#![allow(clippy::unwrap_used)]

mod formats;
mod fuzzing;
mod manual;
#[allow(dead_code, reason = "shared with the integration tests")]
#[path = "../tests/integration/fixture/wait.rs"]
mod wait;
