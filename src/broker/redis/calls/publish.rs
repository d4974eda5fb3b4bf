//! Publishing. A field named `chunk` is the description of a `Part`, whose payload is stored in the same transaction.

use bytes::Bytes;
use redis::{Cmd, cmd};

use super::{Argument, Awaited, Call, Context, NEVER, QueueStatus, Recovery, Response, Updated, Values, call, record, response};
use crate::{
    broker::{
        Append, EngineError, QueueRef, Target,
        redis::{codec::Part, connection::Request, keys},
    },
    model::EncodedMessage,
};

call! {
    /// Assigns IDs, and adds the messages to queues in the hash slot of the topic.
    /// Its keys are the topic, the queues, and the key that never exists.
    pub struct Publish<'a> {
        pub route_version: u64,
        /// The topic remembers the last one of each node.
        pub number: u64,
        pub deduplication: Option<DeduplicationKeys<'a>>,
        /// `None` outside a Cluster, where the catalog's counter is on the same server.
        pub block: Option<IdBlock>,
        /// All of the messages. Their payload is stored under the topic.
        pub chunk: &'a [u8],
        pub left_out: LeftOut<'a>,
        pub are_copies_staged: bool,
        pub recipients: &'a [Recipient],
    }
    function: "landline_publish",
    response: PublishOutcome,
    on_lost_response: RetryUnlessFound(FindPublish { number }),
    replicas: Awaited,
}

record! {
    pub struct Recipient {
        /// This and `confirmed` are as in `Context`.
        pub seen: u64,
        pub confirmed: u64,
        /// The queue's own copy, if its filter accepts only some of the messages.
        pub chunk: Option<Vec<u8>>,
    }
}

call! {
    /// Commits a publish whose queues are in several hash slots, as unfinished. Each queue then gets a [`Put`].
    pub struct BeginPublish<'a> {
        pub route_version: u64,
        pub number: u64,
        pub deduplication: Option<DeduplicationKeys<'a>>,
        pub block: IdBlock,
        pub count: usize,
        /// The ID given to [`set_unfinished_payload`].
        pub payload: [u8; 8],
        /// The result of [`encode_targets`].
        pub targets: &'a [u8],
    }
    function: "landline_begin_publish",
    response: PublishOutcome,
    on_lost_response: RetryUnlessFound(FindPublish { number }),
    replicas: Awaited,
}

call! {
    pub struct FindPublish {
        pub number: u64,
    }
    function: "landline_find_publish",
    response: Option<PublishOutcome>,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    /// Adds a chunk to one queue, unless that has it. Returns the snapshots that were taken without it, which each need a
    /// [`PutSnapshot`]. Returns `None` and adds nothing if the queue lacks the publish `previous`.
    pub struct Put<'a> {
        pub first_id: u64,
        pub publish_ms: u64,
        pub chunk: &'a [u8],
        /// The ID under which the transaction stores the payload. A repeated call can remove it, because the chunk has another.
        pub staged: [u8; 8],
        pub oldest_unfinished: u64,
        pub previous: Option<u64>,
        /// Only for an [`EssentialPut`].
        pub payload: Option<&'a [u8]>,
    }
    function: "landline_put",
    response: Updated<Option<Vec<String>>>,
    on_lost_response: Retry,
    replicas: Awaited,
}

/// The same on a full Redis. That rejects every transaction, so the function stores the payload.
pub struct EssentialPut<'a>(pub Put<'a>);

impl Call for EssentialPut<'_> {
    type Response = Updated<Option<Vec<String>>>;
    type Replicas = Awaited;

    fn on_lost_response(&self) -> Recovery {
        self.0.on_lost_response()
    }

    fn encode(self, context: &Context) -> Request {
        self.0.encode_for("landline_essential_put", context)
    }
}

call! {
    /// Returns first IDs in ascending order.
    pub struct ListUnfinished {
        pub before_id: u64,
    }
    function: "landline_list_unfinished",
    response: Vec<u64>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Returns `None` if the publish is finished. The wait keeps a failover from losing one that a queue then has.
    pub struct ReadUnfinished {
        pub first_id: u64,
    }
    function: "landline_read_unfinished",
    response: Option<UnfinishedPublish>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Adds a chunk to the topic's log. If the publish is unfinished, this also finishes it.
    pub struct PutLog<'a> {
        pub first_id: u64,
        pub publish_ms: u64,
        pub chunk: &'a [u8],
        pub left_out: LeftOut<'a>,
        pub is_unfinished: bool,
    }
    function: "landline_put_log",
    response: (),
    on_lost_response: Fail,
    replicas: Awaited,
}

call! {
    pub struct PutSnapshot<'a> {
        pub first_id: u64,
        pub publish_ms: u64,
        pub chunk: &'a [u8],
        pub snapshot: &'a str,
        pub is_unfinished: bool,
    }
    function: "landline_put_snapshot",
    response: (),
    on_lost_response: Fail,
    replicas: Awaited,
}

call! {
    /// If a failover loses this, the publish is finished once more.
    pub struct FinishPublish {
        pub first_id: u64,
    }
    function: "landline_finish_publish",
    response: (),
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Takes message IDs above `last_id` from the catalog's counter, and returns the first.
    pub struct ReserveIds {
        pub last_id: u64,
        pub count: usize,
    }
    function: "landline_reserve_ids",
    response: u64,
    on_lost_response: Fail,
    replicas: Awaited,
}

/// Message IDs that a node has reserved for a topic in a Cluster. It is empty until the topic asks for one.
#[derive(Clone, Copy, Default)]
pub struct IdBlock {
    pub first: u64,
    pub size: usize,
}

impl Argument for IdBlock {
    fn write(&self, command: &mut Cmd) {
        command.arg([self.first, self.size as u64].map(u64::to_le_bytes).as_flattened());
    }
}

/// The messages that some queues did not get. The topic's log stores this for seeks.
#[derive(Clone, Copy)]
pub struct LeftOut<'a>(pub &'a [Target]);

impl Argument for LeftOut<'_> {
    fn write(&self, command: &mut Cmd) {
        let mut packed = Vec::new();
        for target in self.0.iter().filter(|target| !target.filtered.is_empty()) {
            packed.extend(target.queue.incarnation.to_le_bytes());
            packed.extend((target.filtered.len() as u16).to_le_bytes());
            packed.extend(target.filtered.iter().flat_map(|index| (*index as u16).to_le_bytes()));
        }
        command.arg(packed);
    }
}

/// `read` in `lua/deduplication.lua` decodes this.
#[derive(Clone, Copy)]
pub struct DeduplicationKeys<'a> {
    pub window_ms: u64,
    pub limit: u64,
    pub hashes: &'a [Option<u128>],
}

impl Argument for DeduplicationKeys<'_> {
    fn write(&self, command: &mut Cmd) {
        let count = self.hashes.iter().flatten().count();
        let mut packed = Vec::with_capacity(20 + count * 18);
        packed.extend(self.window_ms.min(NEVER / 2).to_le_bytes());
        packed.extend(self.limit.min(NEVER).to_le_bytes());
        packed.extend((count as u32).to_le_bytes());
        for hash in self.hashes.iter().flatten() {
            packed.extend(hash.to_le_bytes());
        }

        if count < self.hashes.len() {
            let keyed = (0u16..).zip(self.hashes).filter(|(_, hash)| hash.is_some());
            packed.extend(keyed.flat_map(|(index, _)| index.to_le_bytes()));
        }
        command.arg(packed);
    }
}

/// Except for `Stored`, nothing was stored.
pub enum PublishOutcome {
    /// With the status of each recipient that still exists. The list is empty if the first response was lost.
    Stored(Receipt, Vec<Option<QueueStatus>>),
    Duplicates(Duplicates),
    /// This publish must be finished first.
    Unfinished(UnfinishedPublish),
    /// The topic needs an [`IdBlock`] above this ID.
    NeedsIds(u64),
    /// The shard lacks the topic or a queue. Only the catalog can tell whether it was lost or deleted.
    KeyMissing,
}

response! {
    pub struct Duplicates {
        pub now_ms: u64,
        /// The index and the original ID of each duplicate, in ascending order.
        pub found: Vec<(u64, u64)>,
    }
}

impl Response for PublishOutcome {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        Ok(match &values.take::<Bytes>()?[..] {
            b"stored" => Self::Stored(values.take()?, values.take()?),
            b"duplicates" => Self::Duplicates(values.take()?),
            b"unfinished" => Self::Unfinished(values.take()?),
            b"needs_ids" => Self::NeedsIds(values.take()?),
            b"key_missing" => Self::KeyMissing,
            _ => return Err(super::values::unexpected("the outcome of a publish")),
        })
    }
}

response! {
    /// What a topic has assigned to a publish.
    pub struct Receipt {
        pub first_id: u64,
        pub publish_ms: u64,
        /// The topic's log keeps the messages.
        pub is_logged: bool,
        /// Unexpired keys for duplicate detection that the limit has displaced.
        pub forgotten: u64,
        /// If the topic has stored the publish as unfinished: an ID before which all are finished.
        pub oldest_unfinished: Option<u64>,
        /// The first ID of the latest earlier publish that is unfinished.
        pub previous: Option<u64>,
    }
}

response! {
    pub struct UnfinishedPublish {
        pub receipt: Receipt,
        pub targets: Bytes,
        pub payload: Option<Bytes>,
    }
}

impl UnfinishedPublish {
    /// Returns `None` if the stored data is corrupt.
    pub fn contents(&self) -> Option<(Vec<EncodedMessage>, Vec<Target>)> {
        let (count, targets): (usize, Vec<(QueueRef, Vec<u32>)>) = postcard::from_bytes(&self.targets).ok()?;
        let targets = targets.into_iter().map(|(queue, filtered)| Target { queue, filtered }).collect();
        let messages = decode_messages(self.payload.as_ref()?, count)?;
        Some((messages, targets))
    }
}

pub fn set_unfinished_payload(topic: &str, part: &Part) -> Cmd {
    let mut set = cmd("HSET");
    set.arg(keys::unfinished_publishes(topic)).arg(format!("p:{:016x}", part.id)).arg(&part.payload);
    set
}

/// What another node needs to finish a publish, in addition to the payload.
pub fn encode_targets(append: &Append) -> Result<Vec<u8>, EngineError> {
    let targets: Vec<_> = append.targets.iter().map(|target| (&target.queue, &target.filtered)).collect();
    postcard::to_allocvec(&(append.messages.len(), targets)).map_err(|error| EngineError::Corrupt(error.to_string()))
}

/// Reverses `encode_chunk` for a chunk that leaves nothing out.
fn decode_messages(payload: &[u8], count: usize) -> Option<Vec<EncodedMessage>> {
    let (ends, data) = payload.split_at_checked(count.checked_mul(4)?)?;
    let mut start = 0;
    let message = |end: &[u8; 4]| {
        let end = u32::from_le_bytes(*end) as usize;
        EncodedMessage::scan_system(Bytes::copy_from_slice(data.get(std::mem::replace(&mut start, end)..end)?)).ok()
    };
    ends.as_chunks().0.iter().map(message).collect()
}
