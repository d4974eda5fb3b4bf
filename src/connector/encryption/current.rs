//! The versions that encrypt a node's new messages, for the commands that change the file of keys.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Encryption, cipher::Version, keys::View};
use crate::connector::ConnectorError;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CurrentVersion {
    pub key: String,
    pub version: u32,
    /// In hexadecimal.
    pub id: String,
}

impl View {
    /// Leaves out the keys that the node cannot encrypt with.
    pub(super) fn current_versions(&self) -> impl Iterator<Item = Arc<Version>> {
        self.keys.file.keys.keys().filter_map(|name| self.newest_shared(name))
    }
}

impl Encryption {
    pub(in crate::connector) async fn current_versions(&self) -> Result<Vec<CurrentVersion>, ConnectorError> {
        let view = self.refresh(Duration::ZERO).await?;
        let labels = view.current_versions().map(|version| version.label.clone());
        Ok(labels.map(|label| CurrentVersion { key: label.name, version: label.version, id: hex::encode(label.id) }).collect())
    }
}
