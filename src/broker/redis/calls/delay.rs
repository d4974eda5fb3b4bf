//! The functions that only queues with delayed delivery need.

use bytes::Bytes;
use redis::{Cmd, Value};

use super::{Argument, Response, Updated, Values, call, response};
use crate::broker::{EngineError, redis::codec::Reader};

call! {
    /// The deferred messages wake when the queue learns of a record of this version or a later one.
    pub struct RequestWake {
        pub record_version: u64,
    }
    function: "landline_request_wake",
    response: (),
    on_lost_response: Retry,
    replicas: Awaited,
}

/// The hash of an ordering key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyHash(pub u64);

impl Argument for KeyHash {
    fn write(&self, command: &mut Cmd) {
        command.arg(&self.0.to_le_bytes()[..]);
    }
}

impl Response for KeyHash {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        Reader(&values.take::<Bytes>()?).u64().map(Self)
    }
}

call! {
    /// Reads a page of one of the `PLACES` in `lua/listing.lua`.
    pub struct ListPlace<'a> {
        pub place: &'a str,
        pub from: u64,
    }
    function: "landline_list_place",
    response: PlacePage,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

response! {
    pub struct PlacePage {
        /// How far the next page is; 0 at the end.
        pub members: u64,
        pub sequences: Vec<u64>,
        pub keys: Vec<KeyHash>,
    }
}

call! {
    /// Reads a page of each key's line. It leaves out the keys that are deferred and have nothing outstanding.
    pub struct ListLines<'a> {
        pub from: u64,
        pub count: u64,
        pub keys: &'a [KeyHash],
    }
    function: "landline_list_lines",
    response: Vec<LinePage>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

response! {
    pub struct LinePage {
        pub key: KeyHash,
        pub length: u64,
        pub is_deferred: bool,
        pub sequences: Vec<u64>,
    }
}

call! {
    /// Reads some entries of the index from a sequence on, as far as they were published before a time.
    pub struct Held {
        pub from: u64,
        /// The publish time to begin at, if `from` is 0.
        pub from_ms: u64,
        pub before_ms: u64,
        /// Includes the deferred messages that have no key.
        pub with_deferred: bool,
    }
    function: "landline_held",
    response: Vec<HeldEntry>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

response! {
    pub struct HeldEntry {
        /// As `XRANGE` returns it.
        pub row: Value,
        /// Whether the queue holds any of its messages, or a seek or a snapshot is reading it.
        pub is_needed: bool,
        /// Those that it holds.
        pub messages: Vec<HeldMessage>,
    }
}

response! {
    pub struct HeldMessage {
        pub index: u64,
        pub is_unacked: bool,
        /// Whether its ordering key is deferred and has the message in its line.
        pub is_waiting: bool,
    }
}

call! {
    /// Removes messages, given in ascending order. If a failover brings them back, they expire again.
    pub struct Discard<'a> {
        pub sequences: &'a [u64],
    }
    function: "landline_discard",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}
