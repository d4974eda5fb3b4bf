//! Plain streams. The keys of a call are the stream and, if it needs the lock, that.

use redis::Cmd;

use super::{Argument, Response, Values, call, response};
use crate::broker::{
    EngineError,
    engine::streams::{Entry, Fields},
};

call! {
    /// Takes or renews the lock. Returns the stream's length, or `None` if the lock has another owner.
    pub struct LockStream<'a> {
        pub owner: &'a str,
        pub ttl_ms: u64,
        /// Removes the entries that every consumer group has processed.
        pub trim: bool,
    }
    function: "landline_stream_lock",
    response: Option<u64>,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    pub struct UnlockStream<'a> {
        pub owner: &'a str,
    }
    function: "landline_stream_unlock",
    response: (),
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    /// Returns false if the lock is lost. The caller next deletes its own copy, possibly on another shard.
    pub struct AppendToStream<'a> {
        pub owner: &'a str,
        pub entries: &'a [Fields],
    }
    function: "landline_stream_append",
    response: bool,
    on_lost_response: Fail,
    replicas: Awaited,
}

impl Argument for Fields {
    fn write(&self, command: &mut Cmd) {
        command.arg(self.len()).arg(self);
    }
}

call! {
    pub struct ReadStream {
        pub max_entries: usize,
        pub max_bytes: usize,
        /// An entry above one of these limits is returned without its fields.
        pub max_entry_fields: usize,
        pub max_entry_bytes: usize,
    }
    function: "landline_stream_read",
    response: StreamPage,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

response! {
    pub struct StreamPage {
        pub entries: Vec<Entry>,
        /// The size of the first entry, if that alone exceeds `max_bytes`.
        pub needed_bytes: Option<u64>,
    }
}

impl Response for Entry {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let (id, fields) = redis::from_redis_value(values.take()?).map_err(|_| super::values::unexpected("a stream entry"))?;
        Ok(Self { id, fields })
    }
}
