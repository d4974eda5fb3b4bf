//! The table of metrics: names, types, meanings, and where the values come from.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::rows::{SubscriptionRow, TopicRow};
use crate::{
    connector::observer::meters::{PushAnswer, RedisStreamMeter, StreamState, SubscriptionMeter},
    telemetry::exposition::{Fixed, Kind, fixed},
};

/// One metric of topics or subscriptions.
pub struct Family<R> {
    pub name: &'static str,
    pub kind: Kind,
    /// Labels beside the resource's own two.
    pub label: &'static str,
    /// Name of the same metric in Google Cloud, after `pubsub.googleapis.com/`; empty where there is none.
    pub google: &'static str,
    /// One sentence without its full stop.
    pub about: &'static str,
    pub values: fn(&R) -> Values,
}

/// The values of one resource.
pub enum Values {
    One(f64),
    /// By the further label.
    Each(Vec<(&'static str, f64)>),
    /// The metric does not apply.
    None,
}

fn counted(counter: &AtomicU64) -> Values {
    Values::One(counter.load(Relaxed) as f64)
}

fn bridged(meter: &RedisStreamMeter, which: fn(&RedisStreamMeter) -> &AtomicU64) -> Values {
    if meter.used.load(Relaxed) { counted(which(meter)) } else { Values::None }
}

fn sent(meter: &SubscriptionMeter, which: fn((u64, u64)) -> u64) -> Values {
    Values::Each(meter.sent_by_type().map(|(label, sent)| (label, which(sent) as f64)).collect())
}

const fn topic(
    name: &'static str,
    label: &'static str,
    google: &'static str,
    about: &'static str,
    values: fn(&TopicRow) -> Values,
) -> Family<TopicRow> {
    Family { name, kind: Kind::Counter, label, google, about, values }
}

const fn gauge(
    name: &'static str,
    google: &'static str,
    about: &'static str,
    values: fn(&SubscriptionRow) -> Values,
) -> Family<SubscriptionRow> {
    Family { name, kind: Kind::Gauge, label: "", google, about, values }
}

const fn counter(
    name: &'static str,
    label: &'static str,
    google: &'static str,
    about: &'static str,
    values: fn(&SubscriptionRow) -> Values,
) -> Family<SubscriptionRow> {
    Family { name, kind: Kind::Counter, label, google, about, values }
}

/// Metrics of topics, labelled with `project_id` and `topic_id`.
pub static TOPICS: &[Family<TopicRow>] = &[
    topic(
        "landline_topic_send_messages_total",
        "",
        "topic/send_message_operation_count",
        "Messages published, forwarded dead letters included",
        |row| counted(&row.meter.messages),
    ),
    topic("landline_topic_sent_bytes_total", "", "topic/byte_cost", "Bytes of the messages published", |row| {
        counted(&row.meter.bytes)
    }),
    topic(
        "landline_topic_send_requests_total",
        "response_class",
        "topic/send_request_count",
        "Publish requests: success, invalid (client error or quota), internal (server error)",
        |row| {
            let meter = &row.meter;
            let classes =
                [("success", &meter.requests), ("invalid", &meter.invalid_requests), ("internal", &meter.failed_requests)];
            Values::Each(classes.map(|(class, counter)| (class, counter.load(Relaxed) as f64)).to_vec())
        },
    ),
    topic("landline_topic_duplicate_messages_total", "", "", "Duplicates that were confirmed and not stored again", |row| {
        row.deduplication.as_ref().map_or(Values::None, |meter| counted(&meter.duplicates))
    }),
    topic(
        "landline_topic_forgotten_keys_total",
        "",
        "",
        "Deduplication keys dropped at the limit, before their window ended",
        |row| row.deduplication.as_ref().map_or(Values::None, |meter| counted(&meter.forgotten_keys)),
    ),
    topic("landline_topic_redis_stream_published_total", "", "", "Entries published from the Redis stream", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.transferred)
    }),
    topic("landline_topic_redis_stream_rejected_total", "", "", "Entries moved to the rejects stream", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.rejected)
    }),
    topic("landline_topic_redis_stream_errors_total", "", "", "Failed attempts to publish from the Redis stream", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.errors)
    }),
    Family {
        name: "landline_topic_redis_stream_length",
        kind: Kind::Gauge,
        label: "",
        google: "",
        about: "Entries waiting in the Redis stream; 0 on standby nodes",
        values: |row| bridged(&row.meter.redis_stream, |meter| &meter.length),
    },
    Family {
        name: "landline_topic_incomplete",
        kind: Kind::Gauge,
        label: "",
        google: "",
        about: "1 while the topic rejects publishes, because an undo, a restore or an apply has not finished",
        values: |row| Values::One(f64::from(u8::from(row.is_incomplete))),
    },
];

/// Metrics of subscriptions, labelled with `project_id` and `subscription_id`.
pub static SUBSCRIPTIONS: &[Family<SubscriptionRow>] = &[
    gauge(
        "landline_subscription_num_undelivered_messages",
        "subscription/num_undelivered_messages",
        "Unacknowledged messages, including those in flight but not scheduled ones",
        |row| Values::One(row.stats.undelivered_messages as f64),
    ),
    gauge(
        "landline_subscription_oldest_unacked_message_age_seconds",
        "subscription/oldest_unacked_message_age",
        "Age of the oldest unacknowledged message; 0 if there is none",
        |row| Values::One(row.oldest_age_seconds),
    ),
    gauge(
        "landline_subscription_num_outstanding_messages",
        "subscription/num_outstanding_messages",
        "Messages in flight: delivered and not yet acknowledged",
        |row| Values::One(row.stats.outstanding_messages as f64),
    ),
    gauge("landline_subscription_backlog_bytes", "subscription/backlog_bytes", "Bytes of unacknowledged messages", |row| {
        Values::One(row.stats.backlog_bytes as f64)
    }),
    gauge(
        "landline_subscription_num_delayed_messages",
        "",
        "Messages in retry backoff, including the first message of each blocked ordering key",
        |row| Values::One(row.stats.delayed_messages as f64),
    ),
    gauge(
        "landline_subscription_num_scheduled_messages",
        "",
        "Messages that wait for their delivery time, or behind one with their ordering key",
        |row| Values::One(row.scheduled as f64),
    ),
    gauge(
        "landline_subscription_waiting_keys_limit_reached",
        "",
        "1 while the waiting ordering keys of a delayed subscription keep new messages from being delivered",
        |row| Values::One(f64::from(u8::from(row.saturation.is_throttled))),
    ),
    gauge("landline_subscription_paused", "", "1 while the subscription is paused", |row| {
        Values::One(f64::from(u8::from(row.is_paused)))
    }),
    gauge("landline_subscription_topic_deleted", "", "1 if the subscription's topic was deleted", |row| {
        Values::One(f64::from(u8::from(row.is_topic_deleted)))
    }),
    gauge(
        "landline_subscription_num_blocked_ordering_keys",
        "",
        "Ordering keys whose first message is in retry backoff",
        |row| Values::One(row.stats.blocked_ordering_keys as f64),
    ),
    gauge(
        "landline_subscription_inflight_limit_ratio",
        "",
        "Messages in flight as a fraction of MAX_INFLIGHT_PER_SUBSCRIPTION, or of a lower landline-max-outstanding",
        |row| Values::One(row.saturation.in_flight),
    ),
    gauge(
        "landline_subscription_retention_used_ratio",
        "",
        "Age of the oldest unacknowledged message as a fraction of the retention period",
        |row| Values::One(row.saturation.retention),
    ),
    gauge(
        "landline_subscription_max_stream_outstanding_messages",
        "",
        "The most messages that one stream of this node has in flight",
        |row| Values::One(row.saturation.largest_stream as f64),
    ),
    gauge("landline_subscription_num_dead_letters", "", "Messages waiting to be forwarded to the dead-letter topic", |row| {
        Values::One(row.stats.dead_letters as f64)
    }),
    gauge(
        "landline_subscription_num_retained_acked_messages",
        "subscription/num_retained_acked_messages",
        "Acknowledged messages retained for seeking",
        |row| Values::One(row.stats.retained_acked_messages as f64),
    ),
    Family {
        name: "landline_subscription_open_streaming_pulls",
        kind: Kind::Gauge,
        label: "state",
        google: "subscription/open_streaming_pulls",
        about: "Open streams of this node: sending (the client has not read the last response), waiting (for messages), \
                limited (by flow control)",
        values: |row| Values::Each(StreamState::ALL.map(|(state, label)| (label, row.meter.streams(state) as f64)).to_vec()),
    },
    gauge(
        "landline_subscription_num_unread_messages",
        "",
        "Messages that this node has sent to a busy subscriber, which has not read them yet",
        |row| Values::One(row.meter.unread.load(Relaxed).max(0) as f64),
    ),
    counter(
        "landline_subscription_sent_messages_total",
        "delivery_type",
        "subscription/sent_message_count",
        "Messages sent to clients, redeliveries included",
        |row| sent(&row.meter, |(messages, _)| messages),
    ),
    counter(
        "landline_subscription_sent_bytes_total",
        "delivery_type",
        "subscription/byte_cost",
        "Bytes of the messages sent to clients",
        |row| sent(&row.meter, |(_, bytes)| bytes),
    ),
    counter(
        "landline_subscription_ack_messages_total",
        "",
        "subscription/ack_message_count",
        "Messages acknowledged by subscribers, push endpoints, exports and Redis streams",
        |row| counted(&row.meter.acknowledged),
    ),
    counter("landline_subscription_nack_messages_total", "", "", "Messages nacked by pull subscribers", |row| {
        counted(&row.meter.nacked)
    }),
    counter(
        "landline_subscription_mod_ack_deadline_messages_total",
        "",
        "subscription/mod_ack_deadline_message_count",
        "Ack deadline modifications, excluding nacks",
        |row| counted(&row.meter.extended),
    ),
    counter("landline_subscription_refused_ack_ids_total", "", "", "Rejected ack IDs on exactly-once subscriptions", |row| {
        counted(&row.meter.refused)
    }),
    counter(
        "landline_subscription_expired_ack_deadlines_total",
        "",
        "subscription/expired_ack_deadlines_count",
        "Expired ack deadlines, each counted by the node that noticed it",
        |row| row.stats.expired_leases.map_or(Values::None, |count| Values::One(count as f64)),
    ),
    counter(
        "landline_subscription_dead_letter_messages_total",
        "",
        "subscription/dead_letter_message_count",
        "Messages forwarded to the dead-letter topic",
        |row| counted(&row.meter.dead_lettered),
    ),
    counter(
        "landline_subscription_returned_dead_letters_total",
        "",
        "",
        "Messages that could not be forwarded and went back to the subscription",
        |row| counted(&row.meter.dead_letters_returned),
    ),
    counter("landline_subscription_unreadable_times_total", "", "", "Deliveries whose delivery time was unreadable", |row| {
        counted(&row.meter.unreadable_times)
    }),
    counter(
        "landline_subscription_times_beyond_retention_total",
        "",
        "",
        "Deliveries ahead of a time that is more than 366 days after the publish time",
        |row| counted(&row.meter.times_beyond_retention),
    ),
    counter("landline_subscription_redis_stream_appended_total", "", "", "Messages appended to the Redis stream", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.transferred)
    }),
    counter("landline_subscription_redis_stream_errors_total", "", "", "Failed attempts to deliver to the Redis stream", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.errors)
    }),
    gauge("landline_subscription_redis_stream_length", "", "Entries in the Redis stream; 0 on standby nodes", |row| {
        bridged(&row.meter.redis_stream, |meter| &meter.length)
    }),
    gauge(
        "landline_subscription_redis_stream_paused",
        "",
        "1 while the Redis stream is at its length limit; 0 on standby nodes",
        |row| bridged(&row.meter.redis_stream, |meter| &meter.paused),
    ),
    counter(
        "landline_subscription_unsubscribed_dead_letters_total",
        "",
        "",
        "Messages forwarded to a dead-letter topic that has no subscription",
        |row| counted(&row.meter.dead_letters_unsubscribed),
    ),
    counter("landline_subscription_filtered_messages_total", "", "", "Published messages that the filter excluded", |row| {
        Values::One(row.filtered as f64)
    }),
    counter("landline_subscription_transform_failures_total", "", "", "Deliveries that failed in a message transform", |row| {
        counted(&row.meter.transform_failures)
    }),
    counter("landline_subscription_pull_requests_total", "", "subscription/pull_request_count", "Pull requests", |row| {
        counted(&row.meter.pulls)
    }),
    counter(
        "landline_subscription_streaming_pull_responses_total",
        "",
        "subscription/streaming_pull_response_count",
        "Responses sent on streams",
        |row| counted(&row.meter.stream_responses),
    ),
    counter(
        "landline_subscription_push_requests_total",
        "response_class",
        "subscription/push_request_count",
        "Push requests by response class",
        |row| Values::Each(PushAnswer::ALL.map(|(answer, label)| (label, row.meter.pushed_so_far(answer) as f64)).to_vec()),
    ),
];

pub static PUSH_LATENCY: Fixed = Fixed {
    name: "landline_subscription_push_request_latency_seconds",
    kind: Kind::Histogram,
    labels: "project_id, subscription_id",
    google: "subscription/push_request_latencies",
    about: "Push request latency, for subscriptions that have pushed",
};
pub static REQUESTS: Fixed = fixed(
    "landline_requests_total",
    Kind::Counter,
    "service, method, code",
    "gRPC and REST requests by gRPC status code; a stream counts once, when it opens",
);
pub static LATENCY: Fixed = fixed(
    "landline_request_duration_seconds",
    Kind::Histogram,
    "service, method",
    "Request latency, excluding streams; includes the time a Pull waits for messages",
);
pub static CONNECTIONS: Fixed = fixed("landline_connections", Kind::Gauge, "", "Open connections on the API port");
pub static REFUSALS: Fixed = fixed(
    "landline_refusals_total",
    Kind::Counter,
    "reason",
    "Requests without valid credentials or a required permission; audit mode allows them",
);
pub static READY: Fixed =
    fixed("landline_ready", Kind::Gauge, "", "1 while the node is ready, 0 while it is draining or the broker is unreachable");
pub static DURABILITY_FSYNC: Fixed =
    fixed("landline_durability_fsync", Kind::Gauge, "", "1 if confirmed writes are known to be synced to the broker's disk");
pub static DURABILITY_REPLICAS: Fixed =
    fixed("landline_durability_replicas", Kind::Gauge, "", "Replicas that have each write before it is confirmed");
pub static DURABILITY_RISKS: Fixed = fixed(
    "landline_durability_risks",
    Kind::Gauge,
    "",
    "Known ways in which confirmed messages can be lost; the log and the console list them",
);
pub static BUILD: Fixed = fixed("landline_build_info", Kind::Gauge, "version", "1, labelled with the Landline version");
pub static SPANS: Fixed = fixed(
    "landline_otlp_spans_total",
    Kind::Counter,
    "outcome",
    "Spans for the OTLP collector: exported, dropped (queue full), failed (not accepted); no samples without a collector",
);
pub static EXPORTS: Fixed = fixed(
    "landline_otlp_requests_total",
    Kind::Counter,
    "signal, outcome",
    "Requests to the OTLP collector for traces and metrics: taken (succeeded), refused (failed); no samples without a collector",
);
pub static CERTIFICATE_EXPIRY: Fixed = fixed(
    "landline_tls_certificate_expiry_timestamp_seconds",
    Kind::Gauge,
    "listener",
    "Earliest expiry time in the certificate chain of the api or admin listener, in seconds since the epoch; no samples without TLS",
);
pub static HANDSHAKE_FAILURES: Fixed = fixed(
    "landline_tls_handshake_failures_total",
    Kind::Counter,
    "listener, cause",
    "Failed TLS handshakes: server_certificate, client_certificate, closed, reset, plaintext, protocol, timeout; no samples without TLS",
);
pub static BACKUPS: Fixed = fixed(
    "landline_backups_total",
    Kind::Counter,
    "outcome",
    "Backups requested from the admin port: completed, failed (a broker error, or the client disconnected)",
);
pub static AUDIT_UNPUBLISHED: Fixed = fixed(
    "landline_audit_unpublished_records_total",
    Kind::Counter,
    "",
    "Audit records that did not reach AUDIT_TOPIC, and are only in the node's log",
);
pub static AUDIT_SUBSCRIPTION: Fixed = fixed(
    "landline_audit_subscription_info",
    Kind::Gauge,
    "project_id, subscription_id",
    "1 for each subscription that retains audit records, whose backlog is old by design",
);
pub static QUOTA_LIMIT: Fixed =
    fixed("landline_project_quota_limit", Kind::Gauge, "project_id, quota", "The limit of each quota that has one");
pub static QUOTA_USAGE: Fixed = fixed(
    "landline_project_quota_usage",
    Kind::Gauge,
    "project_id, quota",
    "Usage in the unit of the limit; for a rate, on this node",
);
pub static UNDO_BYTES: Fixed = fixed(
    "landline_project_undo_bytes",
    Kind::Gauge,
    "project_id",
    "Bytes of the messages that are kept for undo; no sample if there are none",
);
pub static QUOTA_REFUSALS: Fixed =
    fixed("landline_project_quota_refusals_total", Kind::Counter, "project_id, quota", "Requests that the quota rejected");
pub static KEY_EXPIRY: Fixed =
    fixed("landline_key_expiry_timestamp_seconds", Kind::Gauge, "key_id", "When a service account key expires, if it does");
pub(crate) static RELOAD_FAILED: Fixed = fixed(
    "landline_file_reload_failed",
    Kind::Gauge,
    "file",
    "1 while the node cannot reload a file of this kind, and uses its last valid version",
);
pub(crate) static ENCRYPTION_KEY_MISSING: Fixed = fixed(
    "landline_encryption_key_missing",
    Kind::Gauge,
    "key",
    "1 for each encryption key that a topic or a delivery needs and the node cannot use; no sample otherwise",
);
pub(crate) static ENCRYPTION_KEYS_DIFFER: Fixed = fixed(
    "landline_encryption_keys_differ",
    Kind::Gauge,
    "",
    "1 while another running node has other key versions or another default key",
);
pub(crate) static ENCRYPTION_REJECTED: Fixed = fixed(
    "landline_encryption_rejected_publishes_total",
    Kind::Counter,
    "",
    "Publish requests that were rejected for lack of an encryption key",
);
pub(crate) static ENCRYPTION_DEFERRED: Fixed = fixed(
    "landline_encryption_deferred_messages_total",
    Kind::Counter,
    "",
    "Deliveries that were put off for lack of an encryption key",
);
pub(crate) static ENCRYPTION_ERASED: Fixed = fixed(
    "landline_encryption_erased_messages_total",
    Kind::Counter,
    "",
    "Messages that left a backlog because their key version was destroyed",
);
pub static RESOURCES: Fixed = fixed("landline_resources", Kind::Gauge, "kind", "Topics and subscriptions of the whole broker");
pub static UNLISTED: Fixed = fixed(
    "landline_metered_out",
    Kind::Gauge,
    "kind",
    "Topics and subscriptions beyond the first 1,000 of each, whose counters are combined under the ID _other",
);
pub static PROCESS: [Fixed; 6] = [
    fixed("process_cpu_seconds_total", Kind::Counter, "", "CPU time used"),
    fixed("process_resident_memory_bytes", Kind::Gauge, "", "Resident memory"),
    fixed("process_threads", Kind::Gauge, "", "Threads"),
    fixed("process_open_fds", Kind::Gauge, "", "Open file descriptors"),
    fixed("process_max_fds", Kind::Gauge, "", "Limit on open file descriptors"),
    fixed("process_start_time_seconds", Kind::Gauge, "", "Start of the process, seconds since the epoch"),
];

/// The table of metrics for operators. Those of the broker are the engine's own and follow by their prefix.
#[cfg_attr(not(test), allow(dead_code, reason = "a test writes the manual with it"))]
pub fn markdown() -> String {
    let mut table = String::from("| metric | type | labels | in Google Cloud | meaning |\n|---|---|---|---|---|\n");
    let mut row = |name: &str, kind: Kind, labels: &str, google: &str, about: &str| {
        let google = if google.is_empty() { String::new() } else { format!("`{google}`") };
        table += &format!("| `{name}` | {} | {labels} | {google} | {about} |\n", kind.name());
    };
    let joined = |own: &str, further: &str| if further.is_empty() { own.to_owned() } else { format!("{own}, {further}") };
    for family in TOPICS {
        row(family.name, family.kind, &joined("project_id, topic_id", family.label), family.google, family.about);
    }
    for family in SUBSCRIPTIONS {
        row(family.name, family.kind, &joined("project_id, subscription_id", family.label), family.google, family.about);
    }
    let server = [
        &PUSH_LATENCY,
        &REQUESTS,
        &LATENCY,
        &CONNECTIONS,
        &REFUSALS,
        &READY,
        &DURABILITY_FSYNC,
        &DURABILITY_REPLICAS,
        &DURABILITY_RISKS,
        &BUILD,
        &SPANS,
        &EXPORTS,
        &CERTIFICATE_EXPIRY,
        &HANDSHAKE_FAILURES,
        &BACKUPS,
        &AUDIT_UNPUBLISHED,
        &AUDIT_SUBSCRIPTION,
        &QUOTA_LIMIT,
        &QUOTA_USAGE,
        &QUOTA_REFUSALS,
        &UNDO_BYTES,
        &KEY_EXPIRY,
        &RELOAD_FAILED,
        &ENCRYPTION_KEY_MISSING,
        &ENCRYPTION_KEYS_DIFFER,
        &ENCRYPTION_REJECTED,
        &ENCRYPTION_DEFERRED,
        &ENCRYPTION_ERASED,
        &RESOURCES,
        &UNLISTED,
    ];
    for fixed in server.into_iter().chain(super::pools::families()).chain(&PROCESS) {
        row(fixed.name, fixed.kind, fixed.labels, fixed.google, fixed.about);
    }
    table
}
