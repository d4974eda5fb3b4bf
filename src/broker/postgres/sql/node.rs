//! What a node asks for itself: readiness, the time, the space in use, and changes that it has not heard of.

use super::{arguments::*, columns::*};
use crate::broker::postgres::database::{connection::IDENTITY, durability::SETTINGS};

const POLL: &str = "landline.poll_changes($seen, $queues), landline.last_matches($queues)";

requests! {
    /// Fails if the server cannot confirm writes at this level.
    CheckWritable { durability: Option<i32> } -> (), Plain,
    "SELECT FROM landline.begin_write($durability)";

    Now {} -> u64, Plain,
    "SELECT landline.now_ms() AS clock_ms";

    /// `counts_other` includes the journal and the keys for duplicate detection.
    MeasureUsage { counts_other: bool } -> Usage, Plain,
    "SELECT *, CASE WHEN $counts_other THEN landline.journal_bytes() + landline.key_bytes() ELSE 0 END AS other_bytes
     FROM landline.usage()";

    /// The record changes after `seen`, and the state of some queues. The row identifies the server.
    Poll { seen: Option<u64>, queues: Vec<i64> } -> (Polled, Row), Prepared,
    format!("SELECT *, {IDENTITY} FROM {POLL}");

    /// The row also has the server's durability settings.
    PollWithSettings { poll: Poll } -> (Polled, Row), Prepared,
    format!("SELECT *, {IDENTITY} FROM {POLL}, ({SETTINGS}) settings");
}

responses! {
    Usage { stored_bytes: u64, other_bytes: u64, pinned_bytes: u64, horizon_age: u64 }

    Polled {
        clock_ms: u64,
        /// The version of the last change in `kinds` and `names`.
        latest: u64,
        kinds: Vec<String>,
        names: Vec<Vec<u8>>,
        /// This and the remaining arrays have an element for each queue.
        stamps: Vec<Option<u64>>,
        heads: Vec<Option<u64>>,
        last_matches: Vec<Option<u64>>,
    }
}
