//! Pages that create, edit and delete resources. The connector validates the values, as it does for the Pub/Sub API.

mod export;
mod form;
mod merge;
mod schema;
mod subscription;
mod topic;
mod wording;

use std::sync::Arc;

use askama::Template;
use axum::{
    extract::Path,
    routing::{MethodRouter, get},
};
use http::{Method, StatusCode};

use self::form::{Field, Form, Role};
use super::{
    actions::{self, Target, identify},
    changes::{try_change, undoable_change},
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    names,
    problem::Problem,
    typed::ID_RULE,
};
use crate::{
    admin::{Admin, access::allows, audit::Action},
    audit::Record,
    auth::Requirements,
    broker::Kind,
    connector::{Connector, ConnectorError},
    model::{TopicName, names::is_project_id},
};

/// How often a form is merged again because its resource changed during the save.
const MAX_MERGES: usize = 16;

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
    fn creation(context: &Context, name: &str, _form: &Form) -> Record {
        context.record(Self::CREATE, name)
    }
    /// Adjusts the merged form of an existing resource.
    fn prepare(&self, _visit: &Context, _form: &mut Form) -> impl Future<Output = ()> + Send {
        async {}
    }
    fn read(connector: &Connector, name: &str) -> impl Future<Output = Result<Self, Failure>> + Send;
    /// Updates `current`, or creates the resource, if the caller meets the [`Requirements`] of that change. Fails as
    /// [contended](ConnectorError::Contended) if `current` is out of date.
    fn save(
        context: &Context,
        name: &str,
        form: &Form,
        current: Option<&Current<Self>>,
    ) -> impl Future<Output = Result<(), Problem>> + Send;
    fn delete(connector: &Connector, name: &str) -> impl Future<Output = Result<(), Failure>> + Send;
}

pub(super) fn create_route<R: Editable>() -> MethodRouter<Arc<Admin>> {
    get(create::<R>).post(create::<R>)
}

pub(super) fn edit_route<R: Editable>() -> MethodRouter<Arc<Admin>> {
    get(edit::<R>).post(edit::<R>)
}

/// A resource as it was read for its form.
pub(super) struct Current<R> {
    resource: R,
    version: u64,
    generation: String,
}

#[derive(Template)]
#[template(path = "editor.html")]
struct Page {
    frame: Frame,
    form: Form,
    is_new: bool,
    generation: String,
    back: String,
    problem: Option<Problem>,
}

impl Page {
    fn problem_at(&self, field: &Field) -> Option<&str> {
        self.problem.as_ref().filter(|problem| problem.field == field.name).map(|problem| problem.failure.text.as_str())
    }

    /// The attributes of a field's element.
    fn marks(&self, field: &Field) -> &'static str {
        if self.problem_at(field).is_some() || field.conflict.is_some() {
            r#" aria-invalid="true" autofocus"#
        } else if self.problem.is_none() && field.is_required && field.control == "text" && field.value.is_empty() {
            " autofocus"
        } else {
            ""
        }
    }
}

async fn create<R: Editable>(context: Context) -> Result<Response, Failure> {
    context.require_operator()?;
    let is_posted = context.request.method == Method::POST;
    let project = if is_posted { None } else { first_project::<R>(&context).await? };
    let mut fields = vec![
        Field::text("project", "Project", project).required().section("Name"),
        Field::text("id", "ID", None).required().hint("3 to 255 characters, starting with a letter."),
    ];
    fields.extend(R::fields(None));
    let form = Form::new(fields, if is_posted { &context.request.form } else { &context.request.query });
    if !is_posted {
        return show::<R>(&context, form, None, None);
    }

    match save_new::<R>(&context, &form).await {
        Ok(answer) => Ok(answer),
        Err(problem) => show::<R>(&context, form, None, Some(problem)),
    }
}

/// The project to offer: one in which the user may create the resource, preferably with topics. The audit log's topic does not
/// count, and a grant on its project alone does not either.
async fn first_project<R: Editable>(context: &Context) -> Result<Option<String>, Failure> {
    let (projects, log) = (context.projects("").await?, context.admin.audit_log());
    let topics = context.topics();

    let in_use = topics.iter().filter(|topic| Some(&topic.name) != log.topic()).map(|topic| topic.name.project());
    let others =
        projects.iter().map(String::as_str).filter(|project| log.topic().is_none_or(|audit| audit.project() != *project));
    let first = in_use.chain(others).find(|project| allows(context.access.held_under(project, None), R::COLLECTION, "create"));
    Ok(first.map(str::to_owned))
}

async fn save_new<R: Editable>(context: &Context, form: &Form) -> Result<Response, Problem> {
    let (project, id) = (form.text("project"), form.text("id"));
    if !is_project_id(project) {
        return Err(form.invalid("project", "must have 1 to 255 letters, digits or -_.:~+%"));
    }
    // All kinds of resources have the same IDs.
    TopicName::new(project, id).map_err(|_| form.invalid("id", ID_RULE))?;

    // An outsider must not add the record of a failed change to the project's activity.
    let name = full_name::<R>(project, id);
    let permitted = context.requester()?.check(&Requirements::create(R::KIND, &name)).await;
    permitted.map_err(|error| Problem::from(error).marking("project", "Project"))?;

    try_change(context, R::creation(context, &name, form), names::path_of(R::COLLECTION, &name), async {
        R::save(context, &name, form, None).await?;
        context.connector.monitor.inventory.invalidate(R::KIND, &name).await;
        Ok(format!("The {} {name} was created.", R::NOUN))
    })
    .await
}

/// A resource, and the request's form merged with it.
struct Editing<R> {
    current: Current<R>,
    form: Form,
}

impl<R: Editable> Editing<R> {
    async fn open(context: &Context, name: &str) -> Result<Self, Failure> {
        // The version is read first, so it is never newer than the values.
        let (version, generation) = identify(context, name).await?;
        let resource = R::read(&context.connector, name).await?;

        let mut form = Form::new(R::fields(Some(&resource)), &context.request.form);
        resource.prepare(context, &mut form).await;
        Ok(Self { current: Current { resource, version, generation }, form })
    }

    fn check_conflicts(&self, context: &Context) -> Result<(), Problem> {
        let shown = context.request.field("generation");
        let mut labels: Vec<_> =
            self.form.fields.iter().filter(|field| field.conflict.is_some()).map(|field| field.label).collect();
        labels.dedup();

        let change = if !shown.is_empty() && shown != self.current.generation {
            format!("deleted this {} and created it again", R::NOUN)
        } else if !labels.is_empty() {
            format!("changed {}", labels.join(", "))
        } else {
            return Ok(());
        };
        Err(Problem::conflict(format!(
            "Nothing was saved, because of a conflict: someone else {change} after you opened the form. It now shows your changes \
             on top of theirs. Review it, and save again."
        )))
    }

    async fn submit(&mut self, context: &Context, name: &str) -> Result<Response, Problem> {
        self.check_conflicts(context)?;
        let record = context.record(R::UPDATE, name).with_fields(&self.form.update_mask());
        try_change(context, record, names::path_of(R::COLLECTION, name), self.save(context, name)).await
    }

    async fn save(&mut self, context: &Context, name: &str) -> Result<String, Problem> {
        for _ in 0..MAX_MERGES {
            if self.form.update_mask().is_empty() {
                return Ok("Nothing was changed.".to_owned());
            }

            let saved = R::save(context, name, &self.form, Some(&self.current)).await;
            match saved {
                Ok(()) => {
                    context.connector.monitor.inventory.invalidate(R::KIND, name).await;
                    return Ok(format!("The {} {name} was updated.", R::NOUN));
                }
                Err(problem) if problem.cause.as_deref() == Some(&ConnectorError::Contended) => {
                    *self = Self::open(context, name).await?;
                    self.check_conflicts(context)?;
                }
                Err(problem) => return Err(problem),
            }
        }
        Err(ConnectorError::Contended.into())
    }
}

async fn edit<R: Editable>(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    context.require_operator()?;
    let (name, is_posted) = (full_name::<R>(&project, &id), context.request.method == Method::POST);
    let mut editing = match Editing::<R>::open(&context, &name).await {
        Ok(editing) => editing,
        Err(failure) if is_posted => {
            let form = Form::unmerged(R::fields(None), &context.request.form);
            return show::<R>(&context, form, Some((&name, context.request.field("generation"))), Some(failure.into()));
        }
        Err(failure) => return Err(failure),
    };

    let mut problem = None;
    if is_posted {
        match editing.submit(&context, &name).await {
            Ok(answer) => return Ok(answer),
            Err(rejected) => problem = Some(rejected),
        }
    }
    show::<R>(&context, editing.form, Some((&name, &editing.current.generation)), problem)
}

/// Shows a form. `existing` has the name and the generation of the resource that it edits. A script gets only the problem.
fn show<R: Editable>(
    context: &Context,
    form: Form,
    existing: Option<(&str, &str)>,
    problem: Option<Problem>,
) -> Result<Response, Failure> {
    let problem = match problem.map(|problem| form.explain(problem)) {
        Some(problem) if !context.is_browser() => return Err(problem.failure),
        problem => problem,
    };

    let (title, back) = match existing {
        Some((name, _)) => (format!("Edit {}", name.rsplit('/').next().unwrap_or(name)), names::path_of(R::COLLECTION, name)),
        None => (format!("Create {}", R::NOUN), format!("/{}", R::COLLECTION)),
    };
    let generation = existing.map_or("", |(_, generation)| generation).to_owned();
    let page = Page { frame: context.frame(R::COLLECTION, title), form, is_new: existing.is_none(), generation, back, problem };

    let answer = render(StatusCode::OK, &page);
    Ok(match &page.problem {
        Some(problem) => problem.on_page(answer),
        None => answer,
    })
}

pub(super) async fn delete<R: Editable>(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let target = Target { collection: R::COLLECTION, project: &project, id: &id, form: "delete" };
    let name = target.name();

    let delete = async {
        if context.request.field("confirm").trim() != id {
            let failure = Failure::bad(format!("Nothing was deleted. Enter {id} to confirm."));
            return Err(Problem { field: "confirm".into(), ..failure.into() });
        }
        R::delete(&context.connector, &name).await?;
        context.connector.monitor.inventory.invalidate(R::KIND, &name).await;
        Ok(format!("The {} {name} was deleted.", R::NOUN))
    };
    let change = undoable_change(&context, context.record(R::DELETE, &name), &name, format!("/{}", R::COLLECTION), delete);
    actions::submit(&context, &target, change).await
}

fn full_name<R: Editable>(project: &str, id: &str) -> String {
    format!("projects/{project}/{}/{id}", R::COLLECTION)
}
