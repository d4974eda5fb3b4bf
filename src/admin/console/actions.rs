//! What the forms on a resource's page share: their warnings, the check that the page is not out of date, and the page that shows
//! a rejected form again. That page can be shown while the broker is unreachable.

use std::collections::BTreeMap;

use askama::Template;
use http::StatusCode;
use serde::Deserialize;

use super::{
    context::{BROKER_TIMEOUT, Context},
    exchange::{Failure, Frame, Response, render},
    names::{self, Resource},
    once,
    problem::Problem,
};
use crate::{
    audit,
    broker::Kind,
    connector::{ConnectorError, record},
    model::{NameError, SubscriptionName, TopicName},
};

const COLLECTIONS: [(&str, Kind); 4] =
    [("topics", Kind::Topic), ("subscriptions", Kind::Subscription), ("snapshots", Kind::Snapshot), ("schemas", Kind::Schema)];

/// The field with the generation ID of the resource that the page showed.
const GENERATION: &str = "generation";

/// The last segment of each form's path, and its heading.
const FORMS: [(&str, &str); 5] =
    [("publish", "Publish a test message"), ("snapshot", "Snapshot"), ("seek", "Seek"), ("purge", "Purge"), ("delete", "Delete")];

/// A form, and the resource that it changes.
pub struct Target<'a> {
    pub collection: &'static str,
    pub project: &'a str,
    pub id: &'a str,
    pub form: &'static str,
}

impl<'a> Target<'a> {
    /// `None` unless the path is that of one of these forms.
    pub fn of_path(path: &str, project: &'a str, id: &'a str) -> Option<Self> {
        let (collection, _) = COLLECTIONS.into_iter().find(|(known, _)| path.split('/').nth(1) == Some(*known))?;
        let (form, _) = FORMS.into_iter().find(|(known, _)| path.split('/').nth(4) == Some(*known))?;
        Some(Self { collection, project, id, form })
    }

    pub fn name(&self) -> String {
        format!("projects/{}/{}/{}", self.project, self.collection, self.id)
    }

    pub fn path(&self) -> String {
        names::path(self.collection, self.project, self.id)
    }
}

/// The state of the forms of one resource.
#[derive(Default)]
pub struct Actions {
    /// Tells the resource from a later one with the same name.
    pub generation: String,
    /// Whether the resource is the subscription that holds the audit log.
    pub is_audit_log: bool,
    /// Whether a purge or a deletion can be undone.
    pub is_undoable: bool,
    /// Why it cannot, although the installation keeps changes for an undo.
    pub final_reason: Option<String>,
    /// The number of scheduled messages, where it is known.
    pub scheduled: u64,
    entered: BTreeMap<String, String>,
    marked_field: String,
}

impl Actions {
    /// Empty forms for the resource `name`.
    pub async fn of(context: &Context, name: &str, generation: String) -> Self {
        let collection = name.split('/').nth(2).unwrap_or_default();
        let is_kept = matches!(collection, "topics" | "subscriptions") && context.connector.resources.undo.window_ms() > 0;
        let final_reason = if is_kept && context.operator.is_some() { final_reason(context, name).await } else { None };

        Self {
            generation,
            is_audit_log: collection == "subscriptions" && audit::is_reserved(name),
            is_undoable: is_kept && final_reason.is_none(),
            final_reason,
            ..Self::default()
        }
    }

    /// What the user has entered in a field.
    pub fn value(&self, field: &str) -> &str {
        self.entered.get(field).map_or("", String::as_str)
    }

    /// The attributes of a field's element.
    pub fn marks(&self, field: &str) -> &'static str {
        if self.marked_field == field { r#" aria-invalid="true" aria-describedby="problem" autofocus"# } else { "" }
    }
}

/// Only a subscription's messages need space. A refresh leaves the forms as they are.
async fn final_reason(context: &Context, name: &str) -> Option<String> {
    let name = SubscriptionName::parse(name).ok().filter(|_| !context.request.headers.contains_key("hx-request"))?;
    match tokio::time::timeout(BROKER_TIMEOUT, context.connector.operations.finality(&name, u64::MAX)).await {
        Ok(Ok(finality)) => finality.map(|finality| finality.to_string()),
        _ => None,
    }
}

/// The version of a resource's record, and its generation ID.
pub async fn identify(context: &Context, name: &str) -> Result<(u64, String), Failure> {
    #[derive(Deserialize)]
    struct Identity {
        incarnation: u64,
    }

    let ["projects", project, collection, id] = name.split('/').collect::<Vec<_>>()[..] else { return Err(Failure::nothing()) };
    let (_, kind) = COLLECTIONS.into_iter().find(|(known, _)| *known == collection).ok_or_else(Failure::nothing)?;
    // All kinds of resources have the same IDs.
    TopicName::new(project, id).map_err(|_| NameError::new(name))?;

    let found = context.connector.engine().get(kind, name).await.map_err(ConnectorError::from)?.ok_or_else(|| {
        let text = format!("The {} {name} does not exist. Someone may have deleted it.", collection.trim_end_matches('s'));
        Failure::new(StatusCode::NOT_FOUND, text)
    })?;
    Ok((found.version, record::decode::<Identity>(&found)?.incarnation.to_string()))
}

/// Runs `change`, unless the page of its form is out of date. If the form is rejected, shows it again to a browser.
pub async fn submit(
    context: &Context,
    target: &Target<'_>,
    change: impl Future<Output = Result<Response, Problem>>,
) -> Result<Response, Failure> {
    let outcome = match check_current(context, target).await {
        Ok(()) => change.await,
        Err(problem) => Err(problem),
    };

    match outcome {
        Err(problem) if context.is_browser() => Ok(show_again(context, target, &problem).await),
        outcome => outcome.map_err(|problem| problem.failure),
    }
}

/// Rejects a form whose page showed an earlier resource with the same name, or an undo that is no longer possible.
pub async fn check_current(context: &Context, target: &Target<'_>) -> Result<(), Problem> {
    let (name, shown) = (target.name(), context.request.field(GENERATION));
    if !shown.is_empty() && identify(context, &name).await?.1 != shown {
        let id = target.id;
        let remedy =
            if target.form == "publish" { "To publish to the new topic, submit it again." } else { "Open the page again." };
        let text = format!("Nothing was changed, because {id} was deleted and created again after you opened its page. {remedy}");
        return Err(Problem { field: GENERATION.into(), ..Problem::conflict(text) });
    }

    if !context.request.field("undoable").is_empty() && !Actions::of(context, &name, shown.to_owned()).await.is_undoable {
        return Err(Problem::conflict(
            "Nothing was changed, because this can no longer be undone. To go ahead, submit it again.",
        ));
    }
    Ok(())
}

#[derive(Template)]
#[template(path = "action.html")]
struct Page<'a> {
    frame: Frame,
    resource: Resource,
    actions: Actions,
    form: &'a str,
    heading: &'a str,
    problem: &'a str,
}

pub async fn show_again(context: &Context, target: &Target<'_>, problem: &Problem) -> Response {
    // Opening the page again would discard the message.
    let is_retargeted = target.form == "publish" && problem.field == GENERATION;
    let current = if is_retargeted { identify(context, &target.name()).await.ok() } else { None };
    let generation = current.map_or_else(|| context.request.field(GENERATION).to_owned(), |(_, generation)| generation);

    let actions = Actions::of(context, &target.name(), generation).await;
    let page = Page {
        frame: context.frame(target.collection, target.id),
        resource: Resource::new(target.collection, target.project, target.id, "/action"),
        actions: Actions { entered: once::entered(&context.request), marked_field: problem.field.clone(), ..actions },
        form: target.form,
        heading: FORMS.into_iter().find(|(form, _)| *form == target.form).map_or("", |(_, heading)| heading),
        problem: &problem.failure.text,
    };
    problem.on_page(render(StatusCode::OK, &page))
}

/// A page that posts the current request's form again if the user agrees.
#[derive(Template)]
#[template(path = "question.html")]
pub struct Question {
    frame: Frame,
    paragraphs: Vec<String>,
    pub fields: BTreeMap<String, String>,
    button: &'static str,
    back: String,
}

impl Question {
    pub fn new(context: &Context, title: &str, paragraphs: Vec<String>, button: &'static str, back: String) -> Self {
        Self { frame: context.frame("", title), paragraphs, fields: once::entered(&context.request), button, back }
    }

    pub fn page(&self) -> Response {
        render(StatusCode::OK, self)
    }
}
