//! The names of keys and channels. `lua/keys.lua` has the same names for the function library.
//!
//! All keys of a topic or a queue share the hash tag `{project/id}`, hence one slot, and carry the
//! incarnation, so that nothing of an earlier one of the same name ever shows up. In a Cluster, a queue usually has its topic's
//! tag, and Q is `gcp.sub.{p/topic}:p/id:inc` (see `queues::lookup`).
//!
//! | key | type | holds |
//! |---|---|---|
//! | `gcp.sub.{p/id}:inc` = Q | hash | format version `v`, settings `c`, counters and cursor `s`, standing requests `h:node` |
//! | | | cursors of the scans in `lua/scans.lua`: `dy`, `dt`, `xa`, `xl`, `xr`, `xs` |
//! | | | when `lua/outages.lua` first and last kept leases in doubt: `od` |
//! | `Q:cx` | stream | the index: one entry a chunk (one append), its id the chunk's first sequence |
//! | `Q:p:id` | string | a chunk's messages back to back after a table of offsets; rewritten only by compaction |
//! | `Q:ch` | hash | chunks the cursor has passed and that are not done: counts and leases, each a set of messages |
//! | `Q:ls` | zset | those with leases, by the first deadline |
//! | `Q:rt` | hash | messages that failed or were given back: counts, where they wait |
//! | `Q:rd`, `Q:dl`, `Q:dd` | list, zset, zset | ready for redelivery; waiting for their backoff; dead letters |
//! | `Q:ky`, `Q:kl:key`, `Q:kf`, `Q:kw:session`, `Q:kb` | | ordering keys: owner, line, free and owned keys, blocked keys |
//! | `Q:gm`, `Q:mk` | hash | messages of chunks in the index that no seek brings back; that count as acknowledged since the last seek |
//! | `Q:pn`, `Q:sb` | zset, hash | who pins the index for a seek or a snapshot; publishes under way while a snapshot was taken |
//! | `Q:sc` | list | IDs of the payloads that a seek has copied, until it takes effect |
//! | `Q:sd`, `Q:so` | hash, zset | exactly-once: which lease acknowledged a redelivered message |
//! | `Q:wt` | zset | nodes with sessions that wait |
//! | `Q:cl` | hash | the latest sessions of each client: see `lua/clients.lua` |
//! | `gcp.topic.{p/id}:inc` = T | hash | last id and publish time, route version; `T:rt` attached queues; `T:cx`, `T:p:id` its log; `T:sns`, `T:sn:id` snapshots |
//! | `T:ps:id`, `T:ph:id` | string, hash | a shared payload and its holders: see `lua/payloads.lua` |
//! | `T:rh` | hash | publishes for which changes of the route wait |
//! | `T:dk`, `T:dx` | | duplicate detection: see `lua/deduplication.lua` |
//! | `T:du`, `T:di`, `Q:dp` | | publishes across slots: see `lua/unfinished.lua` |
//! | `gcp.catalog.{landline}` | hash | record versions, a name of its own; `:b:kind` bodies, `:n:kind` names, `:i` changes under way, `:c` cleanups, `:q` topics and queues, `:e` what opened them, `:p` colocated queues, `:nodes` |

use crate::broker::{QueueConfig, QueueRef, TopicRef, engine::streams::Direction};

/// The key of the catalog, which has all records. Its other keys start with it.
pub const CATALOG: &str = "gcp.catalog.{landline}";
pub const INTENTS: &str = "gcp.catalog.{landline}:i";
pub const CLEANUPS: &str = "gcp.catalog.{landline}:c";
pub const REGISTRY: &str = "gcp.catalog.{landline}:q";
pub const OPENING_EFFECTS: &str = "gcp.catalog.{landline}:e";
pub const PLACEMENTS: &str = "gcp.catalog.{landline}:p";
pub const NODES: &str = "gcp.catalog.{landline}:nodes";

/// The prefix of the channels by which nodes announce their builds.
pub const BUILD_CHANNELS: &str = "gcp.build:";

/// The sorted names of the records of one kind.
pub fn record_names(kind: &str) -> String {
    format!("{CATALOG}:n:{kind}")
}

/// Defines functions that append a suffix to the key of a queue or topic.
macro_rules! suffixed {
    ($($name:ident = $suffix:literal,)*) => {
        $(pub fn $name(base: &str) -> String {
            [base, $suffix].concat()
        })*
    };
}

suffixed! {
    // Of a queue or a topic.
    index = ":cx",
    absent = ":-",
    wait = ":wait",

    // Of a queue.
    chunks = ":ch",
    deadlines = ":ls",
    retries = ":rt",
    ready = ":rd",
    delayed = ":dl",
    dead_letters = ":dd",
    ordering_keys = ":ky",
    blocked_keys = ":kb",
    gone = ":gm",
    set_aside = ":mk",
    settled_leases = ":sd",
    waiting_nodes = ":wt",

    // Of a topic.
    route = ":rt",
    route_holds = ":rh",
    snapshots = ":sns",
    deduplication_records = ":dk",
    unfinished_publishes = ":di",
}

pub fn payload(base: &str, id: u64) -> String {
    format!("{base}:p:{id:016x}")
}

pub fn shared_payload(topic: &str, id: u64) -> String {
    format!("{topic}:ps:{id:016x}")
}

pub fn payload_holders(topic: &str, id: u64) -> String {
    format!("{topic}:ph:{id:016x}")
}

pub fn snapshot_name(id: u64) -> String {
    format!("{id:x}")
}

pub fn snapshot(topic: &str, name: &str) -> String {
    format!("{topic}:sn:{name}")
}

pub fn snapshot_lock(topic: &str, name: &str) -> String {
    format!("{topic}:sl:{name}")
}

/// The temporary key whose write shows whether a server syncs. The number selects its slot.
pub fn sync_test(number: u32) -> String {
    format!("gcp.sync-test.{{{number}}}")
}

/// The records of the kind that has this code.
pub fn bodies(kind: &str) -> String {
    format!("{CATALOG}:b:{kind}")
}

/// The plain stream that applications read or write.
pub fn stream(direction: Direction, channel: &str) -> String {
    match direction {
        Direction::Inbound => format!("gcp.in.{channel}"),
        Direction::Outbound => format!("gcp.sub.{channel}"),
    }
}

pub fn rejects(channel: &str) -> String {
    format!("gcp.rejects.{channel}")
}

/// A private key in the hash slot of a plain stream.
pub fn stream_lock(stream: &str) -> String {
    format!("gcp.lock.{{{stream}}}")
}

/// The channel for changes of records. All databases share their channels, so it names the database.
pub fn events_channel(database: i64) -> String {
    format!("gcp.events:{database}")
}

pub fn node_channel(node: &str) -> String {
    format!("gcp.node:{node}")
}

/// The channel on which the shard of a colocated queue notifies a node. Other queues have none.
pub fn shard_channel(queue: &str, node: &str) -> Option<String> {
    colocated_tag(queue).map(|tag| format!("{}:{{{tag}}}", node_channel(node)))
}

/// The key of a topic's state; all its other keys start with it.
pub fn topic_key(topic: &TopicRef) -> String {
    format!("gcp.topic.{{{}}}:{:x}", topic.channel, topic.incarnation)
}

/// The key of the state of a queue with a hash tag of its own; all its other keys start with it. The incarnation keeps what an
/// earlier queue of the name left from ever showing up in this one.
pub fn queue_key(queue: &QueueRef) -> String {
    format!("gcp.sub.{{{}}}:{:x}", queue.channel, queue.incarnation)
}

/// The same for a queue with its topic's hash tag.
pub fn colocated_key(QueueConfig { queue, topic, .. }: &QueueConfig) -> String {
    format!("gcp.sub.{{{}}}:{}:{:x}", topic.channel, queue.channel, queue.incarnation)
}

/// The hash tag of a [colocated](colocated_key) queue without its braces, or `None` for any other key.
pub fn colocated_tag(key: &str) -> Option<&str> {
    let (tag, rest) = key.strip_prefix("gcp.sub.{")?.split_once("}:")?;
    rest.contains(':').then_some(tag)
}

/// The queue that a key of either form names.
pub fn queue_of(key: &str) -> Option<QueueRef> {
    let (tag, rest) = key.strip_prefix("gcp.sub.{")?.split_once("}:")?;
    let (channel, incarnation) = rest.rsplit_once(':').unwrap_or((tag, rest));
    Some(QueueRef { channel: channel.into(), incarnation: u64::from_str_radix(incarnation, 16).ok()? })
}

/// Splits any key of a queue or topic into that resource's key and a suffix. Returns `None` for other keys.
pub fn split(key: &str) -> Option<(&str, &str)> {
    let queue = key.strip_prefix("gcp.sub.{");
    let (_, mut rest) =
        queue.or_else(|| key.strip_prefix("gcp.topic.{"))?.split_once("}:").filter(|(tag, _)| tag.contains('/'))?;

    // A colocated queue has its own `project/id` here. A project can contain a colon, and an ID cannot.
    if queue.is_some()
        && let Some((_, from_id)) = rest.split_once('/')
    {
        rest = from_id.split_once(':')?.1;
    }

    let (incarnation, suffix) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    u64::from_str_radix(incarnation, 16).ok()?;
    Some(key.split_at(key.len() - suffix.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_splits_into_its_resource_and_a_suffix() {
        for (base, suffix) in [
            ("gcp.sub.{example.com:shop/a}:feed", ""),
            ("gcp.sub.{p/a}:1", ":p:00000000000000ff"),
            ("gcp.sub.{p/t}:abc:def/add:dd", ":dd"),
            ("gcp.topic.{p/t}:1", ":pm:projects/p/subscriptions/a"),
        ] {
            assert_eq!(split(&[base, suffix].concat()), Some((base, suffix)));
        }

        for other in [CLEANUPS, "gcp.sub.p/a", "gcp.lock.{gcp.sub.p/a}", "gcp.sub.{p/a}:notes"] {
            assert_eq!(split(other), None);
        }
    }

    #[test]
    fn a_key_names_its_queue() {
        let queue = QueueRef { channel: "example.com:shop/a%b".into(), incarnation: 0xfeed };
        let keys = [
            ("gcp.sub.{example.com:shop/a%b}:feed", None),
            ("gcp.sub.{example.com:x/t}:example.com:shop/a%b:feed", Some("example.com:x/t")),
        ];
        assert_eq!(queue_key(&queue), keys[0].0);
        for (key, tag) in keys {
            assert_eq!(queue_of(key).as_ref(), Some(&queue));
            assert_eq!(colocated_tag(key), tag);
        }
    }
}
