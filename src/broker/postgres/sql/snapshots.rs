//! Snapshots. Each is an encoded set of positions.

use super::{arguments::*, columns::*};

requests! {
    InsertSnapshot { id: u64, topic: i64, first: u64, unacked: Vec<u8> } -> (), Plain,
    "INSERT INTO landline.snapshots VALUES ($id, $topic, $first, $unacked)";

    UpdateSnapshot { id: u64, first: u64, unacked: Vec<u8> } -> (), Plain,
    "UPDATE landline.snapshots SET needed_pos = $first, unacked = $unacked WHERE id = $id";

    /// Returns no row if it does not exist.
    DropSnapshot { id: u64 } -> (), Plain,
    "DELETE FROM landline.snapshots WHERE id = $id RETURNING id";

    ReadSnapshot { id: u64, topic: i64 } -> Vec<u8>, Plain,
    "SELECT unacked FROM landline.snapshots WHERE id = $id AND topic = $topic";

    ExportSnapshot { id: u64 } -> Vec<u8>, Tables,
    "SELECT unacked FROM landline.snapshots WHERE id = $id";

    ListSnapshots { topic: i64 } -> Vec<u8>, Tables,
    "SELECT unacked FROM landline.snapshots WHERE topic = $topic";

    /// What a queue's filter rejected in a range, which a snapshot leaves out. Trimming keeps a queue's last verdict for its totals,
    /// so a verdict can lack its chunk.
    ListRejections { topic: i64, queue: i64, start: u64, end: u64, limit: i64 } -> Rejection, Plain,
    "SELECT x.end_pos, x.bitmap, x.end_pos - c.messages AS start_pos
     FROM landline.verdicts x, landline.chunk_at($topic, x.end_pos - 1) c
     WHERE x.queue = $queue AND x.end_pos > $start AND x.end_pos <= $end AND c.end_pos = x.end_pos
     ORDER BY x.end_pos LIMIT $limit";
}

responses! {
    Rejection { start_pos: u64, end_pos: u64, bitmap: Vec<u8> }
}
