//! The names of the keys of topics and queues.

use crate::broker::{QueueConfig, QueueRef, TopicRef};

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

#[cfg(test)]
mod tests {
    use super::*;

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
