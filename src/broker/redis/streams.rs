//! Plain Redis streams for applications. Their names have no hash tag, so in a Cluster each has a slot of its own.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use redis::{Cmd, FromRedisValue, Value, cmd, from_redis_value};

use super::{
    calls,
    connection::Dedicated,
    executor::{Destination, Executor},
    keys,
    slots::slot_of,
};
use crate::{
    broker::{
        EngineError,
        engine::streams::{Direction, Entry, Fields, Group, NativeStream, Status},
    },
    model::limits::MAX_REQUEST_BYTES,
};

/// After this long, another node takes over from one that has failed.
const LOCK_TTL_MS: u64 = 10_000;
const BLOCK_MS: u64 = 2000;
/// Used while a blocking read is not possible.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Lua can pass only a few thousand arguments to the `XADD` that rejects an entry.
const MAX_FIELDS: usize = 1000;

pub struct RedisStream {
    executor: Arc<Executor>,
    direction: Direction,
    key: String,
    lock: String,
    rejects: String,
    owner: String,
    blocking: Dedicated,
}

fn decode<T: FromRedisValue>(value: Value) -> Result<T, EngineError> {
    from_redis_value(value).map_err(|_| EngineError::Corrupt("unexpected response to a stream command".into()))
}

impl RedisStream {
    pub fn new(executor: Arc<Executor>, direction: Direction, channel: &str) -> Self {
        let key = keys::stream(direction, channel);
        let (lock, rejects) = (keys::stream_lock(&key), keys::rejects(channel));
        Self { executor, direction, key, lock, rejects, owner: rand::random::<u64>().to_string(), blocking: Dedicated::default() }
    }

    async fn call(&self, stream: &str, command: Cmd) -> Result<Value, EngineError> {
        self.executor.query(stream, &command).await
    }

    async fn add(&self, stream: &str, needs_lock: bool, entries: &[Fields]) -> Result<bool, EngineError> {
        let lock = keys::stream_lock(stream);
        let keys = [stream, &lock];
        let to = Destination::exactly(if needs_lock { &keys } else { &keys[..1] });

        let add = self.executor.durably(async |writer| {
            // The wait needs a key with a hash tag, which the stream's name lacks.
            writer.cover_unless_behind(&lock).await?;
            writer.run(to, calls::AppendToStream { owner: &self.owner, entries }).await
        });
        add.await
    }
}

#[async_trait]
impl NativeStream for RedisStream {
    async fn lock(&self) -> Result<Option<u64>, EngineError> {
        let call = calls::LockStream { owner: &self.owner, ttl_ms: LOCK_TTL_MS, trim: self.direction == Direction::Outbound };
        self.executor.run(Destination::exactly(&[&self.key, &self.lock]), call).await
    }

    async fn status(&self) -> Result<Status, EngineError> {
        let (mut count, mut list) = (cmd("XLEN"), cmd("XINFO"));
        count.arg(&self.key);
        list.arg("GROUPS").arg(&self.key);
        let length: u64 = decode(self.call(&self.key, count).await?)?;
        // XINFO fails if the key does not exist.
        let rows: Vec<Value> = if length == 0 { Vec::new() } else { decode(self.call(&self.key, list).await?)? };
        let mut groups = Vec::new();
        for row in rows {
            let mut row: HashMap<String, Value> = decode(row)?;
            let mut field = |name: &str| row.remove(name).unwrap_or(Value::Nil);
            let name = String::from_utf8_lossy(&decode::<Vec<u8>>(field("name"))?).into_owned();
            groups.push(Group { name, last_read: decode(field("last-delivered-id"))?, pending: decode(field("pending"))? });
        }
        Ok(Status { length, groups })
    }

    async fn unlock(&self) -> Result<(), EngineError> {
        self.executor.run(Destination::exactly(&[&self.key, &self.lock]), calls::UnlockStream { owner: &self.owner }).await
    }

    async fn append(&self, entries: &[Fields]) -> Result<bool, EngineError> {
        self.add(&self.key, true, entries).await
    }

    async fn read(&self, max_entries: usize, max_bytes: usize) -> Result<Result<Vec<Entry>, usize>, EngineError> {
        let call = calls::ReadStream { max_entries, max_bytes, max_entry_fields: MAX_FIELDS, max_entry_bytes: MAX_REQUEST_BYTES };
        let page = self.executor.run(Destination::exactly(&[&self.key]), call).await?;
        Ok(page.needed_bytes.map_or(Ok(page.entries), |bytes| Err(bytes as usize)))
    }

    async fn wait(&mut self) {
        let mut read = cmd("XREAD");
        read.arg("COUNT").arg(1).arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(&self.key).arg(0);
        if let Err(error) = self.executor.shards.block(slot_of(&self.key), &mut self.blocking, read).await {
            tracing::debug!(%error, "cannot block on the stream; polling instead");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn reject(&self, entries: &[Fields]) -> Result<(), EngineError> {
        self.add(&self.rejects, false, entries).await.map(drop)
    }

    async fn remove(&self, ids: &[String]) -> Result<(), EngineError> {
        // By ID rather than by range: after a failover, new entries can have lower IDs than those that were read.
        let mut delete = cmd("XDEL");
        delete.arg(&self.key).arg(ids);
        self.call(&self.key, delete).await.map(drop)
    }
}
