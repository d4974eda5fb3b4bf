//! Reads an archive into an empty broker.

use std::{collections::HashMap, io::Read};

use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::mpsc;

use super::{
    Error, NeededKeys, Summary,
    archive::{Frame, Reader},
    catalog::{Catalog, Group, KINDS},
    item::{Item, corrupt},
    target::Target,
};
use crate::{
    broker::{
        Engine, Kind, QueueConfig, Record,
        engine::bulk::{Attempts, Batch, Holder},
    },
    connector::{Stored, addressed, data_id, record, resources::policies::Stored as StoredPolicy},
    model::{EncodedMessage, labels::PAUSED_LABEL},
};

pub(crate) struct Restored {
    pub summary: Summary,
    /// Unacknowledged messages that are past their subscription's retention period, counted per subscription.
    pub expired: u64,
    /// The push and export subscriptions that the restore paused.
    pub paused: u64,
    pub keys: NeededKeys,
    /// Describes each grant of the IAM policies.
    pub grants: Vec<String>,
}

/// Restores an archive. The broker is not changed until the archive's topics, subscriptions and snapshots have been read.
/// `announce` then gets the keys of those topics.
pub(crate) async fn restore(
    archive: Reader<impl Read + Send + 'static>,
    broker: &dyn Engine,
    pauses: bool,
    announce: impl FnOnce(&NeededKeys),
) -> Result<Restored, Error> {
    let source = Source::open(archive, broker.now_ms(), pauses).await?;
    announce(&source.keys);
    let mut target = Target::claim(broker).await?;
    let result = match copy(source, &mut target).await {
        Ok(restored) => target.commit().await.map(|()| restored).map_err(Error::from),
        failed => failed,
    };
    // Another restore causes all kinds of errors in this one.
    if result.is_err()
        && let Err(cause @ Error::Rejected(_)) = target.check_claim().await
    {
        return Err(cause);
    }
    result.map_err(|error| Error::Incomplete(error.into()))
}

/// Does everything but the commit.
pub(super) async fn copy(mut source: Source, target: &mut Target<'_>) -> Result<Restored, Error> {
    target.clear().await?;
    while let Some((kind, record)) = source.record().await? {
        target.put(kind, record).await?;
    }
    while let Some(group) = source.topic().await? {
        let (topic, mut import, mut has_addressed) = (target.open(&group).await?, None, false);
        let bulk = target.broker.bulk();
        while let Some(batch) = source.batch().await? {
            target.check_claim().await?;
            has_addressed |= batch.messages.iter().any(|message| EncodedMessage::recipient_of(message.wire()).is_some());
            if batch.messages.iter().any(EncodedMessage::is_encrypted) {
                target.exclude_older_releases()?;
            }
            import.get_or_insert_with(|| bulk.import(group.scope.clone())).write(&batch).await?;
        }
        if let Some(import) = import {
            import.finish().await?;
        }
        if has_addressed {
            addressed::mark(target.broker, &group.name).await?;
        }
        target.close(&group, &topic).await?;
    }
    let restored = source.end().await?;
    target.check_claim().await?;
    data_id::restore(target.broker, restored.summary.data_id).await?;
    Ok(restored)
}

/// Reads and validates an archive as a restore at `now_ms` would, without a broker.
pub(crate) async fn rehearse(archive: Reader<impl Read + Send + 'static>, now_ms: u64, pauses: bool) -> Result<Restored, Error> {
    let mut source = Source::open(archive, now_ms, pauses).await?;
    while source.record().await?.is_some() {}
    while source.topic().await?.is_some() {
        while source.batch().await?.is_some() {}
    }
    source.end().await
}

/// The contents of an archive in order. Each method returns `None` if the next item is of another type.
///
/// Resources get new incarnations. Sequences and leases are not restored, so an ack ID from the source could otherwise acknowledge
/// a different message.
pub(super) struct Source {
    frames: mpsc::Receiver<Result<Frame<Item>, Error>>,
    peeked: Option<Frame<Item>>,
    /// The topics that have not been read yet.
    pub catalog: Catalog,
    incarnations: HashMap<u64, u64>,
    /// The queues of the current topic, and its latest publish time.
    queues: HashMap<u64, QueueConfig>,
    latest_ms: u64,
    now_ms: u64,
    expired: u64,
    paused: u64,
    keys: NeededKeys,
    grants: Vec<String>,
}

impl Source {
    pub async fn open(mut archive: Reader<impl Read + Send + 'static>, now_ms: u64, pauses: bool) -> Result<Self, Error> {
        let (sender, frames) = mpsc::channel(1);
        // Not a blocking task, which would keep the process alive while it waits for standard input.
        std::thread::Builder::new().name("archive".into()).spawn(move || {
            loop {
                let frame = archive.frame().and_then(|frame| match frame {
                    Frame::Item(payload) => Item::decode(&payload).map(Frame::Item),
                    Frame::End(summary) => Ok(Frame::End(summary)),
                });
                let last = !matches!(frame, Ok(Frame::Item(_)));
                if sender.blocking_send(frame).is_err() || last {
                    return;
                }
            }
        })?;
        let (catalog, incarnations, queues, keys, grants) = Default::default();
        let mut source = Self {
            frames,
            peeked: None,
            catalog,
            incarnations,
            queues,
            latest_ms: 0,
            now_ms,
            expired: 0,
            paused: 0,
            keys,
            grants,
        };
        while let Some(Item::Record(kind, record)) =
            source.next_if(|item| matches!(item, Item::Record(kind, _) if KINDS.contains(kind))).await?
        {
            let mut record = source.renumber(kind, record)?;
            if pauses && kind == Kind::Subscription {
                source.pause(&mut record)?;
            }
            if kind == Kind::Topic {
                source.keys.add_topic(&record::decode(&record)?);
            }
            source.catalog.add(kind, record)?;
        }
        Ok(source)
    }

    async fn next(&mut self) -> Result<Frame<Item>, Error> {
        match self.peeked.take() {
            Some(frame) => Ok(frame),
            None => self.frames.recv().await.ok_or_else(|| corrupt("it cannot be decoded"))?,
        }
    }

    async fn next_if(&mut self, wanted: fn(&Item) -> bool) -> Result<Option<Item>, Error> {
        match self.next().await? {
            Frame::Item(item) if wanted(&item) => return Ok(Some(item)),
            frame => self.peeked = Some(frame),
        }
        Ok(None)
    }

    /// Edits the JSON directly, to preserve fields that this release does not know.
    fn renumber(&mut self, kind: Kind, stored: Record) -> Result<Record, Error> {
        record::decode::<IgnoredAny>(&stored)?;
        if matches!(kind, Kind::Schema | Kind::System) {
            return Ok(stored);
        }
        let mut document: Value = serde_json::from_slice(&stored.body).map_err(corrupt)?;
        for field in ["/resource/incarnation", "/resource/topic_incarnation"] {
            // A policy may belong to a schema, which keeps its incarnation.
            if let Some(value) = document.pointer_mut(field)
                && let Some(old) = value.as_u64().filter(|old| kind != Kind::Policy || self.incarnations.contains_key(old))
            {
                *value = (*self.incarnations.entry(old).or_insert_with(|| rand::random::<u64>().max(1))).into();
            }
        }
        Ok(Record { body: document.to_string().into(), ..stored })
    }

    /// Pauses a subscription if it pushes or exports.
    fn pause(&mut self, subscription: &mut Record) -> Result<(), Error> {
        if !record::decode::<Stored>(subscription)?.is_sending() {
            return Ok(());
        }

        let mut document: Value = serde_json::from_slice(&subscription.body).map_err(corrupt)?;
        document["resource"]["labels"][PAUSED_LABEL] = "true".into();
        subscription.body = document.to_string().into();
        self.paused += 1;
        Ok(())
    }

    fn incarnation(&self, old: u64) -> Result<u64, Error> {
        self.incarnations.get(&old).copied().ok_or_else(|| corrupt("it has messages of an unknown resource"))
    }

    /// A schema, a policy or a key.
    pub async fn record(&mut self) -> Result<Option<(Kind, Record)>, Error> {
        let item = self.next_if(|item| matches!(item, Item::Record(kind, _) if !KINDS.contains(kind))).await?;
        let Some(Item::Record(kind, record)) = item else { return Ok(None) };
        // A corrupt policy grants nothing, and must not stop the restore.
        if kind == Kind::Policy
            && let Ok(stored) = record::decode::<StoredPolicy>(&record)
        {
            self.grants.extend(stored.policy.describe_grants(&record.name));
        }
        Ok(Some((kind, self.renumber(kind, record)?)))
    }

    pub async fn topic(&mut self) -> Result<Option<Group>, Error> {
        let Some(Item::Topic(old)) = self.next_if(|item| matches!(item, Item::Topic(_))).await? else { return Ok(None) };
        let mut group = self.catalog.0.remove(&self.incarnation(old)?).ok_or_else(|| corrupt("it has a topic twice"))?;
        let queues = std::mem::take(&mut group.scope.queues);
        group.scope.queues = queues.into_iter().map(|(config, filter)| (group.extend_retention(config), filter)).collect();

        self.queues = group.scope.queues.iter().map(|(config, _)| (config.queue.incarnation, config.clone())).collect();
        self.latest_ms = 0;
        Ok(Some(group))
    }

    /// A batch that agrees with the settings of its queues. Those were read earlier in the backup, and may have changed.
    pub async fn batch(&mut self) -> Result<Option<Batch>, Error> {
        let Some(Item::Batch(mut batch)) = self.next_if(|item| matches!(item, Item::Batch(_))).await? else { return Ok(None) };
        batch.messages.iter().for_each(|message| self.keys.add_message(message.wire()));
        for time_ms in &mut batch.published_ms {
            // Only a source whose clock was set back has times that decrease.
            self.latest_ms = self.latest_ms.max(*time_ms);
            *time_ms = self.latest_ms;
        }
        let queue = |old| self.queues.get(&self.incarnation(old)?).ok_or_else(|| corrupt("a subscription has the wrong topic"));
        let mut expired = 0;
        for (holder, members) in std::mem::take(&mut batch.holders) {
            let holder = match holder {
                Holder::Topic => holder,
                Holder::Unacked(old) => {
                    let limit_ms = self.now_ms.saturating_sub(queue(old)?.retention_ms);
                    expired += members.iter().take_while(|at| batch.published_ms[*at] <= limit_ms).count() as u64;
                    Holder::Unacked(self.incarnation(old)?)
                }
                Holder::Acked(old) if !queue(old)?.retain_acked => continue,
                Holder::Acked(old) => Holder::Acked(self.incarnation(old)?),
                Holder::Snapshot(old) => Holder::Snapshot(self.incarnation(old)?),
                Holder::SnapshotTail(old) => Holder::SnapshotTail(self.incarnation(old)?),
            };
            batch.holders.insert(holder, members);
        }
        for ((old, at), attempts) in std::mem::take(&mut batch.attempts) {
            let (id, has_policy) = (self.incarnation(old)?, queue(old)?.max_delivery_attempts.is_some());
            if batch.held_by(Holder::Unacked(id)).contains(at) {
                batch
                    .attempts
                    .insert((id, at), if has_policy { attempts } else { Attempts { counted: 0, dead: false, ..attempts } });
            }
        }
        self.expired += expired;
        Ok(Some(batch))
    }

    pub async fn end(mut self) -> Result<Restored, Error> {
        match self.next().await? {
            Frame::End(summary) if self.catalog.0.is_empty() => {
                Ok(Restored { summary, expired: self.expired, paused: self.paused, keys: self.keys, grants: self.grants })
            }
            _ => Err(corrupt("its contents are incomplete or out of order")),
        }
    }
}
