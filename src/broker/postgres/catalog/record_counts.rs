//! Compares the number of records with a limit, usually without counting them.
//!
//! Every change of a record takes the next version and adds at most one record. An earlier count plus the versions taken since is
//! therefore an upper bound, and the rows are counted again only when that bound reaches the limit.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::kind_name;
use crate::broker::{
    EngineError, Kind,
    postgres::database::connection::{Connection, unsigned},
};

/// Fewer records are as quick to count as the version is to read. This also keeps unused prefixes out of memory.
const MIN_REMEMBERED: u64 = 100;
const VERSION: &str = "SELECT coalesce(max(version), 0) AS version FROM landline.changes";
const COUNT: &str = "SELECT count(*) AS records, (SELECT coalesce(max(version), 0) FROM landline.changes) AS version
                     FROM landline.records WHERE kind = $1 AND name >= $2 AND name < $3";

#[derive(Clone, Copy)]
struct Count {
    records: u64,
    version: u64,
}

/// The last count of each kind and prefix.
#[derive(Default)]
pub struct RecordCounts(Mutex<HashMap<(Kind, String), Count>>);

impl RecordCounts {
    pub async fn is_at_least(&self, connection: &Connection, kind: Kind, prefix: &str, limit: u64) -> Result<bool, EngineError> {
        let key = (kind, prefix.to_owned());
        let earlier = self.0.lock().get(&key).copied();
        if let Some(earlier) = earlier {
            let rows = connection.query_tables(VERSION, &[]).await?;
            // A failover can set the version back.
            let changes = unsigned(&rows[0], "version")?.checked_sub(earlier.version);
            if changes.is_some_and(|changes| earlier.records + changes < limit) {
                return Ok(false);
            }
            self.0.lock().remove(&key);
        }

        // UTF-8 never contains this byte.
        let end = [prefix.as_bytes(), &[0xff]].concat();
        let rows = connection.query_tables(COUNT, &[&kind_name(kind), &prefix.as_bytes(), &end]).await?;
        let count = Count { records: unsigned(&rows[0], "records")?, version: unsigned(&rows[0], "version")? };
        if count.records >= MIN_REMEMBERED {
            self.0.lock().insert(key, count);
        }
        Ok(count.records >= limit)
    }
}
