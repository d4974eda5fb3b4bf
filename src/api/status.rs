//! The only table from the connector's errors to gRPC status codes and details.
//!
//! Every status carries `grpc-status-details-bin`, a `google.rpc.Status` with the same code and message: the Python client
//! takes an Acknowledge or ModifyAckDeadline error without it for success of every id.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::proto::rpc;
use crate::{
    auth::{ACT_AS, AccessError, AdmissionError, TokenError},
    connector::{AckFailure, ConnectorError, SchemaViolation},
    model::{export::FaultKind, text::clipped},
    util::retry::Throttle,
};

/// The domain of every error this API reports.
const DOMAIN: &str = "pubsub.googleapis.com";
/// Reason of exactly-once failures.
const ACK_ID_REASON: &str = "PERMANENT_FAILURE_INVALID_ACK_ID";
/// The Node client compares this text literally.
const ERROR_INFO_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";
/// Trailer with the bare `ErrorInfo`, the only form the PHP client decodes.
const ERROR_INFO_TRAILER: &str = "google.rpc.errorinfo-bin";

/// Longest `ErrorInfo` that is sent twice. gRPC channels that set no bound of their own read 8 KiB of trailers, and take what
/// is beyond for another error; the details, which all other clients read, are worth that room more.
const MAX_REPEATED_BYTES: usize = 2 << 10;

/// The gRPC code of an error.
pub(crate) fn code_of(error: &ConnectorError) -> Code {
    match error {
        ConnectorError::Name(_)
        | ConnectorError::Message(_)
        | ConnectorError::Argument(_)
        | ConnectorError::TooSmall { .. }
        | ConnectorError::TooLarge { .. }
        | ConnectorError::OutOfBounds { .. }
        | ConnectorError::PayloadTooLarge(_)
        | ConnectorError::Unsupported(_)
        | ConnectorError::EmptyMask(_)
        | ConnectorError::UnknownPath { .. }
        | ConnectorError::ImmutablePath { .. }
        | ConnectorError::NoSeekTarget
        | ConnectorError::NoAckIds
        | ConnectorError::AckId(_)
        | ConnectorError::ForeignAckId(_)
        | ConnectorError::AckDeadline { .. }
        | ConnectorError::ShortExtension { .. }
        | ConnectorError::Transform(_)
        | ConnectorError::Text(_)
        | ConnectorError::SchemaEncoding
        | ConnectorError::Schema(_)
        | ConnectorError::SchemaViolation(_) => Code::InvalidArgument,
        ConnectorError::NotFound(_) | ConnectorError::SchemaDeleted => Code::NotFound,
        ConnectorError::Exists(_) => Code::AlreadyExists,
        ConnectorError::Detached(_)
        | ConnectorError::NotPullable
        | ConnectorError::BacklogTooOld
        | ConnectorError::SnapshotOfOtherTopic { .. }
        | ConnectorError::SnapshotNeedsNewSubscription(_)
        | ConnectorError::Key(_)
        | ConnectorError::LastRevision
        | ConnectorError::AckIds(_) => Code::FailedPrecondition,
        ConnectorError::IncompatibleRevision { .. } => Code::FailedPrecondition,
        ConnectorError::UnusableFunction { .. } => Code::FailedPrecondition,
        ConnectorError::Destination(destination) => match destination.kind {
            FaultKind::Unmapped | FaultKind::SchemaMismatch => Code::InvalidArgument,
            FaultKind::NotDurable | FaultKind::NotFound | FaultKind::Unavailable => Code::FailedPrecondition,
            FaultKind::PermissionDenied => Code::PermissionDenied,
        },
        ConnectorError::Contended | ConnectorError::PolicyChanged => Code::Aborted,
        ConnectorError::Closing | ConnectorError::Unavailable(_) => Code::Unavailable,
        ConnectorError::Full(_)
        | ConnectorError::FanOut(_)
        | ConnectorError::DeadLettersNeedSpace { .. }
        | ConnectorError::TooManyRevisions => Code::ResourceExhausted,
        ConnectorError::NotDurable(_) => Code::FailedPrecondition,
        ConnectorError::Internal(_) => Code::Internal,
    }
}

/// A fault of the broker meets many calls at once: one of them is a line of the log in so long.
const FAULTS_PAUSE: Duration = Duration::from_secs(10);
static FAULTS: Throttle = Throttle::new();
static UNLOGGED_FAULTS: AtomicU64 = AtomicU64::new(0);

const FAN_OUT_ADVICE: &str = "The broker stores a copy of each message for every subscription that receives it, and these copies \
                              exceed its free memory. A smaller request may succeed.";

/// What the caller gets to see of an error. What it must not see goes to the log.
pub(crate) fn status_of(error: ConnectorError) -> Status {
    match &error {
        ConnectorError::Internal(text) => tracing::error!("internal error: {text}"),
        ConnectorError::Unavailable(text) | ConnectorError::Full(text) | ConnectorError::FanOut(text) => {
            if FAULTS.is_due_every(FAULTS_PAUSE) {
                let before = UNLOGGED_FAULTS.swap(0, Relaxed);
                tracing::warn!(before, "{error} ({text})");
            } else {
                UNLOGGED_FAULTS.fetch_add(1, Relaxed);
            }
        }
        _ => {}
    }
    match &error {
        ConnectorError::AckIds(failed) => with_error_info(code_of(&error), error.to_string(), ack_id_info(failed)),
        ConnectorError::SchemaViolation(violation) => {
            with_error_info(code_of(&error), error.to_string(), violation_info(violation))
        }
        ConnectorError::FanOut(_) => with_details(code_of(&error), format!("{error} {FAN_OUT_ADVICE}")),
        _ => with_details(code_of(&error), error.to_string()),
    }
}

/// The domain of refusals for want of a permission.
const IAM_DOMAIN: &str = "iam.googleapis.com";

/// What a caller gets to see of a call that was not let in. A resource that does not exist is refused as one that does.
pub(crate) fn access_status(error: AccessError) -> Status {
    match error {
        AccessError::Unauthenticated(reason) => rejected(reason),
        AccessError::Denied(permission, resource) => permission_denied(permission.name(), &resource),
        AccessError::Name(error) => status_of(error.into()),
        AccessError::Exceeded(exceeded) => {
            quota_exceeded(exceeded.message(), exceeded.quota.setting(), exceeded.value, &exceeded.project)
        }
        AccessError::Failed(error) => status_of(error),
    }
}

pub(crate) fn admission_status(error: AdmissionError) -> Status {
    match error {
        AdmissionError::Access(error) => access_status(error),
        AdmissionError::ActAs(account) => permission_denied(ACT_AS, &account),
    }
}

pub(crate) fn quota_exceeded(text: String, setting: &str, limit: u64, project: &str) -> Status {
    let limit = limit.to_string();
    let metadata = [("quota_limit", setting), ("quota_limit_value", limit.as_str()), ("project", project)];
    with_error_info(Code::ResourceExhausted, text, info("RATE_LIMIT_EXCEEDED", "googleapis.com", &metadata))
}

pub(crate) fn permission_denied(permission: &str, resource: &str) -> Status {
    let resource = clipped(resource);
    let text = format!(
        "User not authorized to perform this action. Permission '{permission}' denied on resource '{resource}' (or it may not exist)."
    );
    let metadata = [("permission", permission), ("resource", &resource)];
    with_error_info(Code::PermissionDenied, text, info("IAM_PERMISSION_DENIED", IAM_DOMAIN, &metadata))
}

fn info(reason: &str, domain: &str, metadata: &[(&str, &str)]) -> rpc::ErrorInfo {
    let metadata = metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    rpc::ErrorInfo { reason: reason.into(), domain: domain.into(), metadata }
}

/// UNAUTHENTICATED, with what is wrong with the credentials; UNAVAILABLE when that could not be found out.
pub(crate) fn rejected(reason: TokenError) -> Status {
    if reason.is_temporary() {
        return with_details(Code::Unavailable, format!("The credentials could not be verified: {reason}."));
    }
    with_details(Code::Unauthenticated, format!("Request had invalid authentication credentials: {reason}."))
}

/// A status whose details are present but empty.
pub fn with_details(code: Code, message: String) -> Status {
    let details = encode_details(code, &message, Vec::new());
    Status::with_details(code, message, details)
}

/// A status that explains itself with an `ErrorInfo`: as the first detail and, unless it is long, as a trailer of its own.
pub fn with_error_info(code: Code, message: String, info: rpc::ErrorInfo) -> Status {
    let encoded = info.encode_to_vec();
    let mut trailers = MetadataMap::new();
    if encoded.len() <= MAX_REPEATED_BYTES {
        trailers.insert_bin(ERROR_INFO_TRAILER, MetadataValue::from_bytes(&encoded));
    }
    let details = encode_details(code, &message, vec![Any { type_url: ERROR_INFO_URL.into(), value: encoded }]);
    Status::with_details_and_metadata(code, message, details, trailers)
}

/// Names some of the ids that failed, under a code that makes clients repeat the others.
pub fn some_ack_ids(failed: &[(String, AckFailure)]) -> Status {
    let message = "Some ack IDs failed. The listed IDs failed permanently; retry the others.".to_owned();
    with_error_info(Code::Aborted, message, ack_id_info(failed))
}

/// Lists ack IDs under the code and the reason of Google's service.
pub(crate) fn ack_ids_as_google(failed: Vec<(String, AckFailure)>) -> Status {
    let info = rpc::ErrorInfo { reason: "EXACTLY_ONCE_ACKID_FAILURE".into(), ..ack_id_info(&failed) };
    with_error_info(Code::InvalidArgument, ConnectorError::AckIds(failed).to_string(), info)
}

/// Lists ack IDs as `PERMANENT_FAILURE` or `TRANSIENT_FAILURE`, without the cause, so that more of them fit.
pub(crate) fn abbreviated_ack_ids(failed: Vec<(String, AckFailure)>) -> Status {
    let mut info = ack_id_info(&failed);
    info.metadata.values_mut().for_each(|failure| failure.truncate("PERMANENT_FAILURE".len()));
    with_error_info(Code::FailedPrecondition, ConnectorError::AckIds(failed).to_string(), info)
}

/// Fails a request as a whole, because its failed IDs are too many to list.
pub(crate) fn unlisted_ack_ids(failed: &[(String, AckFailure)]) -> Status {
    let count = failed.len();
    if failed.iter().any(|(_, failure)| *failure == AckFailure::Transient) {
        return with_details(Code::Unavailable, format!("{count} ack IDs failed, some of them temporarily. Retry the request."));
    }

    let message = format!(
        "{count} ack IDs have expired or are invalid, which is too many to list. Any other IDs were processed. \
         Send fewer IDs per request to learn which ones failed."
    );
    with_error_info(Code::FailedPrecondition, message, ack_id_info(&[]))
}

/// The status with which a StreamingPull ends. A transient failure gets a code after which every library opens a new stream.
///
/// Go stops permanently on RESOURCE_EXHAUSTED, Node.js on UNKNOWN, and Python on CANCELLED.
pub(crate) fn end_of_stream(status: Status) -> Status {
    if !matches!(
        status.code(),
        Code::ResourceExhausted | Code::Aborted | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    ) {
        return status;
    }

    let details = rpc::Status::decode(status.details()).unwrap_or_default().details;
    let details = encode_details(Code::Unavailable, status.message(), details);
    Status::with_details_and_metadata(Code::Unavailable, status.message(), details, status.metadata().clone())
}

fn violation_info(violation: &SchemaViolation) -> rpc::ErrorInfo {
    let metadata = [("message", "Message failed schema validation"), ("revisionInfo", &violation.revision_info)];
    rpc::ErrorInfo {
        reason: violation.reason.into(),
        domain: DOMAIN.into(),
        metadata: metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
    }
}

fn ack_id_info(failed: &[(String, AckFailure)]) -> rpc::ErrorInfo {
    rpc::ErrorInfo {
        reason: ACK_ID_REASON.into(),
        domain: DOMAIN.into(),
        metadata: failed.iter().map(|(id, failure)| (id.clone(), failure.as_str().to_owned())).collect(),
    }
}

fn encode_details(code: Code, message: &str, details: Vec<Any>) -> Bytes {
    rpc::Status { code: code as i32, message: message.to_owned(), details }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(status: &Status) -> rpc::Status {
        rpc::Status::decode(status.details()).unwrap()
    }

    #[test]
    fn every_status_repeats_its_code_and_message_in_the_details() {
        for error in [
            ConnectorError::NoAckIds,
            ConnectorError::NotFound("t1".into()),
            ConnectorError::Internal("secret path /x".into()),
            ConnectorError::Closing,
        ] {
            let status = status_of(error);
            let inner = details(&status);
            assert_eq!((inner.code, inner.message.as_str()), (status.code() as i32, status.message()));
            assert!(inner.details.is_empty());
        }
    }

    #[test]
    fn failed_ack_ids_are_listed_in_the_first_detail_and_in_the_trailer() {
        let failed = vec![("id1".to_owned(), AckFailure::Permanent), ("id2".to_owned(), AckFailure::Transient)];
        let status = status_of(ConnectorError::AckIds(failed));
        assert_eq!(status.code(), Code::FailedPrecondition);
        let inner = details(&status);
        assert_eq!(inner.details.len(), 1);
        assert_eq!(inner.details[0].type_url, "type.googleapis.com/google.rpc.ErrorInfo");
        let info = rpc::ErrorInfo::decode(&inner.details[0].value[..]).unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("PERMANENT_FAILURE_INVALID_ACK_ID", "pubsub.googleapis.com"));
        assert_eq!(info.metadata["id1"], "PERMANENT_FAILURE_INVALID_ACK_ID");
        assert!(info.metadata["id2"].starts_with("TRANSIENT_FAILURE_"));
        let trailer = status.metadata().get_bin("google.rpc.errorinfo-bin").unwrap().to_bytes().unwrap();
        assert_eq!(rpc::ErrorInfo::decode(trailer).unwrap(), info);
    }

    #[test]
    fn a_long_list_of_failed_ids_is_sent_once() {
        let failed = (0..40).map(|n| (format!("{n:0>140}"), AckFailure::Permanent)).collect();
        let status = status_of(ConnectorError::AckIds(failed));
        let info = rpc::ErrorInfo::decode(&details(&status).details[0].value[..]).unwrap();
        assert_eq!(info.metadata.len(), 40);
        assert!(status.metadata().is_empty());
        assert!(status.details().len() < 8 << 10);
    }

    #[test]
    fn a_message_against_its_schema_is_explained_by_reason_and_revision() {
        let violation = SchemaViolation { reason: "INVALID_JSON_AVRO_MESSAGE", revision_info: "revision_id=0a1b2c3d".into() };
        let status = status_of(ConnectorError::SchemaViolation(Box::new(violation)));
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(status.message(), "Invalid data in message: Message failed schema validation.");
        let info = rpc::ErrorInfo::decode(&details(&status).details[0].value[..]).unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("INVALID_JSON_AVRO_MESSAGE", "pubsub.googleapis.com"));
        assert_eq!(info.metadata["message"], "Message failed schema validation");
        assert_eq!(info.metadata["revisionInfo"], "revision_id=0a1b2c3d");
    }

    #[test]
    fn every_transient_failure_ends_a_stream_with_a_code_that_all_libraries_retry() {
        let errors = [
            ConnectorError::Closing,
            ConnectorError::Contended,
            ConnectorError::Unavailable("down".into()),
            ConnectorError::Full("no space".into()),
        ];
        let others = [
            rejected(TokenError::Provider),
            access_status(AccessError::Failed(ConnectorError::Full("no space".into()))),
            Status::cancelled("reset"),
            Status::unknown("connection error"),
            Status::deadline_exceeded("stalled"),
        ];
        for failure in errors.map(status_of).into_iter().chain(others) {
            let end = end_of_stream(failure.clone());
            assert_eq!(end.code(), Code::Unavailable, "{failure}");
            assert_eq!(details(&end).code, Code::Unavailable as i32);
            assert_eq!(end.message(), failure.message());
        }
    }

    #[test]
    fn a_permanent_failure_ends_a_stream_with_its_own_code() {
        let errors =
            [ConnectorError::NotPullable, ConnectorError::NotFound("s1".into()), ConnectorError::NoAckIds].map(status_of);
        for failure in errors.into_iter().chain([rejected(TokenError::Expired), permission_denied("consume", "s1")]) {
            assert_eq!(end_of_stream(failure.clone()).code(), failure.code());
        }
    }

    #[test]
    fn a_publish_whose_copies_do_not_fit_is_told_so() {
        let status = status_of(ConnectorError::FanOut("the copies need 12345 bytes".into()));
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().ends_with(FAN_OUT_ADVICE) && !status.message().contains("12345"));
        assert!(!status_of(ConnectorError::Full("no space".into())).message().contains("copies"));
    }

    #[test]
    fn internal_texts_do_not_reach_the_caller() {
        for error in [
            ConnectorError::Internal("/var/x".into()),
            ConnectorError::Unavailable("/var/x".into()),
            ConnectorError::Full("/var/x".into()),
        ] {
            let status = status_of(error);
            assert!(!status.message().contains("/var/x"));
            assert!(!String::from_utf8_lossy(status.details()).contains("/var/x"));
        }
    }
}
