//! Plumbing that knows nothing of Pub/Sub. Every layer may import it.

pub(crate) mod held_clock;
pub(crate) mod lenient_base64;
pub(crate) mod platform;
pub(crate) mod proxy_protocol;
pub(crate) mod retry;
pub(crate) mod rfc3339;
pub(crate) mod stderr;
pub(crate) mod supervision;
pub(crate) mod task;
pub(crate) mod text_file;
