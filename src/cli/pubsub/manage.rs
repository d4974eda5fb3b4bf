//! The verbs that create, read, change and delete resources.

use clap::{Arg, value_parser};
use http::Method;
use serde_json::{Value, json};

use super::{
    Collection, PubsubError, Verb, fields, flags,
    session::{Session, option, resource, selection_options, switch},
};
use crate::{
    cli::{display::Format, terminal},
    model::labels::PAUSED_LABEL,
    tools::resource_file::is_hold,
};

pub(super) const SNAPSHOTS_TABLE: &str =
    "table(projectId:label=PROJECT,snapshotId:label=SNAPSHOT,topicId:label=TOPIC,expireTime)";

pub(super) const CREATE: Verb = Verb {
    name: "create",
    about: "Create resources",
    arguments: |collection| [vec![resource(collection).num_args(1..)], fields::arguments(&flags::create(collection))].concat(),
    run: |session| {
        for_each(session, session.collection, "Created", |name| {
            let (body, _) = fields::collect(session, &flags::create(session.collection), name)?;
            session.call(&Method::PUT, name, Some(&body))
        })
    },
};

pub(super) const LIST: Verb = Verb {
    name: "list",
    about: "List the resources of a project",
    arguments: |_| [list_options(), vec![uri()]].concat(),
    run: |session| list(session, &session.parent()?, session.collection),
};

pub(super) const DESCRIBE: Verb = Verb {
    name: "describe",
    about: "Show the settings of a resource",
    arguments: |collection| vec![resource(collection)],
    run: |session| session.print(session.call(&Method::GET, &session.name()?, None)?, &Format::YAML),
};

pub(super) const DELETE: Verb = Verb {
    name: "delete",
    about: "Delete resources",
    arguments: |collection| vec![resource(collection).num_args(1..)],
    run: |session| {
        if session.collection == Collection::Subscriptions {
            session.confirm_if_final(&session.names(session.collection)?, u64::MAX)?;
        }
        for_each(session, session.collection, "Deleted", |name| session.call(&Method::DELETE, name, None))
    },
};

pub(super) const UPDATE: Verb = Verb {
    name: "update",
    about: "Change the settings of a resource; turn a switch off with --no-SWITCH",
    arguments: |collection| {
        let labels = vec![
            fields::pairs("update-labels", "Add or change labels"),
            fields::list("remove-labels", "KEY,...", "Remove these labels"),
            switch("clear-labels", "Remove all labels except those in --update-labels; a pause stays"),
        ];
        [vec![resource(collection)], fields::arguments(&flags::update(collection)), labels].concat()
    },
    run: update,
};

pub(super) const LIST_SUBSCRIPTIONS: Verb = Verb {
    name: "list-subscriptions",
    about: "List the subscriptions of a topic",
    arguments: |collection| [vec![resource(collection), uri()], list_options()].concat(),
    run: |session| list(session, &session.name()?, Collection::Subscriptions),
};

pub(super) const DETACH: Verb = Verb {
    name: "detach-subscription",
    about: "Detach subscriptions from their topic, which drops their messages",
    arguments: |_| vec![resource(Collection::Subscriptions).num_args(1..)],
    run: |session| {
        session.confirm_if_final(&session.names(Collection::Subscriptions)?, u64::MAX)?;
        for_each(session, Collection::Subscriptions, "Detached", |name| session.post(name, "detach", &json!({})))
    },
};

pub(super) const MODIFY_PUSH_CONFIG: Verb = Verb {
    name: "modify-push-config",
    about: "Replace the push configuration",
    arguments: |collection| {
        let push = fields::arguments(flags::PUSH).into_iter().map(|argument| {
            let is_endpoint = argument.get_id() == "push-endpoint";
            argument.required(is_endpoint)
        });
        [resource(collection)].into_iter().chain(push).collect()
    },
    run: |session| {
        let name = session.name()?;
        let response = session.post(&name, "modifyPushConfig", &fields::collect(session, flags::PUSH, &name)?.0)?;
        session.status(&format!("Updated subscription [{name}]."));
        session.print(response, &Format::None)
    },
};

pub(super) const PAUSE: Verb = Verb {
    name: "pause",
    about: "Stop deliveries; messages are kept and streams stay open",
    arguments: |collection| vec![resource(collection).num_args(1..)],
    run: |session| {
        if session.target.is_google() {
            return Err(PubsubError::PauseOnGoogle);
        }
        for_each(session, session.collection, "Paused", |name| set_paused(session, name, true))
    },
};

pub(super) const RESUME: Verb = Verb {
    name: "resume",
    about: "Resume deliveries after a pause",
    arguments: |collection| vec![resource(collection).num_args(1..)],
    run: |session| for_each(session, session.collection, "Resumed", |name| set_paused(session, name, false)),
};

fn set_paused(session: &Session, name: &str, is_paused: bool) -> Result<Value, PubsubError> {
    let mut labels = session.call(&Method::GET, name, None)?["labels"].as_object().cloned().unwrap_or_default();
    if is_paused {
        labels.insert(PAUSED_LABEL.into(), "true".into());
    } else {
        labels.remove(PAUSED_LABEL);
    }
    session.call(&Method::PATCH, name, Some(&json!({"subscription": {"labels": labels}, "updateMask": "labels"})))
}

/// Calls `request` for every name, also after a failure.
fn for_each(
    session: &Session,
    collection: Collection,
    done: &str,
    request: impl Fn(&str) -> Result<Value, PubsubError>,
) -> Result<(), PubsubError> {
    let (mut results, mut errors) = (Vec::new(), Vec::new());
    for name in session.names(collection)? {
        match request(&name) {
            Ok(mut result) => {
                if collection == Collection::Snapshots && result.is_object() {
                    result["snapshotId"] = name.as_str().into();
                }
                session.status(&format!("{done} {} [{name}].", collection.noun()));
                results.push(result);
            }
            Err(error) => errors.push(error),
        }
    }
    session.print(results.into(), &Format::None)?;
    if errors.is_empty() { Ok(()) } else { Err(PubsubError::Several(errors)) }
}

pub(super) fn list_options() -> Vec<Arg> {
    let paging = vec![
        option("limit", "COUNT", "Maximum number of results")
            .value_parser(|text: &str| if text == "unlimited" { Ok(usize::MAX) } else { text.parse::<usize>() }),
        option("page-size", "COUNT", "Results per request").value_parser(value_parser!(u32).range(1..)),
    ];
    [selection_options(), paging].concat()
}

fn uri() -> Arg {
    switch("uri", "Print only the URL of each resource")
}

fn list(session: &Session, parent: &str, collection: Collection) -> Result<(), PubsubError> {
    let mut items = session.list(&format!("{parent}/{}", collection.plural()), collection.plural())?;
    if collection == Collection::Snapshots {
        items.iter_mut().for_each(add_snapshot_ids);
    }
    print_list(session, items, &Format::YAML)
}

/// Adds the fields that gcloud derives from a listed snapshot's names.
fn add_snapshot_ids(snapshot: &mut Value) {
    for (id, field, position) in [("projectId", "name", 1), ("snapshotId", "name", 3), ("topicId", "topic", 3)] {
        let name = snapshot[field].as_str().unwrap_or_default();
        snapshot[id] = name.split('/').nth(position).unwrap_or(name).into();
    }
}

pub(super) fn print_list(session: &Session, items: Vec<Value>, default: &Format) -> Result<(), PubsubError> {
    for key in session.display.absent_filter_keys(&items) {
        session.status(&format!("landline: warning: --filter: no result has the field {key}"));
    }
    let mut selected = session.display.select(items.into());
    if selected == json!([]) && session.format().is_none() {
        session.status("Listed 0 items.");
    }
    if !session.is_set("uri") {
        terminal::write(&session.render(&selected, default))?;
        return Ok(());
    }
    for item in selected.as_array_mut().into_iter().flatten() {
        *item = format!("{}/v1/{}", session.target.url(), item["name"].as_str().or(item.as_str()).unwrap_or_default()).into();
    }
    terminal::write(&session.render(&selected, &Format::base("value(.)")?))?;
    Ok(())
}

fn update(session: &Session) -> Result<(), PubsubError> {
    let (name, noun) = (session.name()?, session.collection.noun());
    let (mut body, mut mask) = fields::collect(session, &flags::update(session.collection), &name)?;
    if let Some(labels) = updated_labels(session, &name)? {
        body["labels"] = labels;
        mask.push("labels");
    }
    if mask.is_empty() {
        return Err(PubsubError::NothingToUpdate(name));
    }
    let updated = session.call(&Method::PATCH, &name, Some(&json!({noun: body, "updateMask": mask.join(",")})))?;
    session.status(&format!("Updated {noun} [{name}]."));
    session.print(updated, &Format::None)
}

/// `None` if no flag changes the labels.
fn updated_labels(session: &Session, name: &str) -> Result<Option<Value>, PubsubError> {
    let (added, removed) = (session.items::<(String, String)>("update-labels"), session.items::<String>("remove-labels"));
    let clears = session.is_set("clear-labels");
    if !clears && added.is_empty() && removed.is_empty() {
        return Ok(None);
    }

    let mut labels = session.call(&Method::GET, name, None)?["labels"].as_object().cloned().unwrap_or_default();
    labels.retain(|key, value| !clears || is_hold(key, value));
    labels.extend(added.into_iter().map(|(key, value)| (key, value.into())));
    labels.retain(|key, _| !removed.contains(key));
    Ok(Some(labels.into()))
}
