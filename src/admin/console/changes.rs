//! What forms change. Every change is a line of the log: who, what, and how it ended.

use axum::extract::Path;
use http::StatusCode;

use super::{
    actions::{self, Target},
    context::{Context, ResourcePath},
    exchange::{Failure, Response, TEXT, see_other},
    gate, names,
    once::Completed,
    problem::Problem,
    undo,
};
use crate::{
    admin::audit::finish,
    audit::{Pending, Record, acting, method},
    broker::Kind,
    model::SubscriptionName,
};

/// What a change did.
pub struct Done {
    pub text: String,
    /// Replaces a text that can quote messages in the log.
    logged: Option<String>,
    /// A resource that the change has created, if the request named another.
    created: Option<String>,
}

impl From<String> for Done {
    fn from(text: String) -> Self {
        Self { text, logged: None, created: None }
    }
}

impl Done {
    pub fn with_log(text: String, logged: String) -> Self {
        Self { logged: Some(logged), ..Self::from(text) }
    }

    pub fn creating(self, name: &str) -> Self {
        Self { created: Some(name.to_owned()), ..self }
    }
}

/// Carries a change out, notes it, and shows the page it was made on.
pub async fn change<T: Into<Done>>(
    context: &Context,
    record: Record,
    back: String,
    work: impl Future<Output = Result<T, Failure>> + Send,
) -> Result<Response, Failure> {
    let pending = context.admin.audit_log().begin(context.connector.resources.auditor.with_backlog(record).await);
    let outcome = acting(&pending.record, work).await;
    let done = audited(pending, outcome.map(Into::into))?;
    Ok(respond(context, done.text, &back))
}

/// The same for a form that marks the field of a problem.
pub async fn try_change<T: Into<Done>>(
    context: &Context,
    record: Record,
    back: String,
    work: impl Future<Output = Result<T, Problem>> + Send,
) -> Result<Response, Problem> {
    let mut rejected = None;
    let outcome =
        change(context, record, back, async { work.await.map_err(|problem| rejected.insert(problem).failure.clone()) }).await;
    outcome.map_err(|failure| rejected.unwrap_or_else(|| failure.into()))
}

/// The same for a purge or a deletion of the resource `name`. The notice offers to undo it.
pub async fn undoable_change(
    context: &Context,
    record: Record,
    name: &str,
    back: String,
    work: impl Future<Output = Result<String, Problem>> + Send,
) -> Result<Response, Problem> {
    let started_ms = context.connector.engine().now_ms();
    let mut response = try_change(context, record, back, work).await?;

    if let Some(gate::Notice(text)) = response.extensions_mut().get_mut()
        && let Some(link) = undo::find_link(context, name, started_ms).await
    {
        *text = format!("{text}\n{link}");
    }
    Ok(response)
}

/// Writes an outcome to the audit log.
pub fn audited(mut pending: Pending, outcome: Result<Done, Failure>) -> Result<Done, Failure> {
    if let Ok(Done { created: Some(name), .. }) = &outcome {
        pending.record.set_resource(name);
    }

    finish(pending, outcome, |done| done.logged.as_ref().unwrap_or(&done.text).clone())
}

/// Returns `text` to a script, or shows it to a browser on the page `back`.
pub fn respond(context: &Context, text: String, back: &str) -> Response {
    let completed = Completed { text: text.clone(), page: back.to_owned() };
    let mut response = if context.is_browser() {
        let mut response = see_other(back);
        response.extensions_mut().insert(gate::Notice(text));
        response
    } else {
        super::exchange::respond(StatusCode::OK, TEXT, text + "\n")
    };

    response.extensions_mut().insert(completed);
    response
}

/// What can't be undone is asked for twice.
pub fn check_sure(context: &Context) -> Result<(), Failure> {
    if context.request.field("sure") == "yes" { Ok(()) } else { Err(Failure::bad("Select the checkbox to confirm.")) }
}

/// The same, and marks the checkbox.
pub fn confirmed(context: &Context) -> Result<(), Problem> {
    check_sure(context).map_err(|failure| Problem { field: "sure".into(), ..failure.into() })
}

/// A full name, or an id in the project.
pub fn full(text: &str, project: &str, collection: &str) -> String {
    if text.contains('/') { text.to_owned() } else { format!("projects/{project}/{collection}/{text}") }
}

pub async fn pause(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    set_paused(&context, &SubscriptionName::new(&project, &id)?, true).await
}

pub async fn resume(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    set_paused(&context, &SubscriptionName::new(&project, &id)?, false).await
}

async fn set_paused(context: &Context, name: &SubscriptionName, is_paused: bool) -> Result<Response, Failure> {
    let action = if is_paused { "pause" } else { "resume" };
    let target = Target { collection: "subscriptions", project: name.project(), id: name.id(), form: action };
    actions::check_current(context, &target).await.map_err(|problem| problem.failure)?;

    let record = context.record((method::UPDATE_SUBSCRIPTION, action), name.as_str()).with_fields(&["labels".into()]);
    change(context, record, names::path_of("subscriptions", name.as_str()), async {
        context.connector.resources.subscriptions.set_paused(name, is_paused).await?;
        context.connector.monitor.inventory.invalidate(Kind::Subscription, name.as_str()).await;
        Ok(format!("The subscription was {action}d."))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_one_of_the_project() {
        assert_eq!(full("orders", "p1", "topics"), "projects/p1/topics/orders");
        assert_eq!(full("projects/p2/topics/orders", "p1", "topics"), "projects/p2/topics/orders");
    }
}
