//! `--add-admin`: gives another person a key of their own, so that the audit log names them.

use std::time::Duration;

use serde_json::Value;

use super::{
    InitError,
    accounts::{self, KEYS},
    directory::Directory,
    edit::Document,
    endpoint, gitignore, host,
    kubernetes::{self, VALUES},
    kustomization,
    setup::{Platform, Setup},
};
use crate::auth::Registry;

/// Returns the lines to print. Does only what an earlier run has not done.
pub(super) fn add(
    directory: &Directory,
    setup: &Setup,
    email: &str,
    lifetime: Option<Duration>,
) -> Result<Vec<String>, InitError> {
    let member = format!("serviceAccount:{email}");
    let name = format!("admin-{email}.json");
    let registry = accounts::public_keys(&directory.join(KEYS))?;
    let has_key = accounts::has_key(directory, &registry, &name, email)?;

    let settings = if matches!(setup.platform, Platform::Host) { host::SETTINGS } else { VALUES };
    let mut document = Document::read(directory, settings)?;
    let is_new = include(&mut document, &setup.platform, &member)?;
    if has_key && !is_new {
        return Ok(vec![format!("{member} is an administrator and {name} exists, so nothing was changed.")]);
    }

    let staged = is_new.then(|| directory.stage(settings, &document.text())).transpose()?;
    let mut report = Vec::new();
    if !has_key {
        let (file, mut key) = accounts::create_key(&name, email, "landline", &endpoint::admin_token_uri(directory, setup)?)?;
        key.expires = lifetime.map(|lifetime| key.created + lifetime.as_secs());

        // In this order, an interrupted run leaves no key that the nodes accept without its file.
        directory.write_new(&[file])?;
        Registry::change(&directory.join(KEYS), |registry| {
            registry.keys.insert(0, key);
            Ok(())
        })?;

        report.push(format!("Created the secret {name}. Its owner saves it as admin.json in their copy of this directory."));
        let earlier = registry.keys.iter().filter(|key| key.email == email && !key.has_expired());
        report.extend(earlier.map(|key| format!("The earlier key {} of {email} stays valid until you revoke it.", key.id)));
    }
    if let Some(staged) = staged {
        directory.commit(settings, staged)?;
        report.push(format!("Made {member} an administrator of every project, in {settings}."));
    }

    let files = if is_new { format!("{KEYS} {settings}") } else { KEYS.to_owned() };
    report.push(format!("Commit {} to version control.", files.replace(' ', " and ")));
    report.extend(gitignore::update(directory));

    let (apply, restart) = match &setup.platform {
        Platform::Host => (host::install(&files), "sudo systemctl restart landline".to_owned()),
        Platform::Kubernetes(cluster) => {
            let (release, namespace) = (kubernetes::release(cluster), kubernetes::namespace(cluster));
            (kustomization::APPLY.to_owned(), format!(r#"helm upgrade {release} "$CHART" --namespace {namespace} -f {VALUES}"#))
        }
    };
    let heading = if is_new {
        "Run `git pull` if the directory is shared, and apply the change. This restarts the nodes:"
    } else {
        super::APPLY_HEADING
    };
    report.extend([String::new(), heading.to_owned()]);
    report.extend(super::commands(directory.path(), std::iter::once(apply).chain(is_new.then_some(restart)).collect()));
    Ok(report)
}

/// Adds a member to `AUTH_ADMINS`. Returns false if it is there already.
fn include(document: &mut Document, platform: &Platform, member: &str) -> Result<bool, InitError> {
    let before = document.value();
    let (path, current) = match platform {
        Platform::Host => (&["auth_admins"][..], &before["auth_admins"]),
        Platform::Kubernetes(_) => (&["auth", "admins"][..], &before["auth"]["admins"]),
    };

    match current.as_str() {
        Some(members) if members.split(',').any(|known| known.trim() == member) => {}
        Some("") => document.set(path, &Value::from(member))?,
        Some(members) => document.set(path, &Value::from(format!("{members},{member}")))?,
        None => document.include(path, &super::yaml(member))?,
    }
    Ok(document.value() != before)
}
