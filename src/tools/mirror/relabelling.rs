//! Warns when copies get another schema revision than their originals.
//!
//! Google labels every message with the newest revision that it fits, and a publisher cannot choose another. That changes a
//! message that was written before a commit and is copied after it, such as a dead letter that is redriven to its topic.
//!
//! The schema is read after the copies are confirmed, so that a commit just before their publish is noticed too.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    names::{MAX_CACHED, REFRESH_INTERVAL},
    progress::Progress,
    schemas::{Catalog, Fingerprint},
};
use crate::{
    api::proto::rpc::Code,
    model::{
        EncodedMessage,
        limits::MAX_SCHEMA_REVISIONS,
        migration::{Revision, SCHEMA_REVISION},
    },
    tools::resource_file::Failure,
};

/// The schema revision that a received message names.
pub(super) fn revision_of(message: &Bytes) -> Option<Revision> {
    EncodedMessage::attribute_of(message, SCHEMA_REVISION)?;
    Revision::of(&EncodedMessage::scan_system(message.clone()).ok()?)
}

/// The check for one route whose destination labels the copies itself.
pub(super) struct Relabelling {
    from: Catalog,
    to: Catalog,
    /// The revisions of the originals that were copied since the last check.
    unchecked: Mutex<BTreeSet<Revision>>,
    added: Notify,
}

impl Relabelling {
    pub fn new(from: Catalog, to: Catalog) -> Self {
        Self { from, to, unchecked: Mutex::default(), added: Notify::new() }
    }

    /// Notes that the destination has confirmed the copy of a message with this revision.
    pub fn record(&self, revision: &Revision) {
        let mut unchecked = self.unchecked.lock();
        // Publishers can put any revision into their attributes.
        if unchecked.len() < MAX_SCHEMA_REVISIONS && !unchecked.contains(revision) {
            unchecked.insert(revision.clone());
            self.added.notify_one();
        }
    }

    /// Checks the recorded revisions, at most once per [`REFRESH_INTERVAL`], and a last time after `done`.
    pub async fn watch(&self, done: &CancellationToken, progress: &Progress) {
        let mut definitions = BTreeMap::new();
        loop {
            done.run_until_cancelled(self.added.notified()).await;
            let is_last = done.is_cancelled();
            let revisions = std::mem::take(&mut *self.unchecked.lock());

            if let Err(failure) = self.check(revisions, &mut definitions, progress).await {
                progress.tell(&failure.about("warning: cannot check whether copies keep their schema revision"));
                if failure.has_code(Code::PermissionDenied) {
                    return;
                }
            }
            if is_last {
                return;
            }

            done.run_until_cancelled(tokio::time::sleep(REFRESH_INTERVAL)).await;
        }
    }

    /// `definitions` caches the revisions of the side that the messages come from. One that it lacks is `None`.
    async fn check(
        &self,
        revisions: BTreeSet<Revision>,
        definitions: &mut BTreeMap<Revision, Option<Fingerprint>>,
        progress: &Progress,
    ) -> Result<(), Failure> {
        if revisions.is_empty() {
            return Ok(());
        }
        let Some((newest, definition)) = self.to.newest_revision(&progress.route.topic).await? else { return Ok(()) };
        if definitions.len() >= MAX_CACHED {
            definitions.clear();
        }

        let mut changed = Vec::new();
        for revision in revisions {
            let original = match definitions.get(&revision).cloned() {
                Some(cached) => cached,
                None => self.from.fingerprint_of(&revision).await?,
            };
            // A republished message can name a revision of the receiving side.
            if original.as_ref() != Some(&definition) && revision.id != newest.id {
                changed.push(revision.to_string());
            }
            definitions.insert(revision, original);
        }

        if !changed.is_empty() {
            progress.tell(&format!(
                "warning: messages with the schema revision {} were copied. The {} labels each copy that fits {newest} with that \
                 revision instead, so its subscribers may decode them differently",
                changed.join(", "),
                self.to.role
            ));
        }
        Ok(())
    }
}
