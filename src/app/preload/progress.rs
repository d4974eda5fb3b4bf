//! What the nodes remember about their preloads, in one system record.

use std::{collections::BTreeSet, fs, time::UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::{
    app::{Error, error::broker_error},
    broker::{Engine, Kind},
    connector::{
        cluster::records::{self, ABSENT, PRELOAD_PROGRESS},
        record,
    },
    settings::Config,
    tools::resource_file::{Document, History},
};

/// Each pod of a Deployment has a new name, so only the latest starts are kept.
const MAX_STARTS: usize = 256;
const HOST_NAME_FILES: [&str; 2] = ["/proc/sys/kernel/hostname", "/etc/hostname"];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The resources whose creation has begun, and may still lack its policy or later revisions.
    pub creating: BTreeSet<String>,
    /// Present once a node has started with `PRELOAD_EXISTING=merge`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merged: Option<Merged>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Merged {
    /// The digest of the file that is in effect.
    file: u64,
    /// The last start of each node, oldest first.
    starts: Vec<Start>,
    pub history: History,
}

/// A node, and the file that it starts with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Start {
    node: String,
    /// The digest of the file's resources.
    file: u64,
    modified_ms: u64,
}

impl Start {
    pub fn new(config: &Config, port: u16, document: &Document) -> Self {
        let mut node = config.connector.node_id.clone();
        if node.is_empty() {
            let host = HOST_NAME_FILES.iter().find_map(|path| fs::read_to_string(path).ok()).unwrap_or_default();
            node = format!("{}:{port}", host.trim());
        }

        let modified = fs::metadata(&config.preload.file).and_then(|file| file.modified()).unwrap_or(UNIX_EPOCH);
        let modified_ms = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        let file = SipHasher13::new().hash(serde_json::json!(History::of(document)).to_string().as_bytes());
        Self { node, file, modified_ms }
    }
}

impl Merged {
    /// Takes the first file for applied, because nothing tells its changes from those that were made by hand.
    pub fn first(start: &Start, document: &Document) -> Self {
        Self { file: start.file, starts: vec![start.clone()], history: History::of(document) }
    }

    /// Whether the node has started with this very file before, and another has replaced it since. The file of a reverted commit
    /// has the same content, but is new to the node.
    pub fn is_outdated(&self, start: &Start) -> bool {
        self.file != start.file && self.starts.contains(start)
    }

    /// Puts a node's file into effect.
    pub fn begin(&mut self, start: &Start, document: &Document) {
        self.file = start.file;
        self.history.add(document);

        if !self.starts.contains(start) {
            self.starts.retain(|earlier| earlier.node != start.node);
            self.starts.push(start.clone());
            self.starts.drain(..self.starts.len().saturating_sub(MAX_STARTS));
        }
    }
}

/// The record as it was last read or written.
pub(super) struct Stored {
    pub progress: Progress,
    version: u64,
}

impl Stored {
    pub async fn read(broker: &dyn Engine) -> Result<Self, Error> {
        Ok(match broker.get(Kind::System, PRELOAD_PROGRESS).await? {
            Some(found) => Self { progress: record::decode(&found).map_err(broker_error)?, version: found.version },
            None => Self { progress: Progress::default(), version: ABSENT },
        })
    }

    /// Fails with a conflict if another node has written the record since. Writes nothing if nothing differs.
    pub async fn replace(&mut self, broker: &dyn Engine, progress: &Progress) -> Result<(), Error> {
        if *progress != self.progress {
            let is_empty = *progress == Progress::default();
            let body = (!is_empty).then(|| record::encode(progress)).transpose().map_err(broker_error)?;
            let version = broker.change(records::change(PRELOAD_PROGRESS, self.version, body)).await?;

            self.version = if is_empty { ABSENT } else { version };
            self.progress = progress.clone();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Record;

    #[test]
    fn the_record_matches_its_fixture() {
        let body = fs::read_to_string("tests/formats/preload-progress.json").unwrap();
        let stored = Record { name: PRELOAD_PROGRESS.into(), version: 1, body: body.clone().into() };
        let progress: Progress = record::decode(&stored).unwrap();
        assert_eq!(record::encode(&progress).unwrap(), body.trim_end());
    }
}
