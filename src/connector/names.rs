//! Resource names from the broker's references.

use crate::broker::QueueRef;

pub(super) fn subscription_name(queue: &QueueRef) -> String {
    format!("projects/{}", queue.channel.replacen('/', "/subscriptions/", 1))
}
