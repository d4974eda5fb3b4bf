//! Detects records that only a later release can read, so that the node can report that it is not ready.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{format_of, newest_format};
use crate::broker::{Engine, EngineError, Kind, Record, engine::pages::Pages};

/// Notified when any code in this process fails to decode a newer record.
pub(super) static SEEN: Notify = Notify::const_new();

/// Time between checks while there is a newer record or the broker is unreachable.
const RECHECK: Duration = Duration::from_secs(2);

pub(super) fn unsupported(record: &Record, format: u32) -> EngineError {
    EngineError::UnsupportedVersion(format!(
        "record {} has format {format}, and this release reads formats up to {}; upgrade Landline",
        record.name,
        newest_format(record)
    ))
}

fn check(record: &Record) -> Option<EngineError> {
    let format = format_of(record)?;
    (format > newest_format(record)).then(|| unsupported(record, format))
}

/// Finds a newer record, trying the one that was found last before reading them all.
async fn find(broker: &dyn Engine, last: Option<&(Kind, Record)>) -> Result<Option<(Kind, Record)>, EngineError> {
    if let Some((kind, last)) = last
        && let Some(record) = broker.get(*kind, &last.name).await?.filter(|record| check(record).is_some())
    {
        return Ok(Some((*kind, record)));
    }
    for kind in [Kind::System, Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Policy, Kind::Schema] {
        let mut pages = Pages::new(broker, kind, "");
        while let Some(record) = pages.next_record().await? {
            if check(&record).is_some() {
                return Ok(Some((kind, record)));
            }
        }
    }
    Ok(None)
}

/// Whether a broker holds a record of a newer format.
#[derive(Clone, Default)]
pub(crate) struct NewerRecords(Arc<Mutex<Option<EngineError>>>);

impl NewerRecords {
    /// Fails with an unsupported version while there is one.
    pub(crate) fn check(&self) -> Result<(), EngineError> {
        self.0.lock().clone().map_or(Ok(()), Err)
    }

    /// Searches now, and again whenever a newer record is encountered.
    pub(crate) async fn watch(self, broker: Weak<dyn Engine>) {
        let mut found = None;
        while let Some(broker) = broker.upgrade() {
            let seen = SEEN.notified();
            let result = find(broker.as_ref(), found.as_ref()).await;
            drop(broker);
            if let Ok(result) = result {
                found = result;
                *self.0.lock() = found.as_ref().and_then(|(_, record)| check(record));
                if found.is_none() {
                    seen.await;
                    continue;
                }
            }
            tokio::time::sleep(RECHECK).await;
        }
    }
}
