//! The Sessions page: who is signed in through single sign-on.

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    changes::change,
    context::Context,
    exchange::{Failure, Frame, Response, render},
    format,
};
use crate::{
    admin::auth::{self, sessions::id_of},
    audit::method,
};

struct Row {
    id: String,
    is_own: bool,
    name: String,
    principals: Vec<String>,
    groups: Vec<String>,
    started: String,
    checked: String,
    failure: Option<String>,
}

#[derive(Template)]
#[template(path = "sessions.html")]
struct Page {
    frame: Frame,
    rows: Vec<Row>,
}

pub async fn list(context: Context) -> Result<Response, Failure> {
    let own = auth::session(&context.request.headers).map(id_of);
    let now_ms = context.connector.engine().now_ms();

    let mut rows = Vec::new();
    for (id, session) in context.admin.sessions()?.list().await? {
        let principals = session.members.iter().filter(|member| *member == session.subject() || member.starts_with("user:"));
        rows.push(Row {
            is_own: own.as_ref() == Some(&id),
            id,
            name: format::visible(session.profile.display_name.as_deref().unwrap_or("No display name")),
            principals: principals.cloned().collect(),
            groups: session.profile.groups.iter().map(|group| format::visible(group)).collect(),
            started: format::age(Some(session.started_ms()), now_ms),
            checked: format::age(Some(session.checked_ms()), now_ms),
            failure: session.check_failure().map(format::visible),
        });
    }
    Ok(render(StatusCode::OK, &Page { frame: context.frame("sessions", "Sessions"), rows }))
}

pub async fn end(Path(id): Path<String>, context: Context) -> Result<Response, Failure> {
    let record = context.record((method::END_SESSION, "end session"), "");
    change(&context, record, "/sessions".into(), context.admin.end_session(&id)).await
}
