//! The audit records of the console and the admin API.

use std::net::IpAddr;

use http::StatusCode;
use tonic::Code;

use super::{Admin, access::Access, auth::operators::Operator, http::response::Failure};
use crate::audit::{Actor, AuditLog, Pending, Record, method};

/// A method, and the admin port's name for the request.
pub(super) type Action = (&'static str, &'static str);

pub(super) fn record(operator: Option<&Operator>, peer: IpAddr, (method, action): Action, resource: &str) -> Record {
    let actor = match operator {
        None => Actor::anonymous(None),
        Some(Operator { access: Access::Principal(_, caller), .. }) => caller.actor(),
        Some(operator) => Actor { caller: "password".into(), operator: Some(operator.name.clone()), ..Actor::default() },
    };

    let mut record = Record::new(Actor { address: Some(peer), ..actor }, method, resource);
    record.action = Some(action);
    record
}

/// Records an outcome. A failure's text is omitted, because it can quote a secret.
pub(super) fn finish<T>(
    pending: Pending,
    result: Result<T, impl Into<Failure>>,
    describe: impl FnOnce(&T) -> String,
) -> Result<T, Failure> {
    let result: Result<T, Failure> = result.map_err(Into::into);
    match &result {
        Ok(done) => pending.finish(Code::Ok, &describe(done)),
        Err(failure) => pending.finish(failure.code(), ""),
    }
    result
}

impl Failure {
    /// The status for an audit record.
    pub(super) fn code(&self) -> Code {
        match self.status {
            StatusCode::BAD_REQUEST => Code::InvalidArgument,
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::CONFLICT => Code::AlreadyExists,
            StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            _ => Code::Internal,
        }
    }
}

impl Admin {
    /// Available before the broker is.
    pub(super) fn audit_log(&self) -> AuditLog {
        self.authenticator().map(|authenticator| authenticator.audit_log.clone()).unwrap_or_default()
    }

    pub(super) fn record_sign_in(&self, operator: Option<&Operator>, peer: IpAddr) {
        let record = record(operator, peer, (method::SIGN_IN, "sign in"), "");
        self.audit_log().record(&record.with_outcome(Code::Ok, "signed in to the console"));
    }

    pub(super) fn record_failed_sign_in(&self, peer: IpAddr) {
        let record = record(None, peer, (method::SIGN_IN, "sign in"), "");
        self.audit_log().deny(&record.with_outcome(Code::Unauthenticated, "console sign-in failed"));
    }
}
