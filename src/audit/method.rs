//! The methods of audit records. A change has the name of its RPC, whichever port it came through.

use crate::model::access::Permission as P;

pub const CREATE_TOPIC: &str = "google.pubsub.v1.Publisher.CreateTopic";
pub const UPDATE_TOPIC: &str = "google.pubsub.v1.Publisher.UpdateTopic";
pub const DELETE_TOPIC: &str = "google.pubsub.v1.Publisher.DeleteTopic";
pub const DETACH_SUBSCRIPTION: &str = "google.pubsub.v1.Publisher.DetachSubscription";
pub const PUBLISH: &str = "google.pubsub.v1.Publisher.Publish";
pub const GET_TOPIC: &str = "google.pubsub.v1.Publisher.GetTopic";
pub const LIST_TOPICS: &str = "google.pubsub.v1.Publisher.ListTopics";
pub const LIST_TOPIC_SUBSCRIPTIONS: &str = "google.pubsub.v1.Publisher.ListTopicSubscriptions";
pub const LIST_TOPIC_SNAPSHOTS: &str = "google.pubsub.v1.Publisher.ListTopicSnapshots";

pub const CREATE_SUBSCRIPTION: &str = "google.pubsub.v1.Subscriber.CreateSubscription";
pub const UPDATE_SUBSCRIPTION: &str = "google.pubsub.v1.Subscriber.UpdateSubscription";
pub const DELETE_SUBSCRIPTION: &str = "google.pubsub.v1.Subscriber.DeleteSubscription";
pub const MODIFY_PUSH_CONFIG: &str = "google.pubsub.v1.Subscriber.ModifyPushConfig";
pub const SEEK: &str = "google.pubsub.v1.Subscriber.Seek";
pub const CREATE_SNAPSHOT: &str = "google.pubsub.v1.Subscriber.CreateSnapshot";
pub const UPDATE_SNAPSHOT: &str = "google.pubsub.v1.Subscriber.UpdateSnapshot";
pub const DELETE_SNAPSHOT: &str = "google.pubsub.v1.Subscriber.DeleteSnapshot";
pub const GET_SUBSCRIPTION: &str = "google.pubsub.v1.Subscriber.GetSubscription";
pub const LIST_SUBSCRIPTIONS: &str = "google.pubsub.v1.Subscriber.ListSubscriptions";
pub const PULL: &str = "google.pubsub.v1.Subscriber.Pull";
pub const STREAMING_PULL: &str = "google.pubsub.v1.Subscriber.StreamingPull";
pub const ACKNOWLEDGE: &str = "google.pubsub.v1.Subscriber.Acknowledge";
pub const MODIFY_ACK_DEADLINE: &str = "google.pubsub.v1.Subscriber.ModifyAckDeadline";
pub const GET_SNAPSHOT: &str = "google.pubsub.v1.Subscriber.GetSnapshot";
pub const LIST_SNAPSHOTS: &str = "google.pubsub.v1.Subscriber.ListSnapshots";

pub const CREATE_SCHEMA: &str = "google.pubsub.v1.SchemaService.CreateSchema";
pub const COMMIT_SCHEMA: &str = "google.pubsub.v1.SchemaService.CommitSchema";
pub const ROLLBACK_SCHEMA: &str = "google.pubsub.v1.SchemaService.RollbackSchema";
pub const DELETE_SCHEMA_REVISION: &str = "google.pubsub.v1.SchemaService.DeleteSchemaRevision";
pub const DELETE_SCHEMA: &str = "google.pubsub.v1.SchemaService.DeleteSchema";
pub const LIST_SCHEMAS: &str = "google.pubsub.v1.SchemaService.ListSchemas";
pub const LIST_SCHEMA_REVISIONS: &str = "google.pubsub.v1.SchemaService.ListSchemaRevisions";
pub const VALIDATE_SCHEMA: &str = "google.pubsub.v1.SchemaService.ValidateSchema";
pub const GET_SCHEMA: &str = "google.pubsub.v1.SchemaService.GetSchema";
pub const VALIDATE_MESSAGE: &str = "google.pubsub.v1.SchemaService.ValidateMessage";

pub const SET_IAM_POLICY: &str = "google.iam.v1.IAMPolicy.SetIamPolicy";
pub const GET_IAM_POLICY: &str = "google.iam.v1.IAMPolicy.GetIamPolicy";

pub const LIST_TIME_SERIES: &str = "google.monitoring.v3.MetricService.ListTimeSeries";

pub const VALIDATE_MESSAGE_TRANSFORM: &str = "landline.v1.MessageTransforms.ValidateMessageTransform";
pub const TEST_MESSAGE_TRANSFORMS: &str = "landline.v1.MessageTransforms.TestMessageTransforms";

pub const ADMINISTER: &str = "landline.Administer";
pub const AUTHENTICATE: &str = "landline.Authenticate";
pub const BACKUP: &str = "landline.Backup";
pub const DISCARD_UNDO: &str = "landline.DiscardUndo";
pub const END_SESSION: &str = "landline.EndSession";
pub const ERASE_MESSAGES: &str = "landline.EraseMessages";
pub const OMIT_DENIALS: &str = "landline.OmitDenials";
pub const REDRIVE: &str = "landline.Redrive";
pub const REENCRYPT_AUDIT_LOG: &str = "landline.ReencryptAuditLog";
pub const RELOAD_KEYS: &str = "landline.ReloadKeys";
pub const RELOAD_POLICY: &str = "landline.ReloadPolicy";
pub const RETIRE_KEY_VERSION: &str = "landline.RetireKeyVersion";
pub const RESTORE: &str = "landline.Restore";
pub const SIGN_IN: &str = "landline.SignIn";
pub const UNDO: &str = "landline.Undo";
pub const VIEW_MESSAGES: &str = "landline.ViewMessages";

/// The methods whose records have the size of the backlog, because they can discard it.
pub const WITH_BACKLOG: [&str; 3] = [DELETE_SUBSCRIPTION, DETACH_SUBSCRIPTION, SEEK];

/// The permission that a recorded RPC needs on a resource of this collection.
pub fn permission(method: &str, collection: &str) -> Option<P> {
    Some(match (method, collection) {
        (DELETE_SNAPSHOT, "topics") => P::TopicsDetachSubscription,
        (CREATE_TOPIC, _) => P::TopicsCreate,
        (UPDATE_TOPIC, _) => P::TopicsUpdate,
        (DELETE_TOPIC, _) => P::TopicsDelete,
        (DETACH_SUBSCRIPTION, _) => P::TopicsDetachSubscription,
        (PUBLISH, _) => P::TopicsPublish,
        (CREATE_SUBSCRIPTION, "topics") => P::TopicsAttachSubscription,
        (CREATE_SUBSCRIPTION, _) => P::SubscriptionsCreate,
        (UPDATE_SUBSCRIPTION | MODIFY_PUSH_CONFIG, _) => P::SubscriptionsUpdate,
        (DELETE_SUBSCRIPTION, "subscriptions") => P::SubscriptionsDelete,
        (SEEK | PULL | STREAMING_PULL, _) => P::SubscriptionsConsume,
        (CREATE_SNAPSHOT, _) => P::SnapshotsCreate,
        (UPDATE_SNAPSHOT, _) => P::SnapshotsUpdate,
        (DELETE_SNAPSHOT, _) => P::SnapshotsDelete,
        (CREATE_SCHEMA, _) => P::SchemasCreate,
        (COMMIT_SCHEMA, _) => P::SchemasCommit,
        (ROLLBACK_SCHEMA, _) => P::SchemasRollback,
        (DELETE_SCHEMA | DELETE_SCHEMA_REVISION, _) => P::SchemasDelete,
        (SET_IAM_POLICY, _) => return P::parse(&format!("pubsub.{collection}.setIamPolicy")),
        _ => return None,
    })
}
