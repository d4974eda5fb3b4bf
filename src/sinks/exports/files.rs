//! Cloud Storage subscriptions. A file is built in memory, from messages that stay leased, and is written in one piece.

pub(super) mod credentials;
mod format;
mod http;
pub(super) mod s3;
pub(super) mod store;

use std::time::Duration;

use chrono::{DateTime, Datelike, Timelike};
use rand::distr::{Alphanumeric, SampleString};
use tokio::time::Instant;

use self::format::{Contents, Format};
use super::{
    Job, WRITE_TIMEOUT,
    outcomes::{Outcome, Outcomes},
};
use crate::{
    broker::Leased,
    connector::schemas::export::SchemaLookup,
    model::export::{CloudStorage, Fault, FaultKind},
    rules::file_name::{RANDOM_CHARACTERS, file_name},
};

/// The files of the messages that the sink keeps.
#[derive(Default)]
pub(super) struct OpenFiles {
    files: Vec<File>,
    /// The file of each message, in the order of the batch. Messages that are in no file have `None`.
    owners: Vec<Option<u64>>,
    next_id: u64,
}

struct File {
    id: u64,
    /// The ID of the schema revision, or empty.
    revision: String,
    opened_at_ms: u64,
    due_at: Instant,
    is_full: bool,
    contents: Contents,
}

impl OpenFiles {
    pub fn due_at(&self) -> Option<Instant> {
        self.files.iter().map(|file| file.due_at).min()
    }

    /// Adds a record to the open file of its revision, or to a new one. Returns the file's ID.
    fn add(&mut self, format: &Format, revision: Option<usize>, record: &[u8], now_ms: u64) -> Result<u64, String> {
        let (config, revision_id) = (&format.config, format.revision_id(revision));
        let limit = |limit: i64| usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        // Only the last file can be open if messages are ordered, so that files are written in the order of their messages.
        let first = if format.is_ordered { self.files.len().saturating_sub(1) } else { 0 };
        let mut open = (first..self.files.len()).rev().find(|at| self.files[*at].revision == revision_id);
        if let Some(file) = open.map(|at| &mut self.files[at]) {
            file.is_full |= file.contents.size() + record.len() > limit(config.max_bytes);
            open = open.filter(|_| !file.is_full);
        }
        let at = match open {
            Some(at) => at,
            None => {
                let (id, contents) = (self.next_id, format.open(revision)?);
                self.next_id += 1;
                self.files.last_mut().into_iter().for_each(|last| last.is_full |= format.is_ordered);
                let due_at = Instant::now() + Duration::from_millis(config.max_duration.unsigned_abs());
                self.files.push(File {
                    id,
                    revision: revision_id.into(),
                    opened_at_ms: now_ms,
                    due_at,
                    is_full: false,
                    contents,
                });
                self.files.len() - 1
            }
        };
        let file = &mut self.files[at];
        file.contents.push(record);
        file.is_full = file.contents.size() >= limit(config.max_bytes) || file.contents.records() >= limit(config.max_messages);
        Ok(file.id)
    }
}

fn uses_topic_schema(config: &CloudStorage) -> bool {
    config.avro_config.is_some_and(|avro| avro.use_topic_schema)
}

async fn format(job: Job<'_>, config: &CloudStorage, messages: &[Leased]) -> Result<Format, Fault> {
    let schema = job.topic_schema(uses_topic_schema(config), messages).await?;
    let (subscription, is_ordered) = (job.subscription.name.clone(), job.subscription.enable_message_ordering);
    Ok(Format { config: config.clone(), schema, subscription, is_ordered })
}

fn name(config: &CloudStorage, time_ms: u64) -> Result<String, Fault> {
    let time = DateTime::from_timestamp_millis(time_ms as i64).unwrap_or_default();
    let time = [time.year().unsigned_abs(), time.month(), time.day(), time.hour(), time.minute(), time.second()];
    let random = Alphanumeric.sample_string(&mut rand::rng(), RANDOM_CHARACTERS);
    file_name(config, time, &random).map_err(|(field, why)| FaultKind::PermissionDenied.because(format!("{field}: {why}")))
}

pub(super) async fn check(job: Job<'_>, config: &CloudStorage) -> Result<(), Fault> {
    let store = job.exports.mapping.read().bucket(config, job.subscription.name.project())?;
    store.check(&name(config, job.broker.now_ms())?).await?;
    if uses_topic_schema(config) && matches!(job.find_schema(&[]).await?, SchemaLookup::TopicDeleted) {
        return Ok(());
    }
    let format = format(job, config, &[]).await?;
    job.encode(move || format.check()).await
}

/// Adds the new messages to their files, and writes the files that are due, or all if `must_close` is set.
pub(super) async fn write(
    job: Job<'_>,
    config: &CloudStorage,
    open: &mut OpenFiles,
    messages: &[Leased],
    must_close: bool,
    outcomes: &mut Outcomes,
) -> Result<(), Fault> {
    if messages.len() > open.owners.len() {
        let (format, now_ms) = (format(job, config, messages).await?, job.broker.now_ms());
        let new: Vec<_> = messages[open.owners.len()..].iter().map(|leased| leased.message.clone()).collect();
        let (mut files, mut decided) = (std::mem::take(open), Outcomes::new(messages.len(), format.is_ordered));
        (*open, *outcomes) = job
            .encode(move || {
                format.check()?;
                let mut record = Vec::new();
                for stored in new {
                    let (index, mut owner) = (files.owners.len(), None);
                    if !decided.is_blocked(index, &stored) {
                        record.clear();
                        match format
                            .record(&stored, &mut record)
                            .and_then(|revision| files.add(&format, revision, &record, now_ms))
                        {
                            Ok(id) => owner = Some(id),
                            Err(reason) => decided.fail(index, &stored, &reason),
                        }
                    }
                    files.owners.push(owner);
                }
                Ok((files, decided))
            })
            .await?;
    }
    // A failed message is redelivered only after the earlier ones of its ordering key are acknowledged.
    let (must_close, now) = (must_close || outcomes.blocks_any(), Instant::now());
    let due: Vec<_> = open.files.extract_if(.., |file| must_close || file.is_full || file.due_at <= now).collect();
    for File { id, opened_at_ms, contents, .. } in due {
        if job.stop.is_cancelled() {
            return Err(FaultKind::Unavailable.because("the worker stopped"));
        }
        // The file has been open for up to ten minutes, in which a seek may have purged its messages.
        if let Some(first) = open.owners.iter().position(|owner| *owner == Some(id))
            && !job.is_leased(&messages[first]).await
        {
            *open = OpenFiles::default();
            outcomes.is_abandoned = true;
            return Ok(());
        }
        let store = job.exports.mapping.read().bucket(config, job.subscription.name.project())?;
        job.within(WRITE_TIMEOUT, store.put(&name(config, opened_at_ms)?, contents.finish())).await?;
        for (owner, outcome) in open.owners.iter_mut().zip(&mut outcomes.all).filter(|(owner, _)| **owner == Some(id)) {
            (*owner, *outcome) = (None, Outcome::Written);
        }
    }
    open.owners.retain(Option::is_some);
    Ok(())
}
