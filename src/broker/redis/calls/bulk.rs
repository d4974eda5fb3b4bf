//! Backup and restore. No call is retried, because a failed restore starts over.

use bytes::Bytes;
use redis::Cmd;

use super::{Argument, Progress, Response, Values, call, record};
use crate::broker::{
    EngineError,
    engine::bulk::Attempts,
    redis::codec::{Reader, Set},
};

call! {
    pub struct ExportStates<'a> {
        /// The sequence and the number of messages of each.
        pub entries: &'a [(u64, u16)],
    }
    function: "landline_export_states",
    response: Vec<EntryState>,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

/// The delivery state of the messages of one index entry.
pub struct EntryState {
    letters: Bytes,
    /// By index, for those that have any.
    pub attempts: Vec<(usize, Attempts)>,
}

impl EntryState {
    pub fn is_unacked(&self, index: usize) -> bool {
        self.letters[index] == b'U'
    }

    pub fn is_retained(&self, index: usize) -> bool {
        self.letters[index] == b'A'
    }

    pub fn is_stored(&self, index: usize) -> bool {
        self.is_unacked(index) || self.is_retained(index)
    }
}

impl Response for EntryState {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let letters = values.take()?;
        let packed: Bytes = values.take()?;

        let mut from = Reader(&packed);
        let mut attempts = Vec::new();
        while !from.is_empty() {
            let index = from.u16()?.into();
            attempts.push((index, Attempts { failures: from.u16()?.into(), counted: from.u16()?.into(), dead: from.u8()? == 1 }));
        }
        Ok(Self { letters, attempts })
    }
}

call! {
    /// Returns the sequence of the first chunk.
    pub struct ImportChunks<'a> {
        pub chunks: &'a [ImportedChunk],
    }
    function: "landline_import_chunks",
    response: u64,
    on_lost_response: Fail,
    replicas: Awaited,
}

record! {
    pub struct ImportedChunk {
        pub first_id: u64,
        pub publish_ms: u64,
        pub description: Vec<u8>,
        pub acked: Option<Set>,
    }
}

impl Argument for Set {
    fn write(&self, command: &mut Cmd) {
        let mut packed = Vec::new();
        Set::write(self, &mut packed);
        command.arg(packed);
    }
}

call! {
    /// Only messages before the cursor can have attempts, so this first moves the cursor, in steps.
    pub struct ImportAttempts<'a> {
        /// The result of [`ImportChunks`].
        pub first_sequence: u64,
        /// In ascending order.
        pub messages: &'a [ImportedAttempts],
    }
    function: "landline_import_attempts",
    response: Progress,
    on_lost_response: Fail,
    replicas: Awaited,
}

record! {
    pub struct ImportedAttempts {
        /// The distance of the message's chunk from `first_sequence`.
        pub offset: u64,
        pub index: u16,
        pub failures: u32,
        pub counted: u32,
        pub dead: bool,
    }
}

call! {
    pub struct ImportTopic<'a> {
        pub last_id: u64,
        pub last_ms: u64,
        pub retained_from_ms: Option<u64>,
        /// The name and the boundary of each.
        pub snapshots: &'a [(String, u64)],
    }
    function: "landline_import_topic",
    response: (),
    on_lost_response: Fail,
    replicas: Awaited,
}
