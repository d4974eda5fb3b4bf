//! A look at one subscription's keys, for an operator. It changes nothing that is not due anyway.

use std::{fmt::Write, sync::Arc};

use bytes::Bytes;
use redis::{Cmd, cmd};

use super::{
    codec::{Reader, Set},
    keys,
    keys::queue_of,
    node::Node,
};
use crate::broker::{EngineError, common::url_file::BrokerUrl};

type KeyName = fn(&str) -> String;

/// The keys of a queue, what they hold, and the command that counts it.
const KEYS: [(KeyName, &str, &str); 13] = [
    (keys::index, "chunks in the index", "XLEN"),
    (keys::chunks, "chunks in delivery", "HLEN"),
    (keys::deadlines, "chunks with leases", "ZCARD"),
    (keys::retries, "messages delivered before", "HLEN"),
    (keys::ready, "ready for redelivery", "LLEN"),
    (keys::delayed, "waiting for their backoff", "ZCARD"),
    (keys::dead_letters, "dead letters", "ZCARD"),
    (keys::ordering_keys, "ordering keys in use", "HLEN"),
    (keys::blocked_keys, "ordering keys in backoff", "ZCARD"),
    (keys::gone, "chunks with messages gone for good", "HLEN"),
    (keys::set_aside, "chunks with messages set aside by a seek", "HLEN"),
    (keys::settled_leases, "settled redeliveries remembered", "HLEN"),
    (keys::waiting_nodes, "nodes that wait for messages", "ZCARD"),
];
/// Leases shown; an operator at night reads no more.
const MAX_LEASES: usize = 50;

/// Describes a subscription, named in full.
///
/// # Errors
/// [`EngineError::Gone`] when there is none of this name, otherwise what keeps the servers from being read.
pub(crate) async fn describe_subscription(url: BrokerUrl<'_>, subscription: &str) -> Result<String, EngineError> {
    let node = Node::connect_to_read(url).await?;
    let mut out = String::new();
    for key in keys_of(&node, subscription).await? {
        describe(&node, subscription, &key, &mut out).await?;
    }
    node.executor.shards.close();
    if out.is_empty() { Err(EngineError::Gone) } else { Ok(out) }
}

/// The queues registered under a name: one, or two for a moment while one is deleted and made anew.
async fn keys_of(node: &Node, subscription: &str) -> Result<Vec<String>, EngineError> {
    let registry = node.executor.read_hash::<String>(keys::REGISTRY).await?;
    Ok(registry.into_iter().filter(|(key, name)| name == subscription && queue_of(key).is_some()).map(|(key, _)| key).collect())
}

async fn describe(node: &Arc<Node>, subscription: &str, key: &str, out: &mut String) -> Result<(), EngineError> {
    let view = node.queues.view_at(key).ok_or(EngineError::Gone)?;
    let stats = node.queues.stats(&view.queue).await?;
    let now_ms = node.executor.clock.now_ms();
    let mut line = |name: &str, value: String| {
        // Writing to a string does not fail.
        let _ = writeln!(out, "{name:<42} {value}");
    };
    line("subscription", subscription.to_owned());
    line("key", format!("{key} in slot {}", view.slot));
    line("unacknowledged", format!("{} messages, {} bytes", stats.undelivered_messages, stats.backlog_bytes));
    line("leased", stats.outstanding_messages.to_string());
    let oldest = stats.oldest_unacked_ms.map(|ms| format!("published {} s ago", now_ms.saturating_sub(ms) / 1000));
    line("oldest unacknowledged message", oldest.unwrap_or_else(|| "none".to_owned()));
    line("acknowledged and kept for seeking", stats.retained_acked_messages.to_string());
    let counts = KEYS.map(|(name, _, count)| {
        let mut command = cmd(count);
        command.arg(name(key));
        command
    });
    let counts: Vec<u64> = node.executor.query_all(key, counts.into()).await?;
    for ((name, what, _), count) in KEYS.iter().zip(&counts) {
        line(what, format!("{count:<10} {}", name(key)));
    }
    let mut leases = leases(node, key).await?;
    leases.sort();
    for lease in leases.iter().take(MAX_LEASES) {
        let left = lease.deadline_ms as i64 - now_ms as i64;
        let what = format!("{} messages of chunk {} for node {}", lease.count, lease.chunk, lease.node);
        line(&format!("lease {}", lease.number), format!("{what}, {:.1} s left", left as f64 / 1000.0));
    }
    if leases.len() > MAX_LEASES {
        line("further leases", (leases.len() - MAX_LEASES).to_string());
    }
    Ok(())
}

/// A lease as it is stored; the first to end comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lease {
    deadline_ms: u64,
    number: u64,
    chunk: u64,
    node: String,
    count: usize,
}

async fn leases(node: &Node, key: &str) -> Result<Vec<Lease>, EngineError> {
    let mut first: Cmd = cmd("ZRANGE");
    first.arg(keys::deadlines(key)).arg(0).arg(MAX_LEASES);
    let due: Vec<String> = node.executor.query(key, &first).await?;
    let mut leases = Vec::new();
    for chunk in due {
        let mut get = cmd("HGET");
        get.arg(keys::chunks(key)).arg(&chunk);
        if let Some(stored) = node.executor.query::<Option<Bytes>>(key, &get).await? {
            read_leases(&stored, chunk.parse().unwrap_or(0), &mut leases)?;
        }
    }
    Ok(leases)
}

/// Reads what `lua/queue.lua` writes as `CHUNK` and `LEASE`.
fn read_leases(stored: &[u8], chunk: u64, into: &mut Vec<Lease>) -> Result<(), EngineError> {
    let mut from = Reader(stored);
    from.bytes(8 + 2 + 2 + 4 + 8 + 8 + 1)?;
    let keys = usize::from(from.u16()?);
    from.bytes(keys)?;
    while !from.is_empty() {
        let number = from.u64()?;
        let node = hex::encode(&from.bytes(8)?[..4]);
        from.u64()?;
        let deadline_ms = from.u64()?;
        from.u8()?;
        let count = Set::read(&mut from)?.iter().count();
        into.push(Lease { deadline_ms, number, chunk, node, count });
    }
    Ok(())
}
