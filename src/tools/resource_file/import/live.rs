//! Reads the resources of running projects.

use futures::{StreamExt, stream};
use serde_json::{Map, Value};

use super::{Lists, text};
use crate::tools::resource_file::{Failure, Remote, is_helper, plan::CONCURRENCY};

/// Returns the projects' resources, and a line for each thing that is left out.
pub async fn read(source: &Remote, projects: &[&str]) -> Result<(Lists, Vec<String>), String> {
    let (mut lists, mut left_out) = (Lists { is_complete: true, ..Lists::default() }, Vec::new());
    let mut names = Vec::new();
    for project in projects {
        let all = async |kind: &str| list(source, &format!("projects/{project}/{kind}"), kind).await;
        let (topics, subscriptions, schemas) = (all("topics").await?, all("subscriptions").await?, all("schemas").await?);
        if topics.is_empty() && subscriptions.is_empty() && schemas.is_empty() {
            return Err(format!("project {project:?} has no topics, subscriptions or schemas at the source"));
        }
        names.extend(topics.iter().chain(&subscriptions).chain(&schemas).map(|resource| name(resource).to_owned()));
        for schema in &schemas {
            let newest_first = list(source, &format!("{}:listRevisions?view=FULL", name(schema)), "schemas").await?;
            lists.schemas.extend(newest_first.into_iter().rev());
        }
        left_out.extend(all("snapshots").await?.iter().map(|snapshot| format!("{}: snapshots cannot be copied", name(snapshot))));
        lists.topics.extend(topics);
        lists.subscriptions.extend(subscriptions);
    }
    left_out.extend(other_subscribers(source, &lists.topics, projects).await?);
    let paths: Vec<_> = names.iter().map(|name| format!("{name}:getIamPolicy?options.requestedPolicyVersion=3")).collect();
    let policies: Vec<_> = stream::iter(&paths).map(|path| source.read(path)).buffered(CONCURRENCY).collect().await;
    for (name, policy) in names.into_iter().zip(policies) {
        match policy {
            Ok(Some(Value::Object(policy))) => lists.policies.push((name, policy)),
            Ok(_) => {}
            // Google's emulator has no IAM.
            Err(Failure { status, .. }) if status == "UNIMPLEMENTED" => {}
            Err(failure) if failure.status == "PERMISSION_DENIED" => {
                left_out.push(failure.about(&format!("the policy of {name}")))
            }
            Err(failure) => return Err(failure.about(&name)),
        }
    }
    left_out.push("roles granted on the project: the Pub/Sub API does not show them; put them in AUTH_POLICY_FILE".into());
    Ok((lists, left_out))
}

/// Returns a line for each subscription that another project has on one of the topics.
async fn other_subscribers(source: &Remote, topics: &[Map<String, Value>], projects: &[&str]) -> Result<Vec<String>, String> {
    let paths: Vec<_> = topics.iter().map(|topic| format!("{}/subscriptions", name(topic))).collect();
    let lists: Vec<_> = stream::iter(&paths).map(|path| source.list(path, "subscriptions")).buffered(CONCURRENCY).collect().await;
    let mut lines = Vec::new();
    for (topic, list) in topics.iter().map(name).zip(lists) {
        let list = list.map_err(|failure| failure.about(&format!("the subscriptions of {topic}")))?;
        for subscription in list.iter().filter_map(Value::as_str) {
            let project = subscription.split('/').nth(1).unwrap_or_default();
            if !projects.contains(&project) {
                lines.push(format!("{subscription}: it subscribes to {topic} from another project; add --project {project}"));
            }
        }
    }
    Ok(lines)
}

/// A resource's name, without a schema's revision.
fn name(resource: &Map<String, Value>) -> &str {
    text(resource, "name").split('@').next().unwrap_or_default()
}

async fn list(source: &Remote, path: &str, field: &str) -> Result<Vec<Map<String, Value>>, String> {
    let items = source.list(path, field).await.map_err(|failure| failure.about(path))?;
    Ok(items.iter().filter(|item| !is_helper(item)).filter_map(Value::as_object).cloned().collect())
}
