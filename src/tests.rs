//! Tests that span the layers, and need private items.
#![allow(clippy::unwrap_used)]

mod formats;
mod fuzzing;
mod manual;

use crate::broker::conformance::wait;
