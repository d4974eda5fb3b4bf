//! The names of the keys of topics and queues.

use crate::broker::{QueueRef, TopicRef};

/// The key of a topic's state; all its other keys start with it.
pub fn topic_key(topic: &TopicRef) -> String {
    format!("gcp.topic.{{{}}}:{:x}", topic.channel, topic.incarnation)
}

/// The key of a queue's state; all its other keys start with it. The incarnation keeps what an earlier queue of the name
/// left from ever showing up in this one.
pub fn queue_key(queue: &QueueRef) -> String {
    format!("gcp.sub.{{{}}}:{:x}", queue.channel, queue.incarnation)
}

/// The queue a key names.
pub fn queue_of(key: &str) -> Option<QueueRef> {
    let (channel, incarnation) = key.strip_prefix("gcp.sub.{")?.split_once("}:")?;
    Some(QueueRef { channel: channel.into(), incarnation: u64::from_str_radix(incarnation, 16).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_queue() {
        let queue = QueueRef { channel: "example.com:shop/a%b".into(), incarnation: 0xfeed };
        assert_eq!(queue_of(&queue_key(&queue)), Some(queue));
    }
}
