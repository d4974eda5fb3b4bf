//! Authentication of admin API requests.

use std::{net::IpAddr, ops::Deref, sync::Arc};

use axum::{
    Extension,
    extract::{FromRequestParts, Request, State},
    middleware::Next,
    response::Response,
};
use http::{StatusCode, request::Parts};

use crate::{
    admin::{
        Admin,
        access::Access,
        audit::{self, Action},
        auth::{self, operators::Operator},
        http::{peer::Peer, response::Failure as ApiError},
    },
    audit::Pending,
    connector::Connector,
};

const CSRF_HEADER: &str = "x-csrf-token";

fn no_password_configured() -> ApiError {
    let text = "This request requires the admin password, and this node has none. \
                Set CONNECTORS_GCP_ADMIN_PASSWORD_FILE on the node, or send a valid token if it has AUTH=enforce.";
    ApiError::new(StatusCode::FORBIDDEN, text)
}

/// Middleware that applies the console's rules: the host name, the credentials, and the CSRF check for changes.
pub(super) async fn authenticate(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let headers = request.headers();
    let operator = auth::admit(&admin, headers, &peer).await?;
    if !request.method().is_safe() {
        let token = headers.get(CSRF_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
        auth::check_csrf(&admin.console, headers, token, operator.as_ref().ok_or_else(no_password_configured)?)?;
    }
    if let Some(operator) = operator {
        request.extensions_mut().insert(operator);
    }
    Ok(next.run(request).await)
}

/// A caller who may see names, settings and counts. If the node has no password, that is everyone.
pub(crate) struct Viewer {
    pub connector: Arc<Connector>,
    pub operator: Option<Operator>,
    pub access: Access,
    pub peer: IpAddr,
}

impl FromRequestParts<Arc<Admin>> for Viewer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Arc<Admin>) -> Result<Self, ApiError> {
        let (Some(connector), Some(peer)) = (admin.connector(), parts.extensions.get::<Peer>()) else {
            return Err(ApiError::not_ready());
        };
        let operator = parts.extensions.get::<Operator>();
        Ok(Self {
            connector: connector.clone(),
            access: Operator::access_of(operator),
            operator: operator.cloned(),
            peer: peer.address,
        })
    }
}

impl Viewer {
    /// Starts an audit record.
    pub fn audit(&self, action: Action, resource: &str) -> Pending {
        self.connector.audit_log().begin(audit::record(self.operator.as_ref(), self.peer, action, resource))
    }
}

/// A caller who may also read messages: an operator, or a local user of a node without authentication.
pub(crate) struct Reader(pub Viewer);

impl FromRequestParts<Arc<Admin>> for Reader {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Arc<Admin>) -> Result<Self, ApiError> {
        let viewer = Viewer::from_request_parts(parts, admin).await?;
        let is_allowed = viewer.operator.is_some() || auth::may_read_messages(&admin.console, &parts.headers);
        if is_allowed { Ok(Self(viewer)) } else { Err(no_password_configured()) }
    }
}

/// A signed-in operator, who may also make changes and backups.
pub(crate) struct Authorized(Viewer);

impl Deref for Authorized {
    type Target = Viewer;

    fn deref(&self) -> &Viewer {
        &self.0
    }
}

impl FromRequestParts<Arc<Admin>> for Authorized {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, admin: &Arc<Admin>) -> Result<Self, ApiError> {
        let viewer = Viewer::from_request_parts(parts, admin).await?;
        if viewer.operator.is_some() { Ok(Self(viewer)) } else { Err(no_password_configured()) }
    }
}
