//! Seeks and snapshots. Only the call that makes one take effect needs the replicas: it fails if an earlier step was lost.

use bytes::Bytes;
use redis::Cmd;

use super::{Argument, Permit, Progress, Response, Updated, Values, call, record, response};
use crate::broker::{
    EngineError,
    common::matches::complement,
    redis::{
        chunk::Entry,
        codec::{Part, Set},
    },
};

call! {
    pub struct ReadRetention<'a> {
        pub snapshot: Option<&'a str>,
    }
    function: "landline_topic_info",
    response: TopicRetention,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

response! {
    pub struct TopicRetention {
        /// 0 without topic retention.
        pub retention_ms: u64,
        pub since_ms: u64,
        /// The last message ID before the snapshot, if that exists.
        pub boundary: Option<u64>,
        /// The number of entries that the snapshot was completed with.
        pub sealed_entries: u64,
    }
}

call! {
    /// Seeks within the queue's own index.
    pub struct SeekTime {
        pub time_ms: u64,
        pub from: u64,
        /// Every seek changes the queue's barrier, so a call that arrives after its own retry does nothing.
        pub barrier: u64,
    }
    function: "landline_seek_time",
    response: Updated<SeekOutcome>,
    on_lost_response: Retry,
    replicas: Awaited,
}

pub enum SeekOutcome {
    Done,
    /// With the arguments of the next call.
    Continue(SeekPosition),
    /// The seek would occupy Redis for too long.
    NeedsPlan,
}

impl Response for SeekOutcome {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match &values.take::<Bytes>()?[..] {
            b"done" => Ok(Self::Done),
            b"continue" => values.take().map(Self::Continue),
            b"needs_plan" => Ok(Self::NeedsPlan),
            _ => Err(super::values::unexpected("the outcome of a seek")),
        }
    }
}

response! {
    #[derive(Default)]
    pub struct SeekPosition {
        pub from: u64,
        pub barrier: u64,
    }
}

call! {
    /// Reads a queue's state, and pins its index until a [`ReleaseIndex`] or a [`SwitchIndex`]. Returns `None` while another seek
    /// pins it, or has left payloads to remove.
    pub struct PinIndex<'a> {
        /// The name of a seek begins with `s`.
        pub holder: &'a str,
        pub snapshot: Option<&'a str>,
        /// The last message ID before a snapshot that is being taken.
        pub boundary: Option<u64>,
        /// Another seek of this age is replaced.
        pub max_age_ms: u64,
    }
    function: "landline_pin_index",
    response: Updated<Option<HeldIndex>>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

response! {
    pub struct HeldIndex {
        pub next_seq: u64,
        /// No message from this sequence on has been delivered or acknowledged.
        pub first_untouched: u64,
        /// Every seek changes it.
        pub barrier: u64,
        pub retain: bool,
        pub retention_ms: u64,
        /// The first IDs of the chunks that were put after the snapshot had begun.
        pub late: Vec<u64>,
    }
}

call! {
    /// Extends a pin and its plan, unless it has ended.
    pub struct RenewPin<'a> {
        pub holder: &'a str,
    }
    function: "landline_renew_pin",
    response: (),
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    /// Returns whether the pin has lasted until now, and the queue still has this barrier.
    pub struct ReleaseIndex<'a> {
        pub holder: &'a str,
        pub barrier: u64,
    }
    function: "landline_release_index",
    response: Updated<bool>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Makes the queue a holder of shared payloads, until its seek fails or indexes them. Returns whether each was possible.
    pub struct ReferInPlan<'a> {
        pub plan: &'a str,
        pub sources: &'a [SharedSource],
    }
    function: "landline_seek_refer",
    response: Vec<bool>,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

record! {
    pub struct SharedSource {
        pub payload: [u8; 8],
        /// `None` for an entry of the topic's log.
        pub snapshot: Option<String>,
    }
}

call! {
    /// Appends to a plan, or fails with `Stale` if its pin has ended. A seek can free memory, so this works on a full Redis.
    /// The copies that the steps import must be stored in the same transaction.
    pub struct PushPlan<'a> {
        pub plan: &'a str,
        pub steps: &'a [PlanStep],
    }
    function: "landline_seek_push",
    response: (),
    on_lost_response: Fail,
    replicas: NotAwaited,
}

/// `plan_step` in `lua/plan.lua` decodes this.
pub struct PlanStep(Vec<u8>);

impl PlanStep {
    /// Keeps these messages of one of the queue's own entries, and discards the rest. Both lists are sorted and disjoint.
    pub fn keep(entry: &Entry, unacked: &[u16], set_aside: &[u16]) -> Self {
        if unacked.is_empty() && set_aside.is_empty() {
            return Self([b"D", &entry.payload_item()[..]].concat());
        }

        let mut kept = [unacked, set_aside].concat();
        kept.sort_unstable();
        let gone = complement(&kept, entry.count.into());

        let mut step = [b"K", &entry.sequence.to_le_bytes()[..]].concat();
        for mask in [set_aside, &gone] {
            step.push(u8::from(!mask.is_empty()));
            if !mask.is_empty() {
                Set::from_sorted(mask).write(&mut step);
            }
        }
        Self(step)
    }

    /// Indexes a copy of some of an entry's messages, or a reference to all of them.
    pub fn import(entry: &Entry, copy: &Part) -> Self {
        Self([b"I", &entry.first_id.to_le_bytes()[..], &entry.publish_ms.to_le_bytes(), &copy.description].concat())
    }
}

impl Argument for PlanStep {
    fn write(&self, command: &mut Cmd) {
        self.0.write(command);
    }
}

call! {
    /// Carries out some steps of a plan. Returns `None` if another seek has begun, or the plan has expired.
    pub struct BuildIndex<'a> {
        /// The plan covers the queue's entries before this sequence.
        pub planned_end: u64,
        /// Later entries that were published before this time count as acknowledged.
        pub floor_ms: u64,
        /// A message that is acknowledged during the seek stays acknowledged if it was published before this time.
        pub restore_from_ms: u64,
        pub plan: &'a str,
        pub steps: usize,
    }
    function: "landline_seek_part",
    response: Updated<Option<Progress>>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Replaces the queue's index with the new one. Returns false if another seek has begun, or the plan has expired.
    pub struct SwitchIndex<'a> {
        pub floor_ms: u64,
        pub plan: &'a str,
    }
    function: "landline_seek_switch",
    response: Updated<bool>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Ends a pin if it exists, and removes some of the data that the queue no longer needs.
    pub struct TidyQueue<'a> {
        pub holder: &'a str,
    }
    function: "landline_tidy_queue",
    response: Updated<Progress>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Takes a snapshot's lock for a run. From then on, the topic keeps every message.
    pub struct OpenSnapshot<'a> {
        pub snapshot: &'a str,
        pub run: &'a str,
        pub permit: Permit,
    }
    function: "landline_open_snapshot",
    response: SnapshotLock,
    on_lost_response: Fail,
    replicas: Awaited,
}

pub enum SnapshotLock {
    /// With the last message ID before the snapshot.
    Acquired(u64),
    HeldByOther,
    /// Another run has completed the snapshot.
    Complete,
}

impl Response for SnapshotLock {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match &values.take::<Bytes>()?[..] {
            b"acquired" => values.take().map(Self::Acquired),
            b"held_by_other" => Ok(Self::HeldByOther),
            b"complete" => Ok(Self::Complete),
            _ => Err(super::values::unexpected("the state of a lock")),
        }
    }
}

call! {
    /// Removes some of the copies that an interrupted run has left.
    pub struct ClearSnapshot<'a> {
        pub snapshot: &'a str,
        pub run: &'a str,
    }
    function: "landline_clear_snapshot",
    response: Progress,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    /// Renews the lock, and adds entries. Returns their number, without those whose shared payload has expired in the queue.
    pub struct AddToSnapshot<'a> {
        pub snapshot: &'a str,
        pub run: &'a str,
        pub queue: &'a str,
        pub entries: &'a [Vec<u8>],
    }
    function: "landline_add_to_snapshot",
    response: u64,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

call! {
    /// Completes a snapshot, unless it has fewer entries than this.
    pub struct SealSnapshot<'a> {
        pub snapshot: &'a str,
        pub run: &'a str,
        pub entries: usize,
    }
    function: "landline_seal_snapshot",
    response: (),
    on_lost_response: Fail,
    replicas: Awaited,
}

call! {
    pub struct DropSnapshot<'a> {
        pub snapshot: &'a str,
    }
    function: "landline_drop_snapshot",
    response: Progress,
    on_lost_response: Fail,
    replicas: Awaited,
}

call! {
    /// Adds a page of the log to a snapshot's index, newest first. After the last page, the snapshot holds no later message.
    pub struct CloseSnapshot<'a> {
        pub snapshot: &'a str,
        pub before: Option<&'a str>,
    }
    function: "landline_close_snapshot",
    response: Closing,
    on_lost_response: Retry,
    replicas: Awaited,
}

response! {
    pub struct Closing {
        /// The `before` of the next page.
        pub next: Option<String>,
    }
}
