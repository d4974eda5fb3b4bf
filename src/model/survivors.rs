//! How `landline apply` finds the deleted topics whose subscriptions still exist. The API shows such a subscription's topic only
//! as `_deleted-topic_`.

/// With this page token, ListTopics returns the names of a project's deleted topics that have subscriptions, in one page. Other
/// servers reject it as invalid.
///
/// With the same token, ListTopicSubscriptions returns the subscriptions of such a topic.
pub const DELETED_TOPICS_TOKEN: &str = "landline-deleted-topics";
