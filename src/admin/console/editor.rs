//! Pages that create, edit and delete resources. The connector validates the values, as it does for the Pub/Sub API.

mod export;
mod form;
mod schema;
mod subscription;
mod topic;

use std::sync::Arc;

use askama::Template;
use axum::{
    extract::Path,
    routing::{MethodRouter, get},
};
use http::{Method, StatusCode};

use self::form::{Field, Form};
use super::{
    changes::{change, undoable_change},
    exchange::{Answer, Failure, Frame, render},
    names,
    visit::{ResourcePath, Visit},
};
use crate::{
    admin::{Admin, audit::Action},
    audit::Record,
    auth::Requirements,
    broker::Kind,
    connector::Connector,
};

/// A kind of resource that has a form. Names are full resource names.
pub(super) trait Editable: Sized + Send + Sync + 'static {
    const KIND: Kind;
    const NOUN: &'static str;
    const COLLECTION: &'static str;
    const CREATE: Action;
    const UPDATE: Action;
    const DELETE: Action;

    /// The fields with the values of `current`, or with the defaults for a new resource.
    fn fields(current: Option<&Self>) -> Vec<Field>;
    /// The audit record of a creation.
    fn creation(visit: &Visit, name: &str, _form: &Form) -> Record {
        visit.record(Self::CREATE, name)
    }
    fn read(connector: &Connector, name: &str) -> impl Future<Output = Result<Self, Failure>> + Send;
    /// Updates `current`, or creates the resource, if the caller meets the [`Requirements`] of that change.
    fn save(visit: &Visit, name: &str, form: &Form, current: Option<&Self>) -> impl Future<Output = Result<(), Failure>> + Send;
    fn delete(connector: &Connector, name: &str) -> impl Future<Output = Result<(), Failure>> + Send;
}

pub(super) fn create_route<R: Editable>() -> MethodRouter<Arc<Admin>> {
    get(create::<R>).post(create::<R>)
}

pub(super) fn edit_route<R: Editable>() -> MethodRouter<Arc<Admin>> {
    get(edit::<R>).post(edit::<R>)
}

#[derive(Template)]
#[template(path = "editor.html")]
struct Page {
    frame: Frame,
    form: Form,
    is_new: bool,
    back: String,
    problem: Option<String>,
}

async fn create<R: Editable>(visit: Visit) -> Result<Answer, Failure> {
    visit.require_operator()?;
    visit.inventory().await?;
    let first_project = visit.topics().first().map(|topic| topic.name.project().to_owned());
    let mut fields = vec![
        Field::text("project", "Project", first_project).required().section("Name"),
        Field::text("id", "ID", None).required().hint("3 to 255 characters, starting with a letter."),
    ];
    fields.extend(R::fields(None));
    let form = Form::new(fields, if visit.ask.method == Method::POST { &visit.ask.form } else { &visit.ask.query });
    let name = full_name::<R>(form.text("project"), form.text("id"));
    respond::<R>(&visit, &name, form, None).await
}

async fn edit<R: Editable>(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    visit.require_operator()?;
    let name = full_name::<R>(&project, &id);
    let current = R::read(&visit.connector, &name).await?;
    let form = Form::new(R::fields(Some(&current)), &visit.ask.form);
    respond(&visit, &name, form, Some(&current)).await
}

/// Saves a posted form. Otherwise, or if it is rejected, shows it with the values that were entered.
async fn respond<R: Editable>(visit: &Visit, name: &str, form: Form, current: Option<&R>) -> Result<Answer, Failure> {
    let (is_new, path) = (current.is_none(), names::path_of(R::COLLECTION, name));
    let (mut status, mut problem) = (StatusCode::OK, None);
    if visit.ask.method == Method::POST {
        let verb = if is_new { "create" } else { "update" };
        let save = async {
            if !is_new && form.update_mask().is_empty() {
                return Ok("Nothing was changed.".to_owned());
            }
            R::save(visit, name, &form, current).await?;
            visit.connector.monitor.inventory.invalidate(R::KIND, name).await;
            Ok(format!("The {} {name} was {verb}d.", R::NOUN))
        };

        let authorized = async {
            // An outsider must not add the record of a failed change to the project's activity.
            if is_new {
                visit.requester()?.check(&Requirements::create(R::KIND, name)).await?;
            }
            let record = if is_new {
                R::creation(visit, name, &form)
            } else {
                visit.record(R::UPDATE, name).with_fields(&form.update_mask())
            };
            change(visit, record, path.clone(), save).await
        };
        match authorized.await {
            Err(failure) if visit.is_browser() => (status, problem) = (failure.status, Some(failure.text)),
            outcome => return outcome,
        }
    }
    let (title, back) = match name.rsplit_once('/').filter(|_| !is_new) {
        Some((_, id)) => (format!("Edit {id}"), path),
        None => (format!("Create {}", R::NOUN), format!("/{}", R::COLLECTION)),
    };
    Ok(render(status, &Page { frame: visit.frame(R::COLLECTION, title), form, is_new, back, problem }))
}

pub(super) async fn delete<R: Editable>(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    let name = full_name::<R>(&project, &id);
    undoable_change(&visit, visit.record(R::DELETE, &name), &name, format!("/{}", R::COLLECTION), async {
        if visit.ask.field("confirm").trim() != id {
            return Err(Failure::bad(format!("Nothing was deleted. Enter {id} to confirm.")));
        }
        R::delete(&visit.connector, &name).await?;
        visit.connector.monitor.inventory.invalidate(R::KIND, &name).await;
        Ok(format!("The {} {name} was deleted.", R::NOUN))
    })
    .await
}

fn full_name<R: Editable>(project: &str, id: &str) -> String {
    format!("projects/{project}/{}/{id}", R::COLLECTION)
}
