//! What an installation remembers of its earlier files of keys.
//!
//! An older copy of the file still has the secrets of destroyed versions, and may have no default key. A node with that copy must
//! neither encrypt with those versions nor store plain text. Archives have this record, so that also holds after a restore.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Encryption, keys::View};
use crate::{
    broker::{EngineError, Kind},
    connector::{
        ConnectorError,
        cluster::records::{self, ABSENT, ENCRYPTION_HISTORY},
        record,
        retry_budget::{unless_conflict, update_record},
    },
    model::encryption::KeyId,
};

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    pub destroyed: BTreeSet<KeyId>,
    /// The last default key that every node had.
    pub default_key: Option<String>,
    /// No node may encrypt with these, because they are about to be destroyed. Their messages may still be needed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub retired: BTreeSet<KeyId>,
}

impl View {
    /// The history, together with what this node's file adds to it.
    fn next_history(&self) -> History {
        let mut next = History::clone(&self.history);
        next.destroyed.extend(self.keys.destroyed.iter().chain(&self.agreement.ledger.swept));

        // While the nodes disagree, each would overwrite what the other has written.
        match &self.keys.file.default_key {
            Some(name) if next.default_key.is_some() && self.has_other_default_than(name) => {}
            Some(name) if self.newest_shared(name).is_some() => next.default_key = Some(name.clone()),
            None if self.keys.file.allows_plain_text && !self.has_any_other_default() => next.default_key = None,
            _ => {}
        }
        next
    }
}

impl Encryption {
    /// Keeps every node from encrypting with the version, including one that is stopped and returns with an older file.
    pub async fn retire(&self, id: KeyId) -> Result<(), ConnectorError> {
        let view = self.refresh(Duration::ZERO).await?;
        if view.current_versions().any(|version| version.label.id == id) {
            return Err(ConnectorError::Key("This version still encrypts new messages. Rotate its key first.".into()));
        }

        update_record(|| async move {
            let (mut history, version) = self.read_history().await?;
            history.retired.insert(id);

            let body = record::encode(&history)?;
            unless_conflict(records::write(self.broker.as_ref(), ENCRYPTION_HISTORY, version, body).await)
        })
        .await?;
        self.refresh(Duration::ZERO).await.map(drop)
    }

    /// Returns the record and its version.
    pub(super) async fn read_history(&self) -> Result<(History, u64), ConnectorError> {
        Ok(match self.broker.get(Kind::System, ENCRYPTION_HISTORY).await? {
            Some(found) => (record::decode(&found)?, found.version),
            None => (History::default(), ABSENT),
        })
    }

    /// `version` is that of the history in the view.
    pub(super) async fn extend_history(&self, version: u64) -> Result<(), ConnectorError> {
        let view = self.view();
        let next = view.next_history();
        if next == *view.history {
            return Ok(());
        }

        match records::write(self.broker.as_ref(), ENCRYPTION_HISTORY, version, record::encode(&next)?).await {
            Ok(_) => self.update_view(|view| view.history = Arc::new(next)),
            // The node must start on a full broker. The next reading tries again.
            Err(EngineError::Full(_) | EngineError::Conflict(_)) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_2_of_the_record_matches_its_fixture() {
        let history = History { destroyed: [[1; 8]].into(), default_key: None, retired: [[2; 8]].into() };
        let fixture = std::fs::read_to_string("tests/formats/encryption-history-revision-2.json").unwrap();
        assert_eq!(record::encode(&history).unwrap(), fixture.trim_end());
    }
}
