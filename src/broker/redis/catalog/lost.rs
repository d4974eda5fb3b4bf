//! Topics and queues that their server has lost, while the records on another one say that they are there: a server of a Cluster
//! that was started again without its data. They are opened again, empty, so that service goes on.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use redis::{Cmd, Value, cmd};

use super::{Catalog, notes::Note};
use crate::broker::{
    Change, Effect, EngineError, Event, Expect, Kind, Record,
    redis::{
        codec::foreign_data,
        keys,
        keys::{CATALOG, topic_key},
        queues::Reopen,
        slots::slot_of,
    },
};

fn opening_effect(note: &[u8]) -> Result<Effect, EngineError> {
    Note::read(note).map(|note| note.effect).map_err(|_| foreign_data(keys::OPENING_EFFECTS))
}

/// Whether a record belongs to a later resource of the same name than the one that `effect` opened.
fn is_of_successor(record: &Record, effect: &Effect) -> bool {
    let opened = match effect {
        Effect::OpenQueue(config) => config.queue.incarnation,
        Effect::OpenTopic(config) => config.topic.incarnation,
        _ => return false,
    };
    record.incarnation().is_some_and(|current| current != opened)
}

/// A queue that belongs in its topic's route, according to the catalog.
struct Attachment {
    name: String,
    queue: String,
    topic: String,
}

impl Attachment {
    fn read_command(&self) -> Cmd {
        cmd("HGET").arg(keys::route(&self.topic)).arg(&self.name).clone()
    }
}

impl Reopen for Catalog {
    fn reopen<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool, EngineError>> {
        Box::pin(self.open_again(key, false))
    }
}

impl Catalog {
    /// Repeats the change that last opened a topic or queue. Returns false if the catalog does not have it.
    async fn open_again(&self, key: &str, even_if_present: bool) -> Result<bool, EngineError> {
        let Some(note) = self.field::<Bytes>(keys::OPENING_EFFECTS, key).await? else { return Ok(false) };
        let Some(name) = self.field::<String>(keys::REGISTRY, key).await? else { return Ok(false) };
        let is_present = self.executor.exists(key).await?;
        if is_present && !even_if_present {
            return Ok(true);
        }

        let effect = opening_effect(&note)?;
        let kind = match &effect {
            Effect::OpenQueue(config) => {
                let topic = topic_key(&config.topic);
                if !self.executor.exists(&topic).await? && !self.reopen(&topic).await? {
                    return Ok(false);
                }
                Kind::Subscription
            }
            _ => Kind::Topic,
        };
        let Some(record) = self.get(kind, &name).await? else { return Ok(false) };

        // A change since the effect was read has opened the resource, and its settings must not be overwritten.
        if self.field(keys::OPENING_EFFECTS, key).await? != Some(note) {
            return Ok(true);
        }

        // Earlier releases left a lost queue registered when its subscription was deleted. Reopening it would take the
        // topic's messages from a new subscription of that name.
        if is_of_successor(&record, &effect) {
            for hash in [keys::OPENING_EFFECTS, keys::REGISTRY] {
                self.executor.essential_write("HDEL", hash, &[key]).await?;
            }
            return Ok(false);
        }

        let change = Change::new(kind, name.clone(), Expect::Version(record.version), Some(record.body), effect);
        match self.change(change).await {
            Ok(_) if !is_present => {
                tracing::warn!(name, "Redis lost this resource's data; it is reopened empty");
                Ok(true)
            }
            // After a conflict, another node has reopened or deleted it.
            Ok(_) | Err(EngineError::Conflict(_)) => Ok(true),
            Err(EngineError::Gone) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Has an error for each entry that cannot be decoded. Of the topics that are not registered, only `opening` has queues.
    async fn attachments(&self, opening: Option<&str>) -> Result<Vec<Result<Attachment, EngineError>>, EngineError> {
        let names: HashMap<String, String> = self.executor.read_hash(keys::REGISTRY).await?.into_iter().collect();
        let notes = self.executor.read_hash::<Bytes>(keys::OPENING_EFFECTS).await?;

        let attachment = |queue: String, note: &[u8]| {
            let Effect::OpenQueue(config) = opening_effect(note)? else { return Ok(None) };
            let topic = topic_key(&config.topic);
            let name = names.get(&queue).filter(|_| names.contains_key(&topic) || opening == Some(topic.as_str())).cloned();
            Ok(name.map(|name| Attachment { name, queue, topic }))
        };
        Ok(notes.into_iter().filter_map(|(queue, note)| attachment(queue, &note).transpose()).collect())
    }

    /// Attaches the queues that their topics lack. The shards of a Cluster can return from saves of different ages, and a topic
    /// would then confirm publishes without a subscription that the catalog has.
    pub async fn repair_routes(&self) -> Result<(), EngineError> {
        let attachments: Vec<Attachment> = self.attachments(None).await?.into_iter().flatten().collect();
        let reads = attachments.iter().map(|attachment| (slot_of(&attachment.topic), attachment.read_command())).collect();
        let mut routed: HashMap<usize, Value> = self.executor.shards.try_each(reads).await.into_iter().collect();

        let mut result = Ok(());
        for (at, attachment) in attachments.iter().enumerate() {
            let found = match routed.remove(&at) {
                // An ordinary call follows redirections. After one failure, the rest is left to the next attempt.
                None | Some(Value::ServerError(_)) if result.is_err() => continue,
                None | Some(Value::ServerError(_)) => self.executor.query(&attachment.topic, &attachment.read_command()).await,
                Some(value) => Ok(value),
            };

            match found {
                Ok(Value::BulkString(queue)) if queue == attachment.queue.as_bytes() => {}
                Ok(_) => result = result.and(self.open_again(&attachment.queue, true).await.map(drop)),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// The names and keys of a topic's subscriptions, according to the catalog.
    pub(super) async fn registered_route(&self, topic: &str) -> Result<Vec<(String, String)>, EngineError> {
        let attachments: Vec<Attachment> = self.attachments(Some(topic)).await?.into_iter().collect::<Result<_, _>>()?;
        Ok(attachments.into_iter().filter(|found| found.topic == topic).map(|found| (found.name, found.queue)).collect())
    }

    /// The key of a queue's topic according to the catalog, which outlasts the queue's own keys.
    pub(super) async fn registered_topic(&self, queue: &str) -> Result<Option<String>, EngineError> {
        let Some(note) = self.field::<Bytes>(keys::OPENING_EFFECTS, queue).await? else { return Ok(None) };
        let Effect::OpenQueue(config) = opening_effect(&note)? else { return Ok(None) };
        Ok(Some(topic_key(&config.topic)))
    }

    /// Logs an error if the catalog itself has been lost. Only its ID can show that.
    pub async fn check_id(&self) -> Result<(), EngineError> {
        let mut id = self.field::<String>(CATALOG, "id").await?;
        if id.is_none() {
            let new_id = format!("{:016x}", rand::random::<u64>());
            self.executor.essential_write("HSETNX", CATALOG, &["id", &new_id]).await?;
            id = self.field(CATALOG, "id").await?;
        }

        if let Some(id) = id
            && self.id.lock().replace(id.clone()).is_some_and(|known| known != id)
        {
            tracing::error!("Redis has lost all topics, subscriptions, snapshots and schemas: they have to be created again");
            // FLUSHALL closes no connection, so nothing else reports it.
            let _ = self.queues.events.send(Event::Reset);
        }
        Ok(())
    }
}
