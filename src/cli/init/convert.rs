//! `landline init --convert`: changes a directory from release 0.8.0 so that a clone can apply it.
//!
//! The files may have been edited. Their text is changed in place to keep the comments, and each result is parsed and compared with
//! the intended one. Nothing is written before all edits have succeeded, and a run that was interrupted can be repeated.

use serde_json::Value;

use super::{
    InitError,
    arguments::{Cluster, Secret},
    connection,
    directory::Directory,
    gitignore, kubernetes,
    kubernetes::VALUES,
    kustomization::{self, Kustomization},
    setup::{Platform, Setup},
};
use crate::util::text_file::yaml::Node;

pub(super) const COMMAND: &str = "landline init kubernetes --convert";
pub(super) const ADVICE: &str = "Warning: here, `kubectl apply -k .` also needs and applies this copy of the secrets, even if they were \
    rotated elsewhere. To separate them, run `landline init kubernetes --convert`.";

const OLD_HEADING: &str = "# `kubectl apply -k .` creates or updates the objects that values.yaml names.";

/// Returns the lines to print.
pub(super) fn run(directory: &Directory, setup: &Setup) -> Result<Vec<String>, InitError> {
    let mut edits = Vec::new();
    let mut added = Vec::new();
    let mut effects = Vec::new();

    if directory.has(gitignore::NAME) {
        edits.push((gitignore::NAME, gitignore::completed(directory)?));
    } else {
        added.push(gitignore::file());
    }
    if directory.has(connection::NAME) {
        edits.push((connection::NAME, connection::completed(directory.read(connection::NAME)?, setup)));
    } else {
        added.push(connection::file(setup));
    }
    if let Platform::Kubernetes(cluster) = &setup.platform {
        edits.push((VALUES, values(directory, cluster, &mut effects)?));
        edits.push((kustomization::NAME, without_secrets(directory, cluster, &mut effects)?));
    }

    let mut staged = Vec::new();
    for (name, text) in edits {
        if text != directory.read(name)? {
            staged.push((name, directory.stage(name, &text)?));
        }
    }

    let changed: Vec<_> = staged.iter().map(|(name, _)| *name).chain(added.iter().map(|file| file.name.as_str())).collect();
    if changed.is_empty() {
        return Ok(vec!["This directory needs no conversion, so nothing was changed.".to_owned()]);
    }

    directory.write_new(&added)?;
    staged.into_iter().try_for_each(|(name, file)| directory.commit(name, file))?;

    let mut report = vec![
        "Converted the directory. No key, password or running Secret was changed.".to_owned(),
        format!("Commit {}, and have everyone pull them and use this release of landline.", changed.join(", ")),
    ];
    report.extend(effects);
    Ok(report)
}

fn values(directory: &Directory, cluster: &Cluster, effects: &mut Vec<String>) -> Result<String, InitError> {
    let path = directory.join(VALUES);
    let mut text = directory.read(VALUES)?;
    let values = Node::read(&text).map_err(|(place, why)| InitError::Invalid(path.clone(), format!("{place}: {why}")))?.value();
    let unknown_layout = |change: String| InitError::Layout { path: path.clone(), change };

    if values["tls"]["secretName"] == Secret::Tls.object(cluster) && values["tls"].get("issuedFor").is_none() {
        let name = kubernetes::service_name(cluster);
        text = with_value(&text, Some("tls"), "issuedFor", &name)
            .ok_or_else(|| unknown_layout(format!("set tls.issuedFor to {name}")))?;

        effects.push(String::new());
        effects.push(format!("{VALUES} now has tls.issuedFor, which needs a chart later than 0.8.0."));
    }

    if values.get("mode").is_none_or(|mode| mode == "embedded") && values.get("podManagementPolicy").is_none() {
        text = with_value(&text, None, "podManagementPolicy", "Parallel")
            .ok_or_else(|| unknown_layout("set podManagementPolicy to Parallel".to_owned()))?;

        effects.push(String::new());
        effects.push(format!("{VALUES} now has podManagementPolicy: Parallel, which `helm install` chose."));
        effects.push("If you installed with `helm template` or Argo CD, change it to OrderedReady.".to_owned());
    }
    Ok(text)
}

/// Adds a plain string to a map, which is a section or the root.
fn with_value(text: &str, section: Option<&str>, key: &str, value: &str) -> Option<String> {
    let root = Node::read(text).ok()?;
    let map = section.map_or(Some(&root), |name| root.get(name))?;
    let (_, first_key, _) = map.entries()?.first()?;
    let (before, after) = text.split_at_checked(first_key.offset_in(text))?;

    let mut intended = root.value();
    let target = match section {
        Some(name) => &mut intended[name],
        None => &mut intended,
    };
    target[key] = value.into();

    // The map is either in braces or indented.
    let separators = [", ".to_owned(), format!("\n{}", " ".repeat(first_key.column - 1))];
    let mut candidates = separators.into_iter().map(|separator| format!("{before}{key}: {value}{separator}{after}"));
    candidates.find(|candidate| means(candidate, &intended))
}

fn without_secrets(directory: &Directory, cluster: &Cluster, effects: &mut Vec<String>) -> Result<String, InitError> {
    let file = Kustomization::read(directory.path())?;
    file.check_namespace(cluster)?;

    let secrets = file.secrets(cluster);
    if secrets.is_empty() {
        return Ok(file.text);
    }

    let names: Vec<_> = secrets.iter().map(|secret| secret.object(cluster)).collect();
    let (removed, kept): (Vec<_>, Vec<_>) =
        file.generators(kustomization::SECRETS).iter().partition(|item| names.iter().any(|name| item.value()["name"] == *name));

    let mut intended = file.root.value();
    intended[kustomization::SECRETS] = kept.iter().map(|item| item.value()).collect();
    let text = without_items(&file.text, &removed).replace(OLD_HEADING, kustomization::HEADING);

    // `landline secrets` would drop whatever the user has added to one of these Secrets.
    let is_known = |name: &String| secrets.iter().flat_map(|secret| secret.data()).any(|(_, known)| name == known);
    let is_standard = |item: &&Node| {
        let mut fields = item.entries().unwrap_or_default().iter().map(|(field, ..)| field.as_str());
        fields.all(|field| ["name", "type", "files"].contains(&field)) && kustomization::files(item).iter().all(is_known)
    };
    if !means(&text, &intended) || !removed.iter().all(is_standard) {
        let change = format!("remove {} from its {}", names.join(", "), kustomization::SECRETS);
        return Err(InitError::Layout { path: file.path.clone(), change });
    }

    effects.push(String::new());
    effects.push(
        "`kubectl apply -k .` no longer applies these Secrets. After you change the files of one, run its command:".to_owned(),
    );
    effects.extend(secrets.iter().map(|secret| format!("  {:<18} {}", secret.object(cluster), secret.replace_command())));
    effects.push("If a tool applies this directory with pruning, exclude them first, or it deletes them.".to_owned());

    let others = kept.iter().flat_map(|item| kustomization::files(item)).filter(|name| name != super::accounts::KEYS);
    effects.extend(others.map(|name| format!("Warning: {} still needs {name}, which a clone may lack.", kustomization::NAME)));
    Ok(text)
}

/// Removes items of an indented list: the line on which each begins, and the following lines that are indented further.
fn without_items(text: &str, items: &[&Node]) -> String {
    let indentation = |line: &str| line.len() - line.trim_start_matches(' ').len();
    let mut kept = String::new();
    let mut removing = None;

    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        if items.iter().any(|item| item.place.line == number) {
            removing = Some(indentation(line));
        } else if removing.is_none_or(|dash| indentation(line) <= dash) {
            removing = None;
            kept += line;
        }
    }
    kept
}

fn means(text: &str, intended: &Value) -> bool {
    Node::read(text).is_ok_and(|root| root.value() == *intended)
}
