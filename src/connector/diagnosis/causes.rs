//! Every cause that a diagnosis reports, with its remedy.
//!
//! The tables in `docs/operating/troubleshooting.md` are generated from this list; see CONTRIBUTING.md. A cause whose remedy
//! depends on the case has an entry for each case, under one name.

#[cfg(test)]
mod tests;

/// The part of a finding that is the same for every subscription.
#[derive(Debug, PartialEq)]
pub(crate) struct Cause {
    /// A stable identifier.
    pub name: &'static str,
    /// It is also shown in a terminal, so it has no links.
    pub remedy: &'static str,
}

/// Whether the cause with this name is a missing encryption key, which can bring about the other findings.
pub(crate) fn is_missing_key(name: &str) -> bool {
    name == ENCRYPTION_KEY_MISSING.name
}

/// Defines a constant for each entry, and the manual's tables. Only the manual shows these fields:
///
/// - `mark`: `*` if the cause is reported only when the backlog lags.
/// - `when`: the condition under which the cause is reported.
/// - `see`: a link that follows the remedy.
/// - `metric`: the metrics that show the cause.
macro_rules! causes {
    ($($heading:literal {
        $($constant:ident {
            name: $name:literal,
            $(mark: $mark:literal,)?
            when: $when:literal,
            remedy: $remedy:literal,
            $(see: $see:literal,)?
            metric: $metric:literal,
        })*
    })*) => {
        $($(pub(crate) const $constant: &Cause = &Cause { name: $name, remedy: $remedy };)*)*

        /// The heading of each table, and the cells of its rows.
        #[cfg(test)]
        const TABLES: &[(&str, &[[&str; 4]])] = &[$((
            $heading,
            &[$([concat!("`", $name, "`" $(, $mark)?), $when, concat!($remedy $(, " See ", $see, ".")?), $metric]),*],
        )),*];
    };
}

causes! {
    "Consumers" {
        NO_CONSUMER {
            name: "no_consumer",
            when: "Messages are available, but there is no stream, and no Pull in the last minute.",
            remedy: "Start a subscriber. If one is running, check its endpoint, project, subscription name and credentials.",
            metric: "`open_streaming_pulls`, `pull_requests_total`",
        }
        NO_PUSH_WORKER {
            name: "no_consumer",
            when: "Messages of a push subscription are available, but no node has a push worker for it.",
            remedy: "Check the nodes' logs, and that the nodes were built with push support.",
            metric: "`num_undelivered_messages`",
        }
        REDIS_STREAMS_OFF {
            name: "no_consumer",
            when: "A subscription without a consumer has the `redis-stream` label, but `REDIS_STREAMS` is off.",
            remedy: "Start every node with `--set REDIS_STREAMS=true`, which requires a Redis or Valkey broker, or start a \
                     subscriber.",
            metric: "`num_undelivered_messages`",
        }
        ACK_DEADLINES_EXPIRING {
            name: "ack_deadlines_expiring",
            when: "Messages have failed, and expirations outnumber nacks.",
            remedy: "Check that consumers acknowledge every message and do not crash. If they need more time, increase the ack \
                     deadline or the client's maximum lease extension, or lower its flow control limits.",
            metric: "`expired_ack_deadlines_total`",
        }
        MESSAGES_NACKED {
            name: "messages_nacked",
            when: "Consumers keep nacking messages.",
            remedy: "Look for the error in the consumers' logs. A dead-letter policy sets aside messages that always fail.",
            metric: "`nack_messages_total`, `num_delayed_messages`",
        }
        FLOW_CONTROL_LIMIT {
            name: "flow_control_limit",
            mark: "*",
            when: "Every stream is at its [flow control](../using/flow-control.md) limit.",
            remedy: "Check that consumers acknowledge messages. Then add consumers, or raise their maximum outstanding messages \
                     and bytes. A client that acks on a timer needs a limit above the number of messages per interval. If that \
                     client sets no limit, raise `MAX_OUTSTANDING_MESSAGES` or shorten its interval.",
            metric: "`open_streaming_pulls{state=\"limited\"}`",
        }
        ONE_STREAM_HOARDING {
            name: "consumer_hoarding",
            mark: "*",
            when: "One stream holds messages while another has none.",
            remedy: "Lower the busy client's maximum outstanding messages to what it processes concurrently. Restart the client \
                     if it hangs.",
            metric: "`max_stream_outstanding_messages`",
        }
        NOTHING_ACKNOWLEDGED {
            name: "consumer_hoarding",
            mark: "*",
            when: "Streams hold messages without acknowledging any.",
            remedy: "Check that the client acks or nacks every message, and restart it if it hangs. Higher limits do not help.",
            metric: "`max_stream_outstanding_messages`",
        }
        MESSAGES_UNREAD {
            name: "messages_unread",
            when: "Messages wait [unread](../reference/streams.md#unread-messages) for a busy client while another stream is \
                   idle, or for five minutes.",
            remedy: "Change the client's setting that the evidence names, so that it is sent only the jobs that it can start. \
                     To let such messages expire instead, which can repeat jobs, set the label `landline-unread=expire`.",
            metric: "`num_unread_messages`",
        }
        IN_FLIGHT_LIMIT {
            name: "in_flight_limit",
            mark: "*",
            when: "`MAX_INFLIGHT_PER_SUBSCRIPTION` is reached.",
            remedy: "Check that consumers acknowledge messages. If they can process more at once, raise \
                     `MAX_INFLIGHT_PER_SUBSCRIPTION`.",
            metric: "`inflight_limit_ratio`",
        }
        SLOW_CONSUMERS {
            name: "slow_consumers",
            when: "No other cause applies, and the oldest message is five minutes old.",
            remedy: "If the backlog is not shrinking, add consumers, or look for a consumer that hangs on the oldest message.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        BACKLOG_NEAR_RETENTION {
            name: "backlog_near_retention",
            when: "The oldest message has used 80% of the retention period.",
            remedy: "Increase the subscription's message retention duration now, and then drain the backlog.",
            metric: "`retention_used_ratio`",
        }
    }

    "Push" {
        PUSH_REDIRECTED {
            name: "push_rejected",
            when: "The endpoint responds with a redirect.",
            remedy: "Push does not follow redirects. Set the endpoint to the final URL.",
            metric: "`push_requests_total`",
        }
        PUSH_DENIED {
            name: "push_rejected",
            when: "The endpoint responds with 401 or 403.",
            remedy: "Check the subscription's OIDC service account and audience, and that the endpoint trusts Landline's token \
                     issuer.",
            metric: "`push_requests_total`",
        }
        PUSH_NOT_FOUND {
            name: "push_rejected",
            when: "The endpoint responds with 404 or 405.",
            remedy: "Check the endpoint's path, and that it accepts POST.",
            metric: "`push_requests_total`",
        }
        PUSH_OVERLOADED {
            name: "push_rejected",
            when: "The endpoint responds with 429 or 503.",
            remedy: "Add capacity to the endpoint, or raise its rate limit.",
            metric: "`push_requests_total`",
        }
        PUSH_REJECTED {
            name: "push_rejected",
            when: "The endpoint responds with another error.",
            remedy: "Check the endpoint's log. It must respond with 200, 201, 202 or 204 to acknowledge a message.",
            metric: "`push_requests_total`",
        }
        PUSH_UNREACHABLE {
            name: "push_unreachable",
            when: "The endpoint cannot be reached.",
            remedy: "Check that the endpoint is running, and that its host, port and certificate are valid from the node's \
                     network. Check that no firewall or network policy, such as the chart's `networkPolicy.pushPorts`, blocks \
                     the port.",
            metric: "`push_requests_total`",
        }
        PUSH_TIMEOUT {
            name: "push_timeout",
            when: "The endpoint does not respond within the ack deadline.",
            remedy: "Make the endpoint respond sooner, or increase the ack deadline.",
            metric: "`push_requests_total`",
        }
        PUSH_NOT_SENT {
            name: "push_not_sent",
            when: "The endpoint is [not allowed](../using/push.md#allowed-endpoints).",
            remedy: "Correct the endpoint URL. To allow localhost or a private network, set `PUSH_INTERNAL_NETWORKS=allow`.",
            metric: "`push_requests_total`",
        }
        PUSH_RATE_LIMIT {
            name: "push_rate_limit",
            mark: "*",
            when: "The rate in the subscription's label holds the backlog back.",
            remedy: "If the endpoint can accept more requests, raise or remove the label.",
            metric: "`push_requests_total`",
        }
    }

    "Dead letters" {
        MESSAGES_DEAD_LETTERED {
            name: "messages_dead_lettered",
            when: "At least three messages were dead-lettered, the last one within 15 minutes.",
            remedy: "Look in the consumers' logs for why they nack messages or miss the ack deadline. After the fix, redrive the \
                     dead letters from a subscription of the dead-letter topic.",
            metric: "`dead_letter_messages_total`",
        }
        DEAD_LETTERS_WAITING {
            name: "dead_letters_waiting",
            when: "The subscription has no consumer, and most of its messages are dead letters.",
            remedy: "Search them with `landline peek`. Fix the consumers of the subscription that they come from, and then send \
                     them back with `landline redrive`.",
            see: "[Redriving dead letters](console.md#redriving-dead-letters)",
            metric: "`num_undelivered_messages`",
        }
        DEAD_LETTER_TOPIC_MISSING {
            name: "dead_letter_topic_missing",
            when: "The dead-letter topic was deleted, and `UNDO_WINDOW` is set.",
            remedy: "Bring the topic back with `landline undo TOPIC`, or from a backup with `landline restore ARCHIVE --only \
                     TOPIC`; both attach its subscriptions again. If neither has the topic, create it and a new subscription \
                     on it, or change the dead-letter policy.",
            metric: "`returned_dead_letters_total`",
        }
        DEAD_LETTER_TOPIC_MISSING_WITHOUT_UNDO {
            name: "dead_letter_topic_missing",
            when: "The same without `UNDO_WINDOW`.",
            remedy: "Bring the topic back from a backup with `landline restore ARCHIVE --only TOPIC`, which attaches its \
                     subscriptions again. Without a backup, create the topic and a new subscription on it, or change the \
                     dead-letter policy.",
            metric: "`returned_dead_letters_total`",
        }
        DEAD_LETTER_TOPIC_UNSUBSCRIBED {
            name: "dead_letter_topic_unsubscribed",
            when: "The dead-letter topic has no subscription.",
            remedy: "Create a subscription on the dead-letter topic.",
            metric: "`unsubscribed_dead_letters_total`",
        }
        TRANSFORM_LOCALE_UNSUPPORTED {
            name: "transform_locale_unsupported",
            when: "An enabled transform passes a locale or an option that Landline does not support, such as a \
                   `timeZone` other than UTC.",
            remedy: "The function runs, but ignores that argument. Change the code to format or compare the values itself.",
            see: "[Built-in functions](../using/schemas-and-transforms.md#built-in-functions)",
            metric: "None",
        }
        DEAD_LETTERS_SKIP_TRANSFORMS {
            name: "dead_letters_skip_transforms",
            when: "The dead-letter topic has an enabled transform.",
            remedy: "Set the transform on each subscription of the dead-letter topic, and then remove it from the topic. Or choose \
                     another dead-letter topic.",
            see: "[Dead-letter topics](../using/schemas-and-transforms.md#dead-letter-topics)",
            metric: "`dead_letter_messages_total`",
        }
    }

    "Ordering and delayed delivery" {
        ORDERING_KEY_IN_BACKOFF {
            name: "ordering_key_in_backoff",
            when: "A key's first message is in retry backoff, and blocks the key's later messages.",
            remedy: "Fix what makes the key's first message fail. A dead-letter policy sets such messages aside, and removing \
                     the retry policy ends the backoff immediately.",
            metric: "`num_blocked_ordering_keys`",
        }
        ORDERING_KEY_STUCK {
            name: "ordering_key_stuck",
            when: "A key's first message has been outstanding for a minute, or for the ack deadline if that is longer, and later \
                   ones wait for it.",
            remedy: "Find out why the consumer that the finding names does not finish the message. Restarting that consumer \
                     redelivers the message, and a dead-letter policy then sets it aside after its attempts.",
            metric: "None",
        }
        HOT_ORDERING_KEY {
            name: "hot_ordering_key",
            mark: "*",
            when: "One key has most of the oldest messages.",
            remedy: "Publish with finer-grained ordering keys, or process each message faster. More consumers do not help.",
            metric: "None",
        }
        WAITING_KEYS_LIMIT {
            name: "waiting_keys_limit",
            when: "So many ordering keys wait for a delivery time that new messages are not delivered.",
            remedy: "Raise the memory limit of the nodes, or publish scheduled messages without ordering keys.",
            metric: "`waiting_keys_limit_reached`",
        }
        DELIVERY_TIME_UNREADABLE {
            name: "delivery_time_unreadable",
            when: "A recent message had an unreadable delivery time, so it was delivered at once.",
            remedy: "Publish a time with a UTC offset, such as `2026-01-31T12:00:00Z`, or a Unix timestamp. A delay such as \
                     `900` is not a time.",
            metric: "`unreadable_times_total`",
        }
        DELIVERY_TIME_BEYOND_RETENTION {
            name: "delivery_time_beyond_retention",
            when: "A recent message had a delivery time more than 366 days ahead, so it is delivered early.",
            remedy: "Publish with earlier times. For a longer wait, have the subscriber publish the message again.",
            metric: "`times_beyond_retention_total`",
        }
    }

    "Topic and subscription settings" {
        TOPIC_DELETED {
            name: "topic_deleted",
            when: "The subscription's topic was deleted, and `UNDO_WINDOW` is set.",
            remedy: "If the deletion was a mistake, do not delete the subscription or create the topic. Bring the topic back \
                     with `landline undo TOPIC`, or from a backup with `landline restore ARCHIVE --only TOPIC`; both attach the \
                     subscription again. If the topic is no longer needed, consume the remaining backlog before you delete the \
                     subscription.",
            see: "[A deleted topic](recovery.md#a-deleted-topic)",
            metric: "`topic_deleted`",
        }
        TOPIC_DELETED_WITHOUT_UNDO {
            name: "topic_deleted",
            when: "The same without `UNDO_WINDOW`.",
            remedy: "If the deletion was a mistake, do not delete the subscription or create the topic. Bring the topic back \
                     from a backup with `landline restore ARCHIVE --only TOPIC`, which attaches the subscription again. Without \
                     a backup, consume the remaining backlog, and then delete the subscription and create both again.",
            see: "[A deleted topic](recovery.md#a-deleted-topic)",
            metric: "`topic_deleted`",
        }
        TOPIC_RECREATED {
            name: "topic_deleted",
            when: "The subscription's topic was deleted and created again, and `UNDO_WINDOW` is set.",
            remedy: "To use the new topic, consume the remaining backlog, and then delete the subscription and create it again. \
                     To get the old topic back, drain and delete the new topic's subscriptions, delete the new topic, and run \
                     `landline undo TOPIC` or `landline restore ARCHIVE --only TOPIC`.",
            see: "[A deleted topic](recovery.md#a-deleted-topic)",
            metric: "`topic_deleted`",
        }
        TOPIC_RECREATED_WITHOUT_UNDO {
            name: "topic_deleted",
            when: "The same without `UNDO_WINDOW`.",
            remedy: "To use the new topic, consume the remaining backlog, and then delete the subscription and create it again. \
                     To get the old topic back, drain and delete the new topic's subscriptions, delete the new topic, and run \
                     `landline restore ARCHIVE --only TOPIC`.",
            see: "[A deleted topic](recovery.md#a-deleted-topic)",
            metric: "`topic_deleted`",
        }
        DETACHED {
            name: "detached",
            when: "The subscription was detached from its topic, and `UNDO_WINDOW` is set.",
            remedy: "If the detach was a mistake, do not delete the subscription: `landline undo SUBSCRIPTION` attaches it again \
                     with its backlog. Otherwise, delete the subscription and create it again.",
            see: "[Undo](undo.md)",
            metric: "None",
        }
        DETACHED_WITHOUT_UNDO {
            name: "detached",
            when: "The same without `UNDO_WINDOW`.",
            remedy: "Delete the subscription. Then create it again, or restore it with its backlog from a backup with \
                     `landline restore ARCHIVE --only SUBSCRIPTION`.",
            metric: "None",
        }
        TOPIC_INCOMPLETE {
            name: "topic_incomplete",
            when: "The topic rejects publishes until an undo, a restore or `landline apply` has finished.",
            remedy: "If the command was interrupted, run it again. To accept messages at once, remove the label \
                     `landline-incomplete`; subscriptions that are still missing then lack those messages, and ordered ones can \
                     get them before their restored backlogs.",
            see: "the [runbook](runbooks.md#landlinetopicincomplete)",
            metric: "`landline_topic_incomplete`",
        }
        ENCRYPTION_KEY_MISSING {
            name: "encryption_key_missing",
            when: "A node lacks the key of a topic, or the version that encrypted a stored message.",
            remedy: "Give every node the copy of `ENCRYPTION_KEYS_FILE` that has the key and lists the project. If the key \
                     never existed, run `landline encryption-keys create`. A new key cannot decrypt earlier messages.",
            see: "the [runbook](runbooks.md#landlineencryptionkeymissing)",
            metric: "`landline_encryption_key_missing`",
        }
        ENCRYPTION_KEY_UNSHARED {
            name: "encryption_key_missing",
            when: "Another running node lacks the topic's key.",
            remedy: "Give every node the same `ENCRYPTION_KEYS_FILE`. Until then, the topic rejects publishes. It stores \
                     plain text only if it has never needed a key, and the installation has had no default key.",
            metric: "`landline_encryption_key_missing`",
        }
        TOPIC_KEY_UNUSED {
            name: "topic_key_unused",
            when: "The topic has a `kms_key_name` from an earlier release, and that key has not been created.",
            remedy: "Create the key with `landline encryption-keys create`, or clear the topic's `kms_key_name`.",
            see: "[Encrypting messages](encryption.md#topics-from-earlier-releases)",
            metric: "None",
        }
        PAUSED {
            name: "paused",
            when: "The subscription is [paused](../using/pausing.md#pause-a-subscription).",
            remedy: "Run `landline subscriptions resume`, or remove the label. Messages still expire at the end of the retention \
                     period.",
            metric: "`paused`",
        }
        MAX_OUTSTANDING_LIMIT {
            name: "max_outstanding_limit",
            mark: "*",
            when: "The limit in the subscription's label holds the backlog back.",
            remedy: "Check that consumers acknowledge messages. If they can process more at once, raise or remove the label.",
            metric: "`inflight_limit_ratio`",
        }
        FILTER_MATCHES_NOTHING {
            name: "filter_matches_nothing",
            when: "The backlog is empty, and the filter has excluded every recent message.",
            remedy: "Compare the filter with the publishers' attributes; both are case-sensitive. A filter cannot be changed, so \
                     correct it by creating a new subscription.",
            metric: "`filtered_messages_total`",
        }
        TRANSFORM_FAILING {
            name: "transform_failing",
            when: "A transform throws, times out or returns an invalid message.",
            remedy: "Correct or disable the transform. The change also applies to the existing backlog.",
            metric: "`transform_failures_total`",
        }
        DEDUPLICATION_KEY_LIMIT {
            name: "deduplication_key_limit",
            when: "The topic forgot [deduplication keys](../using/duplicate-detection.md) within their window.",
            remedy: "Shorten the window with the label `landline-deduplicate-for`, or divide the messages among more topics. On \
                     the embedded broker, raise the memory limit.",
            metric: "`landline_topic_forgotten_keys_total`",
        }
        EXPIRY_UNCHECKED {
            name: "expiry_unchecked",
            when: "A topic's [labels for expiry](../using/leftovers.md) were stored without a check of permissions, so they have no effect.",
            remedy: "Check the values, and set the labels again with `landline topics update TOPIC --update-labels`, as a caller \
                     who may delete the project's subscriptions. Change no other label in that command. Or remove them.",
            metric: "None",
        }
        EXPIRY_SUSPENDED {
            name: "expiry_suspended",
            when: "A topic has labels for expiry, but a node does not say which subscriptions it uses. Only the topic's own \
                   diagnosis reports this cause.",
            remedy: "Finish the upgrade or the restart. If a node does not reply for longer, restart it.",
            metric: "None",
        }
        LABEL_MISSPELLED {
            name: "label_misspelled",
            when: "A label of a subscription or a topic differs from a `landline-` label only in its separators, or in one or two \
                   letters. Or the label is on the wrong kind of resource.",
            remedy: "Replace the label with the one that the finding names, or remove it.",
            metric: "None",
        }
    }

    "Exports and Redis streams" {
        EXPORT_UNMAPPED {
            name: "export_destination",
            when: "An [export](../using/exports.md#delivery) is paused, because its destination is not mapped.",
            remedy: "Map the destination for this project in `EXPORTS_FILE`, on every node.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_NOT_FOUND {
            name: "export_destination",
            when: "An export is paused, because its destination does not exist.",
            remedy: "Create the directory, bucket, table or partition. The export resumes by itself.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_DENIED {
            name: "export_destination",
            when: "An export is paused, because its destination denies access.",
            remedy: "Check the credentials in `EXPORTS_FILE` and their permissions. The export resumes by itself.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_SCHEMA_MISMATCH {
            name: "export_destination",
            when: "An export is paused, because the table's schema does not match.",
            remedy: "Change the table, the topic's schema or the subscription. The export resumes by itself.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_NOT_DURABLE {
            name: "export_destination",
            when: "A preloaded export has not started, because a crash or failover of its database would lose rows.",
            remedy: "Change the setting that the evidence names. The export starts by itself.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_UNAVAILABLE {
            name: "export_destination",
            when: "An export is paused, because its destination is unavailable.",
            remedy: "Check that the destination is reachable and has free space. The export resumes by itself.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_MESSAGES_FAILING {
            name: "export_messages_failing",
            when: "An export cannot write some messages.",
            remedy: "Change the publisher or the table. Without a dead-letter policy, such messages are retried until retention \
                     ends.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        EXPORT_LAGGING {
            name: "export_lagging",
            when: "An export is over five minutes behind.",
            remedy: "Check how fast the destination accepts writes, and read the nodes' logs.",
            metric: "`oldest_unacked_message_age_seconds`",
        }
        REDIS_STREAM_FULL {
            name: "redis_stream_full",
            when: "The subscription's [Redis stream](redis-streams.md#consuming) is at its length limit.",
            remedy: "Read the stream with `XREADGROUP`, and `XACK` each entry. Destroy unused groups, or raise \
                     `REDIS_STREAMS_MAX_LENGTH`.",
            metric: "`redis_stream_paused`",
        }
        REDIS_STREAM_UNAVAILABLE {
            name: "redis_stream_unavailable",
            when: "The subscription's Redis stream cannot be read.",
            remedy: "Check that the key is a stream or does not exist, and that its Redis server is reachable.",
            metric: "`redis_stream_errors_total`",
        }
    }

    "Nodes, quotas and the broker" {
        WAITING_FOR_MEMORY {
            name: "waiting_for_memory",
            mark: "*",
            when: "Deliveries wait for a node's [memory](memory.md#fair-shares), which this subscription or others hold. The \
                   finding names the largest holders.",
            remedy: "Check the consumers or endpoints of the largest holders. If they are healthy, add nodes or raise the memory \
                     limit.",
            metric: "`landline_memory_waiting_bytes`",
        }
        HOLDING_MEMORY {
            name: "holding_memory",
            mark: "*",
            when: "Other subscriptions wait for a node's memory. This subscription does not wait, and is among the five that \
                   hold the most.",
            remedy: "Check that its consumers read their responses, or that its endpoint reads requests and responds promptly.",
            metric: "`landline_memory_held_bytes`",
        }
        WAITING_FOR_TRANSFORM_WORKERS {
            name: "waiting_for_transform_workers",
            mark: "*",
            when: "Deliveries wait for a node's [transform workers](memory.md#fair-shares), which this subscription or others \
                   hold.",
            remedy: "Make the functions of the largest holders faster, or add nodes.",
            metric: "`landline_workers_waiting`",
        }
        QUOTA_EXCEEDED {
            name: "quota_exceeded",
            when: "A [quota](quotas.md) rejects requests or holds back dead letters. Only a single subscription's \
                   diagnosis reports this cause.",
            remedy: "Reduce the project's backlog, retention or request rate, or raise its limit under `quotas` in \
                     `AUTH_POLICY_FILE`.",
            metric: "`landline_project_quota_usage`",
        }
        PAYLOADS_LOST {
            name: "payloads_lost",
            when: "Redis has [lost the payloads](redis.md#verify-and-repair) of some of the oldest 2,000 publishes. Only a \
                   single subscription's diagnosis reports this cause.",
            remedy: "Run `landline verify` to find all that is missing. Let the other messages drain, purge the subscription, \
                     and publish the lost messages again or restore them from a backup.",
            metric: "None",
        }
        BACKLOG_UNREADABLE {
            name: "backlog_unreadable",
            when: "The broker cannot read the backlog, so the subscription's own diagnosis fails too.",
            remedy: "Check the node's log, and that every server of the broker is reachable. `landline inspect` with \
                     `BROKER_URL` shows the error. In a Redis Cluster, a shard may be lost.",
            see: "[A lost shard](recovery.md#a-lost-shard)",
            metric: "None",
        }
    }

    "The installation" {
        BROKER_FULL {
            name: "broker_full",
            when: "The broker is out of space. On Redis and PostgreSQL, the finding lasts for 90 seconds after the last \
                   rejected publish.",
            remedy: "Consume or purge the largest backlog, shorten retention, or delete snapshots. To add capacity, enlarge \
                     the volume, Redis's `maxmemory` or PostgreSQL's `max_size`.",
            see: "the [runbook](runbooks.md#landlineshortofspace)",
            metric: "`landline_broker_short_of_space`",
        }
        BROKER_UNAVAILABLE {
            name: "broker_unavailable",
            when: "The broker is down, does not respond, or rejects the node.",
            remedy: "Start the broker, restore the network path to it, or correct what the error names. The nodes reconnect \
                     by themselves. With the embedded broker, fix the disk and restart the node.",
            see: "the [runbook](runbooks.md#landlinenotready)",
            metric: "`landline_ready`",
        }
        BROKER_READ_ONLY {
            name: "broker_read_only",
            when: "The node reaches only a replica, or a server that accepts no writes.",
            remedy: "Complete the failover, or make the server writable again. Check that `BROKER_URL` includes the current \
                     primary.",
            see: "the [runbook](runbooks.md#landlinenotready)",
            metric: "`landline_ready`",
        }
        BROKER_LACKS_REPLICAS {
            name: "broker_lacks_replicas",
            when: "Writes cannot be confirmed, because Redis replicas or PostgreSQL standbys are missing.",
            remedy: "Start the missing replicas or standbys, or reconnect them. If they are lost, add new ones. Requiring \
                     fewer, in `DURABILITY` and the broker's own settings, puts confirmed messages at risk.",
            see: "the [runbook](runbooks.md#landlinenotready)",
            metric: "`landline_ready`",
        }
        NODE_NOT_READY {
            name: "node_not_ready",
            when: "The broker works, but the node is not ready.",
            remedy: "If the node is shutting down, ask another node. Otherwise, read its log: a later release may have \
                     written data that it cannot read.",
            see: "the [runbook](runbooks.md#landlinenotready)",
            metric: "`landline_ready`",
        }
        NODE_UNRESPONSIVE {
            name: "node_unresponsive",
            when: "Another node has a heartbeat, but does not reply within five seconds.",
            remedy: "If the node has just stopped, run the command again in a minute. Otherwise, check its CPU, its log and \
                     its connection to the broker.",
            see: "the [runbook](runbooks.md#landlinedown)",
            metric: "`landline_ready`",
        }
        NODE_NOT_EXAMINED {
            name: "node_not_examined",
            when: "Another node cannot be asked, because the broker has failed or that node runs an earlier release. The \
                   severity is `unknown`.",
            remedy: "Fix the broker or finish the upgrade. Until then, read that node's log and metrics.",
            metric: "None",
        }
        ENCRYPTION_KEYS_DIFFER {
            name: "encryption_keys_differ",
            when: "The running nodes have different encryption keys, so a rotation or an erasure is not in effect. This becomes an \
                   error after five minutes.",
            remedy: "Give every node the latest `ENCRYPTION_KEYS_FILE`. If a container mounts only that file, restart it, and \
                     mount the file's directory instead.",
            see: "the [runbook](runbooks.md#landlineencryptionkeysdiffer)",
            metric: "`landline_encryption_keys_differ`",
        }
        SIGNING_SECRETS_DIFFER {
            name: "signing_secrets_differ",
            when: "The running nodes do not all have the same signing secret, so a copy of the broker is enough to create tokens.",
            remedy: "Give every node the same `SIGNING_SECRET_FILE` and a release that reads it, and restart the nodes that lacked it.",
            metric: "None",
        }
        FILE_NOT_RELOADED {
            name: "file_not_reloaded",
            when: "A file that a node reloads is invalid or missing, so the node uses its last valid version.",
            remedy: "Correct the file. Until then, no change in it takes effect, not even a revocation, and a node that \
                     restarts may fail to start.",
            see: "the [runbook](runbooks.md#landlinefilenotreloaded)",
            metric: "`landline_file_reload_failed`",
        }
        CERTIFICATE_EXPIRED {
            name: "certificate_expired",
            when: "A certificate of a node's chain has expired.",
            remedy: "Renew the certificate. The nodes reload it without a restart.",
            see: "the [runbook](runbooks.md#landlinecertificateexpiressoon)",
            metric: "`landline_tls_certificate_expiry_timestamp_seconds`",
        }
        CERTIFICATE_EXPIRING {
            name: "certificate_expiring",
            when: "A certificate of a node's chain expires within a week. This is a warning.",
            remedy: "Renew the certificate. The nodes reload it without a restart.",
            see: "the [runbook](runbooks.md#landlinecertificateexpiressoon)",
            metric: "`landline_tls_certificate_expiry_timestamp_seconds`",
        }
        HANDSHAKES_FAILING {
            name: "handshakes_failing",
            when: "TLS handshakes have kept failing for the same cause for over six minutes.",
            remedy: "Find the client in the node's log. Check that it uses TLS, trusts the certificate's CA, and has a valid \
                     certificate if it needs one.",
            see: "the [runbook](runbooks.md#landlinehandshakesfail)",
            metric: "`landline_tls_handshake_failures_total`",
        }
        KEY_EXPIRING {
            name: "key_expiring",
            when: "A service account key expires within a week, or has expired and is not deleted. This is a warning.",
            remedy: "Find its account with `landline keys list --long`. Replace the key, and then delete it.",
            see: "the [runbook](runbooks.md#landlinekeyexpiressoon)",
            metric: "`landline_key_expiry_timestamp_seconds`",
        }
        REQUESTS_FAILING {
            name: "requests_failing",
            when: "For over six minutes, more than 1% of a node's requests have failed with a server error.",
            remedy: "Fix the other findings first. If there are none, read the cause in the node's log.",
            see: "the [runbook](runbooks.md#landlineerrors)",
            metric: "`landline_requests_total`",
        }
        CORRUPT_DATA {
            name: "corrupt_data",
            when: "The embedded broker has found corrupt data since the node started.",
            remedy: "Save the node's log and your latest backup, and check the disk. Then stop the node, and run `landline \
                     verify`.",
            see: "the [runbook](runbooks.md#landlinecorruptdata)",
            metric: "`landline_broker_corrupt_records_total`",
        }
        SLOW_SYNCS {
            name: "slow_syncs",
            when: "For over six minutes, more than 1% of the embedded broker's syncs have taken over half a second.",
            remedy: "Raise the volume's limit on IOPS, stop other programs that use the disk, or move the data to a faster \
                     disk.",
            see: "the [runbook](runbooks.md#landlineslowsyncs)",
            metric: "`landline_broker_sync_duration_seconds`",
        }
        DURABILITY_AT_RISK {
            name: "durability_at_risk",
            when: "A crash or failover of the broker, or of an export's database, can lose confirmed messages. This is an \
                   error if a new installation would reject that server, and otherwise a warning.",
            remedy: "Change the setting that the evidence names, unless you accept the risk.",
            see: "the [runbook](runbooks.md#landlinedurabilityatrisk)",
            metric: "`landline_durability_risks`",
        }
        STALE_SENTINELS {
            name: "stale_sentinels",
            when: "The Sentinels remember others that are unreachable. This is a warning.",
            remedy: "If they were replaced, run `SENTINEL RESET` on each Sentinel, 30 seconds apart. Otherwise, start them \
                     and list them in `BROKER_URL`.",
            see: "the [runbook](runbooks.md#landlinestalesentinels)",
            metric: "`landline_broker_stale_sentinels`",
        }
        FILES_RUNNING_OUT {
            name: "files_running_out",
            when: "A node uses over 80% of its file descriptors. This is a warning.",
            remedy: "Look for clients that leak connections. Otherwise, raise the limit and restart the node, or lower \
                     `MAX_CONNECTIONS`.",
            see: "the [runbook](runbooks.md#landlinefilesrunout)",
            metric: "`process_open_fds`",
        }
        BACKUP_FAILED {
            name: "backup_failed",
            when: "The latest backup through a node was interrupted in the last hour.",
            remedy: "Read the output of `landline backup` and the node's log, fix the cause, and take a backup.",
            see: "the [runbook](runbooks.md#landlinebackupfailed)",
            metric: "`landline_backups_total`",
        }
        AUDIT_RECORDS_UNPUBLISHED {
            name: "audit_records_unpublished",
            when: "Records did not reach `AUDIT_TOPIC` in the last hour.",
            remedy: "Save the node's log, which has the records, and fix the cause that it names.",
            see: "the [runbook](runbooks.md#landlineauditrecordsunpublished)",
            metric: "`landline_audit_unpublished_records_total`",
        }
    }
}
