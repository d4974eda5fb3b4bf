//! gcloud's flags for creating and updating resources, and the API field that each one sets.

use serde_json::{Value, json};

use super::{
    Collection,
    fields::{
        Flag,
        Input::{self, *},
        flag,
    },
    values,
};

const LABELS: Flag = flag("labels", "labels", Pairs, "Labels");
const TRANSFORMS: Flag =
    flag("message-transforms-file", "messageTransforms", Transforms, "YAML or JSON list of message transforms");
const CLEAR_TRANSFORMS: Flag = flag("clear-message-transforms", "messageTransforms", Clear, "Remove the message transforms");

const TEXT: Input = Parsed("TEXT", |text| Ok(text.into()));
const COUNT: Input = Parsed("COUNT", values::integer);
const DURATION: Input = Parsed("DURATION", values::duration);

#[rustfmt::skip]
const TOPIC: &[Flag] = &[
    flag("message-retention-duration", "messageRetentionDuration", DURATION, "How long the topic retains messages, such as 7d"),
    flag("schema", "schemaSettings.schema", Name("schemas", "schema-project"), "Schema that messages must match").requires("message-encoding"),
    flag("message-encoding", "schemaSettings.encoding", Choice(&["JSON", "BINARY"]), "Encoding of the messages").requires("schema"),
    flag("first-revision-id", "schemaSettings.firstRevisionId", TEXT, "Oldest schema revision to accept").requires("schema"),
    flag("last-revision-id", "schemaSettings.lastRevisionId", TEXT, "Newest schema revision to accept").requires("schema"),
    flag("message-storage-policy-allowed-regions", "messageStoragePolicy.allowedPersistenceRegions", List, "Regions where Google may store messages"),
    flag("message-storage-policy-enforce-in-transit", "messageStoragePolicy.enforceInTransit", Boolean, "Apply those regions to messages in transit").requires("message-storage-policy-allowed-regions"),
    flag("topic-encryption-key", "kmsKeyName", Key, "Full name or ID of a key from `landline encryption-keys`"),
    TRANSFORMS,
];

#[rustfmt::skip]
const TOPIC_UPDATE: &[Flag] = &[
    flag("clear-message-retention-duration", "messageRetentionDuration", Clear, "Stop retaining messages in the topic"),
    flag("clear-schema-settings", "schemaSettings", Clear, "Stop validating messages"),
    flag("recompute-message-storage-policy", "messageStoragePolicy", Clear, "Reset the message storage policy"),
    CLEAR_TRANSFORMS,
];

#[rustfmt::skip]
const SUBSCRIPTION_CREATE: &[Flag] = &[
    flag("topic", "topic", Name("topics", "topic-project"), "Topic to subscribe to").required(),
    flag("message-filter", "filter", TEXT, "Deliver only the messages that match this filter"),
    flag("enable-message-ordering", "enableMessageOrdering", Boolean, "Deliver messages with the same ordering key in order"),
    LABELS,
];

#[rustfmt::skip]
const SUBSCRIPTION: &[Flag] = &[
    flag("ack-deadline", "ackDeadlineSeconds", Parsed("SECONDS", values::seconds), "Time to acknowledge a message before it is redelivered"),
    flag("enable-exactly-once-delivery", "enableExactlyOnceDelivery", Boolean, "Never redeliver a message after a successful ack"),
    flag("retain-acked-messages", "retainAckedMessages", Boolean, "Keep acknowledged messages for seeking"),
    flag("message-retention-duration", "messageRetentionDuration", Parsed("DURATION", retention), "How long messages are kept, such as 7d, or default"),
    flag("expiration-period", "expirationPolicy", Parsed("DURATION", expiration), "Delete the subscription after this long without activity, or never"),
    flag("dead-letter-topic", "deadLetterPolicy.deadLetterTopic", Name("topics", "dead-letter-topic-project"), "Topic for messages that cannot be delivered"),
    flag("max-delivery-attempts", "deadLetterPolicy.maxDeliveryAttempts", COUNT, "Attempts before a message goes to the dead-letter topic").requires("dead-letter-topic"),
    flag("min-retry-delay", "retryPolicy.minimumBackoff", DURATION, "Minimum backoff before a redelivery"),
    flag("max-retry-delay", "retryPolicy.maximumBackoff", DURATION, "Maximum backoff before a redelivery"),
    TRANSFORMS,
];

#[rustfmt::skip]
pub(super) const PUSH: &[Flag] = &[
    flag("push-endpoint", "pushConfig.pushEndpoint", TEXT, "URL to push messages to; empty for a pull subscription"),
    flag("push-auth-service-account", "pushConfig.oidcToken.serviceAccountEmail", TEXT, "Service account in the token of push requests").requires("push-endpoint"),
    flag("push-auth-token-audience", "pushConfig.oidcToken.audience", TEXT, "Audience of that token").requires("push-auth-service-account"),
    flag("push-no-wrapper", "pushConfig.noWrapper", Present, "Send the message data as the request body").requires("push-endpoint"),
    flag("push-no-wrapper-write-metadata", "pushConfig.noWrapper.writeMetadata", Boolean, "Send attributes and metadata as headers").requires("push-no-wrapper"),
];

#[rustfmt::skip]
const BIGQUERY: &[Flag] = &[
    flag("bigquery-table", "bigqueryConfig.table", TEXT, "Table to write to, as PROJECT:DATASET.TABLE"),
    flag("use-topic-schema", "bigqueryConfig.useTopicSchema", Boolean, "Map the fields of the topic's schema to columns").requires("bigquery-table"),
    flag("use-table-schema", "bigqueryConfig.useTableSchema", Boolean, "Map the fields of JSON messages to columns").requires("bigquery-table"),
    flag("write-metadata", "bigqueryConfig.writeMetadata", Boolean, "Also write the message ID, publish time and attributes").requires("bigquery-table"),
    flag("drop-unknown-fields", "bigqueryConfig.dropUnknownFields", Boolean, "Ignore fields that have no column").requires("bigquery-table"),
    flag("bigquery-service-account-email", "bigqueryConfig.serviceAccountEmail", TEXT, "Service account that writes to the table").requires("bigquery-table"),
];

#[rustfmt::skip]
const CLOUD_STORAGE: &[Flag] = &[
    flag("cloud-storage-bucket", "cloudStorageConfig.bucket", TEXT, "Bucket to write to, without gs://"),
    flag("cloud-storage-file-prefix", "cloudStorageConfig.filenamePrefix", TEXT, "Prefix of the object names").requires("cloud-storage-bucket"),
    flag("cloud-storage-file-suffix", "cloudStorageConfig.filenameSuffix", TEXT, "Suffix of the object names").requires("cloud-storage-bucket"),
    flag("cloud-storage-file-datetime-format", "cloudStorageConfig.filenameDatetimeFormat", TEXT, "Format of the time in the object names").requires("cloud-storage-bucket"),
    flag("cloud-storage-max-bytes", "cloudStorageConfig.maxBytes", Parsed("SIZE", values::size), "Start a new object at this size; the default unit is KB").requires("cloud-storage-bucket"),
    flag("cloud-storage-max-duration", "cloudStorageConfig.maxDuration", DURATION, "Start a new object after this time").requires("cloud-storage-bucket"),
    flag("cloud-storage-max-messages", "cloudStorageConfig.maxMessages", COUNT, "Start a new object after this many messages").requires("cloud-storage-bucket"),
    flag("cloud-storage-output-format", "cloudStorageConfig.outputFormat", Choice(&["text", "avro"]), "Format of the objects; text by default").requires("cloud-storage-bucket"),
    flag("cloud-storage-use-topic-schema", "cloudStorageConfig.avroConfig.useTopicSchema", Boolean, "Write Avro with the topic's schema").requires("cloud-storage-bucket"),
    flag("cloud-storage-write-metadata", "cloudStorageConfig.avroConfig.writeMetadata", Boolean, "Add the message ID, publish time and attributes to Avro records").requires("cloud-storage-bucket"),
    flag("cloud-storage-service-account-email", "cloudStorageConfig.serviceAccountEmail", TEXT, "Service account that writes to the bucket").requires("cloud-storage-bucket"),
];

#[rustfmt::skip]
const SUBSCRIPTION_UPDATE: &[Flag] = &[
    flag("clear-dead-letter-policy", "deadLetterPolicy", Clear, "Remove the dead-letter policy"),
    flag("clear-retry-policy", "retryPolicy", Clear, "Remove the retry policy"),
    flag("clear-push-no-wrapper-config", "pushConfig.noWrapper", Clear, "Push wrapped messages again"),
    flag("clear-bigquery-config", "bigqueryConfig", Clear, "Stop writing to BigQuery"),
    flag("clear-cloud-storage-config", "cloudStorageConfig", Clear, "Stop writing to Cloud Storage"),
    CLEAR_TRANSFORMS,
];

const SNAPSHOT: &[Flag] = &[
    flag("subscription", "subscription", Name("subscriptions", "subscription-project"), "Subscription to capture").required(),
    LABELS,
];

pub(super) fn create(collection: Collection) -> Vec<Flag> {
    match collection {
        Collection::Topics => [&[LABELS], TOPIC].concat(),
        Collection::Subscriptions => [SUBSCRIPTION_CREATE, SUBSCRIPTION, PUSH, BIGQUERY, CLOUD_STORAGE].concat(),
        Collection::Snapshots => SNAPSHOT.to_vec(),
        Collection::Schemas => Vec::new(),
    }
}

pub(super) fn update(collection: Collection) -> Vec<Flag> {
    match collection {
        Collection::Topics => [TOPIC, TOPIC_UPDATE].concat(),
        Collection::Subscriptions => [SUBSCRIPTION, PUSH, BIGQUERY, CLOUD_STORAGE, SUBSCRIPTION_UPDATE].concat(),
        Collection::Snapshots | Collection::Schemas => Vec::new(),
    }
}

fn retention(text: &str) -> Result<Value, String> {
    if text.eq_ignore_ascii_case("default") { Ok(Value::Null) } else { values::duration(text) }
}

fn expiration(text: &str) -> Result<Value, String> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(json!({}));
    }
    values::duration(text).map(|ttl| json!({ "ttl": ttl })).map_err(|error| format!("{error}, or never"))
}
