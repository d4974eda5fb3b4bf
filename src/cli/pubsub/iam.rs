//! The verbs for the IAM policy of a topic or subscription.

use std::path::Path;

use clap::Arg;
use http::Method;
use serde_json::{Value, json};

use super::{
    Collection, PubsubError, Verb, manage,
    session::{Session, option, resource},
};
use crate::{
    cli::display::Format,
    tools::resource_file::{Kind, Resource},
};

pub(super) const VERBS: [Verb; 4] = [
    Verb {
        name: "get-iam-policy",
        about: "Show the IAM policy",
        arguments: |collection| [vec![resource(collection)], manage::list_options()].concat(),
        run: |session| session.print(get(session)?, &Format::YAML),
    },
    Verb {
        name: "set-iam-policy",
        about: "Replace the IAM policy",
        arguments: |collection| {
            vec![resource(collection), Arg::new("file").value_name("FILE").required(true).help("The policy, in YAML or JSON")]
        },
        run: |session| {
            let file = session.get::<String>("file").map_or("", String::as_str);
            let policy = Resource::read_part(Path::new(file), Kind::Policy, &session.name()?, None);
            set(session, &policy.map_err(PubsubError::ResourceFile)?)
        },
    },
    Verb {
        name: "add-iam-policy-binding",
        about: "Grant a role to a principal",
        arguments: binding,
        run: |session| change(session, true),
    },
    Verb {
        name: "remove-iam-policy-binding",
        about: "Revoke a role from a principal",
        arguments: binding,
        run: |session| change(session, false),
    },
];

fn binding(collection: Collection) -> Vec<Arg> {
    vec![
        resource(collection),
        option("member", "PRINCIPAL", "The principal, such as serviceAccount:EMAIL").required(true),
        option("role", "ROLE", "The role, such as roles/pubsub.publisher").required(true),
    ]
}

fn get(session: &Session) -> Result<Value, PubsubError> {
    session.call(&Method::GET, &format!("{}:getIamPolicy?options.requestedPolicyVersion=3", session.name()?), None)
}

fn set(session: &Session, policy: &Value) -> Result<(), PubsubError> {
    let name = session.name()?;
    let policy = session.post(&name, "setIamPolicy", &json!({ "policy": policy }))?;
    session.status(&format!("Updated IAM policy for {} [{name}].", session.collection.noun()));
    session.print(policy, &Format::YAML)
}

/// Adds the member to the role's unconditional binding, or removes it. The policy's etag detects a concurrent change.
fn change(session: &Session, grant: bool) -> Result<(), PubsubError> {
    let [member, role] = ["member", "role"].map(|id| json!(session.get::<String>(id)));
    let mut policy = get(session)?;
    let mut bindings = policy["bindings"].as_array().cloned().unwrap_or_default();
    let is_target = |binding: &Value| binding["role"] == role && binding["condition"].is_null();
    if grant && !bindings.iter().any(is_target) {
        bindings.push(json!({"role": role, "members": []}));
    }
    let mut was_member = false;
    for members in bindings.iter_mut().filter(|binding| is_target(binding)).filter_map(|b| b["members"].as_array_mut()) {
        was_member |= members.contains(&member);
        members.retain(|other| *other != member);
        members.extend(grant.then(|| member.clone()));
    }
    if !grant && !was_member {
        return Err(PubsubError::NoBinding { resource: session.name()?, member, role });
    }
    bindings.retain(|binding| binding["members"] != json!([]));
    policy["bindings"] = bindings.into();
    set(session, &policy)
}
