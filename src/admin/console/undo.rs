//! The Undo page: recent purges, detaches and deletions, and the plan for undoing one of them.

use askama::Template;
use http::StatusCode;

use super::{
    changes::{check_sure, respond},
    context::Context,
    exchange::{Failure, Frame, Response, render},
    format,
    names::{Search, segment},
    table::{Column, Key, Table},
};
use crate::{
    admin::{
        audit::Action,
        undo::{self, Undoer},
    },
    recovery::undo::{
        FrontEnd,
        protocol::{Listed, Options, Outcome, State},
    },
};

const COLUMNS: &[Column<Row>] = &[
    Column { id: "name", label: "Change", is_numeric: false, key: |row| Key::Text(&row.change.name) },
    Column { id: "actor", label: "By", is_numeric: false, key: |row| Key::Text(&row.change.actor) },
    Column { id: "time", label: "When", is_numeric: true, key: |row| Key::Number(row.change.at_ms as f64) },
    Column { id: "backlog", label: "Backlog", is_numeric: true, key: |row| Key::Number(row.change.messages.unwrap_or(0) as f64) },
    Column { id: "deadline", label: "Kept for", is_numeric: true, key: |row| Key::Number(row.change.deadline_ms as f64) },
];

struct Row {
    change: Listed,
    title: String,
    link: String,
    age: String,
    backlog: String,
    time_left: String,
}

impl Row {
    fn new(change: Listed, now_ms: u64) -> Self {
        let action = match change.action.as_str() {
            "purge" => "Purged",
            "detach" => "Detached",
            _ => "Deleted",
        };
        let backlog = |(messages, bytes)| format!("{}, {}", format::count(messages, "message"), format::size(bytes));

        Self {
            title: format!("{action} {}", short_name(&change.name)),
            link: link_to(&change),
            age: format::age(Some(change.at_ms), now_ms),
            backlog: change.messages.zip(change.bytes).map_or_else(|| "–".into(), backlog),
            time_left: format::age(Some(now_ms), change.deadline_ms),
            change,
        }
    }
}

#[derive(Template)]
#[template(path = "undo.html")]
struct ListPage {
    frame: Frame,
    search: Search,
    table: Table<Row>,
}

#[derive(Template)]
#[template(path = "undo_plan.html")]
struct PlanPage {
    frame: Frame,
    row: Row,
    options: Options,
    /// Empty if the undo cannot go ahead.
    steps: Vec<String>,
    remarks: Vec<String>,
    problem: Option<String>,
}

/// As in `subscription shop/billing`.
fn short_name(name: &str) -> String {
    let parts: Vec<_> = name.split('/').collect();
    let ["projects", project, collection, id] = parts[..] else { return name.to_owned() };
    format!("{} {project}/{id}", collection.trim_end_matches('s'))
}

fn link_to(change: &Listed) -> String {
    format!("/undo?name={}&id={}", segment(&change.name), change.id)
}

fn summarize(outcome: &Outcome) -> String {
    outcome.summary(&format!("the {} of {}", outcome.change.action, short_name(&outcome.change.name)))
}

/// The address of the plan for a change of a resource that was made at `since_ms` or later, if the user can undo one.
pub async fn find_link(context: &Context, name: &str, since_ms: u64) -> Option<String> {
    if context.connector.resources.undo.window_ms() == 0 {
        return None;
    }

    let list = undo::list(&context.connector, &context.access).await.ok()?;
    let change = list.changes.iter().find(|change| change.name == name && change.at_ms >= since_ms)?;

    let is_evicted = context.connector.observer.storage.figures().evicts(name.split('/').nth(1)?, change.bytes.unwrap_or(0));
    (!is_evicted).then(|| link_to(change))
}

fn read_options(field: impl Fn(&str) -> String) -> Options {
    let text = |name: &str| Some(field(name).trim().to_owned()).filter(|text| !text.is_empty());
    Options {
        name: text("name").unwrap_or_default(),
        id: text("id"),
        rename: text("as"),
        append: text("append").is_some(),
        paused: text("paused").is_some(),
        dry_run: false,
        discard: text("discard").is_some(),
        front_end: FrontEnd::Console,
    }
}

async fn run(context: &Context, options: &Options) -> Result<Outcome, Failure> {
    let record = |action: Action, resource: &str| context.record(action, resource);
    Undoer { admin: &context.admin, connector: &context.connector, access: &context.access, record: &record }.run(options).await
}

pub async fn page(context: Context) -> Result<Response, Failure> {
    context.require_operator()?;

    let options = read_options(|name| context.request.query.get(name).cloned().unwrap_or_default());
    if options.id.is_none() {
        return show_list(&context).await;
    }

    let options = Options { dry_run: true, discard: false, ..options };
    let planned = run(&context, &options).await;
    show_plan(&context, options, planned).await
}

async fn show_list(context: &Context) -> Result<Response, Failure> {
    let changes = undo::list(&context.connector, &context.access).await?.changes;
    let mut search = context.search().await?;
    search.projects.extend(changes.iter().filter_map(|change| change.name.split('/').nth(1)).map(str::to_owned));

    let now_ms = context.connector.engine().now_ms();
    let mut rows: Vec<_> = changes.into_iter().map(|change| Row::new(change, now_ms)).collect();
    rows.retain(|row| search.matches(&row.change.name, &format!("{} {}", row.title, row.change.actor).to_lowercase()));

    let table = Table::new("/undo", &context.request.query, COLUMNS, rows);
    Ok(render(StatusCode::OK, &ListPage { frame: context.frame("undo", "Undo"), search, table }))
}

/// Shows a plan, or why there is none, with the options that can resolve that.
async fn show_plan(context: &Context, options: Options, planned: Result<Outcome, Failure>) -> Result<Response, Failure> {
    let change = match &planned {
        Ok(outcome) if outcome.state == State::Planned || outcome.rejected > 0 => Some(outcome.change.clone()),
        Ok(_) => None,
        Err(_) => {
            let changes = undo::list(&context.connector, &context.access).await?.changes;
            changes.into_iter().find(|change| Some(&change.id) == options.id.as_ref())
        }
    };
    let Some(change) = change else { return Err(Failure::new(StatusCode::CONFLICT, summarize(&planned?))) };

    let row = Row::new(change, context.connector.engine().now_ms());
    let mut page =
        PlanPage { frame: context.frame("undo", "Undo"), row, options, steps: Vec::new(), remarks: Vec::new(), problem: None };
    let status = planned.as_ref().map_or_else(|failure| failure.status, |_| StatusCode::OK);
    match planned {
        Ok(outcome) => {
            page.remarks.extend((outcome.state != State::Planned).then(|| summarize(&outcome)));
            page.remarks.extend(outcome.remarks(FrontEnd::Console));
            page.steps = outcome.plan;
        }
        Err(failure) => page.problem = Some(failure.text),
    }
    Ok(render(status, &page))
}

pub async fn submit(context: Context) -> Result<Response, Failure> {
    let options = read_options(|name| context.request.field(name).to_owned());
    if options.discard {
        check_sure(&context)?;
    }

    match run(&context, &options).await {
        outcome if !context.is_browser() => Ok(respond(&context, outcome?.describe(), "/undo")),
        Ok(outcome) => {
            let text = [vec![summarize(&outcome)], outcome.remarks(FrontEnd::Console)].concat().join(" ");
            Ok(respond(&context, text, "/undo"))
        }
        failed => show_plan(&context, options, failed).await,
    }
}
