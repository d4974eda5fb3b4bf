//! Compares the number of records with a limit, usually without counting them.
//!
//! Every change of a record takes the next version and adds at most one record. An earlier count plus the versions taken since is
//! therefore an upper bound, and the rows are counted again only when that bound reaches the limit.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::kind_name;
use crate::broker::{
    EngineError, Kind,
    postgres::{database::connection::Connection, sql},
};

/// Fewer records are as quick to count as the version is to read. This also keeps unused prefixes out of memory.
const MIN_REMEMBERED: u64 = 100;

/// The last count of each kind and prefix.
#[derive(Default)]
pub struct RecordCounts(Mutex<HashMap<(Kind, String), sql::RecordCount>>);

impl RecordCounts {
    pub async fn is_at_least(&self, connection: &Connection, kind: Kind, prefix: &str, limit: u64) -> Result<bool, EngineError> {
        let key = (kind, prefix.to_owned());
        let earlier = self.0.lock().get(&key).copied();
        if let Some(earlier) = earlier {
            let version = connection.call(sql::LatestVersion {}).one().await?;
            // A failover can set the version back.
            let changes = version.checked_sub(earlier.version);
            if changes.is_some_and(|changes| earlier.records + changes < limit) {
                return Ok(false);
            }
            self.0.lock().remove(&key);
        }

        // UTF-8 never contains this byte.
        let end = [prefix.as_bytes(), &[0xff]].concat();
        let count = connection.call(sql::CountRecords { kind: kind_name(kind), start: prefix.as_bytes(), end }).one().await?;
        if count.records >= MIN_REMEMBERED {
            self.0.lock().insert(key, count);
        }
        Ok(count.records >= limit)
    }
}
