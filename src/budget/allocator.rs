//! The options of mimalloc. They have no effect in a program that uses another allocator.

use std::ffi::{c_int, c_long};

use mimalloc as _;

use super::limit;

/// `mi_option_purge_delay` in mimalloc.h. The Rust bindings do not have it.
const PURGE_DELAY: c_int = 15;
const SMALL_NODE_PURGE_DELAY_MS: c_long = 10;

/// mimalloc keeps freed memory for a second. With large messages that is over a tenth of a small node's limit, so such a node
/// returns it to the system sooner. `MIMALLOC_PURGE_DELAY` overrides this.
#[allow(unsafe_code, reason = "the mimalloc crate cannot set options")]
pub(crate) fn configure() {
    unsafe extern "C" {
        fn mi_option_set_default(option: c_int, value: c_long);
    }

    if limit::is_small() {
        // SAFETY: the call stores one word in a static table, after it has checked the index.
        unsafe { mi_option_set_default(PURGE_DELAY, SMALL_NODE_PURGE_DELAY_MS) };
    }
}
