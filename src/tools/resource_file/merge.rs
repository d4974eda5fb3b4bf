//! Plans only what has changed in a file since it was last applied, so that other changes to the same resources survive.
//!
//! Each entry of the file has a list of versions. It has one if it is applied. A new version is added before any of it is carried
//! out, and the others are dropped afterwards, so an interrupted run can be followed by any file, including the earlier one.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use futures::{StreamExt, TryStreamExt, stream};
use http::{Request, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tonic::body::Body;
use tower::Service;

use super::{
    Action, Caller, Document, Failure, Kind, Plan, Resource, Step,
    compare::{NOT_COMPARED, WHOLE},
    plan::{self, CONCURRENCY},
};

/// Where a policy comes from that the file no longer has.
const REMOVED: &str = "removed from the file";

/// The versions of each entry that may be in effect, by the resource's name. Null stands for a file without the entry.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History {
    resources: BTreeMap<String, Vec<Value>>,
    policies: BTreeMap<String, Vec<Value>>,
}

impl History {
    /// The history of a file that is applied.
    pub fn of(document: &Document) -> Self {
        let mut history = Self::default();
        for resource in &document.resources {
            history.entries_mut(resource.kind).insert(resource.name.clone(), vec![version(resource)]);
        }
        history
    }

    fn entries(&self, kind: Kind) -> &BTreeMap<String, Vec<Value>> {
        if kind == Kind::Policy { &self.policies } else { &self.resources }
    }

    fn entries_mut(&mut self, kind: Kind) -> &mut BTreeMap<String, Vec<Value>> {
        if kind == Kind::Policy { &mut self.policies } else { &mut self.resources }
    }

    fn versions(&self, kind: Kind, name: &str) -> &[Value] {
        self.entries(kind).get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether an entry has a change that is not applied yet.
    pub fn is_changed(&self, kind: Kind, name: &str) -> bool {
        self.versions(kind, name).len() > 1
    }

    /// Adds the versions of a file that is about to be applied.
    pub fn add(&mut self, document: &Document) {
        let Self { resources, policies } = Self::of(document);
        for (entries, mut added) in [(&mut self.resources, resources), (&mut self.policies, policies)] {
            for name in added.keys() {
                entries.entry(name.clone()).or_insert_with(|| vec![Value::Null]);
            }

            for (name, versions) in entries {
                let version = added.get_mut(name).and_then(Vec::pop).unwrap_or_default();
                if !versions.contains(&version) {
                    versions.push(version);
                }
            }
        }
    }

    /// The resources that an earlier file had, and this one does not.
    pub fn removed_resources(&self, document: &Document) -> Vec<String> {
        let kept = Self::of(document).resources;
        self.resources.keys().filter(|name| !kept.contains_key(*name)).cloned().collect()
    }

    /// An empty policy for each one that an earlier file had, and this one does not.
    pub fn removed_policies(&self, document: &Document) -> Vec<Resource> {
        let kept = Self::of(document).policies;
        self.policies.keys().filter(|name| !kept.contains_key(*name)).map(empty_policy).collect()
    }

    /// The grants that an earlier file had, and this one does not: the resource's name, the role and the member.
    pub fn revoked(&self, document: &Document) -> BTreeSet<[String; 3]> {
        let kept = Self::of(document);
        let mut revoked = BTreeSet::new();
        for (name, versions) in self.policies.iter().filter(|(_, versions)| versions.len() > 1) {
            let kept = grants(kept.versions(Kind::Policy, name).first().unwrap_or(&Value::Null));
            for (_, grant) in versions.iter().flat_map(grants).filter(|(key, _)| !kept.contains_key(key)) {
                let [role, member] = [&grant["role"], &grant["members"][0]].map(|text| text.as_str().unwrap_or_default());
                revoked.insert([name.as_str(), role, member].map(str::to_owned));
            }
        }
        revoked
    }

    /// Marks the file as applied, except for these steps.
    pub fn settle(&mut self, document: &Document, unfinished: &[Step]) {
        let mut settled = Self::of(document);
        let (immutable, others): (Vec<_>, Vec<_>) =
            unfinished.iter().partition(|step| step.kind == Kind::Subscription && step.action == Action::Impossible);

        // Only these fields remain to be changed, which happens once the subscription is deleted.
        for step in immutable {
            for version in settled.resources.get_mut(&step.name).into_iter().flatten() {
                step.changes.iter().for_each(|change| version[&change.field] = change.old.clone());
            }
        }
        for step in others {
            settled.entries_mut(step.kind).insert(step.name.clone(), self.versions(step.kind, &step.name).to_vec());
        }
        *self = settled;
    }
}

/// What an entry asks for.
fn version(resource: &Resource) -> Value {
    if resource.kind == Kind::Schema {
        return json!(resource.revisions);
    }
    let named = resource.named.iter().filter(|field| !NOT_COMPARED.contains(&field.as_str()));
    named.map(|field| (field.clone(), resource.fields.get(field).cloned().unwrap_or_default())).collect()
}

impl Plan {
    /// Like [`Plan::make`], but changes only what differs between the versions of an entry. Whatever is missing is planned in
    /// full, as are the schemas and policies of the resources in `new`.
    pub(crate) async fn merge<S>(
        document: &Document,
        history: &History,
        new: &BTreeSet<String>,
        caller: &Caller<S>,
    ) -> Result<Self, (String, Failure)>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone,
    {
        let steps = stream::iter(&document.resources).map(|resource| async move {
            let failed = |failure| (format!("{}: {}", resource.place, resource.name), failure);
            let have = plan::read(resource, caller).await.map_err(failed)?;
            Ok(steps(resource, history.versions(resource.kind, &resource.name), have, new.contains(&resource.name)))
        });
        let steps: Vec<Vec<_>> = steps.buffered(CONCURRENCY).try_collect().await?;
        Ok(Self { steps: steps.into_iter().flatten().collect(), ..Self::default() })
    }
}

fn empty_policy(name: impl Into<String>) -> Resource {
    let (name, place) = (name.into(), REMOVED.to_owned());
    Resource { kind: Kind::Policy, name, place, fields: Map::new(), named: Vec::new(), revisions: Vec::new() }
}

fn steps(resource: &Resource, versions: &[Value], have: Option<Value>, is_new: bool) -> Vec<Step> {
    let Some(have) = have else { return Vec::from_iter(plan::compare(resource, None)) };

    let mut changed = resource.clone();
    match resource.kind {
        Kind::Schema if versions.len() > 1 || is_new => {}
        Kind::Schema => return Vec::new(),
        Kind::Policy if is_new && have["etag"] == plan::NO_POLICY => {}
        Kind::Policy => _ = changed.fields.insert("bindings".into(), bindings(versions, &version(resource), &have)),
        Kind::Topic | Kind::Subscription => {
            changed.fields = changed_fields(versions, &version(resource), &have);
            changed.named = changed.fields.keys().cloned().collect();
        }
    }

    match plan::compare(&changed, Some(have.clone())) {
        // An immutable field must not hold back the other changes.
        Some(mut step) if step.kind == Kind::Subscription && step.action == Action::Impossible => {
            step.changes.retain(|change| change.fixed);
            changed.named.retain(|field| step.changes.iter().all(|change| change.field != *field));
            plan::compare(&changed, Some(have)).into_iter().chain([step]).collect()
        }
        step => Vec::from_iter(step),
    }
}

/// The keys of `file` or of any version in which they disagree.
fn changed_keys<'a>(versions: &'a [Value], file: &'a Value) -> BTreeSet<&'a String> {
    let keys = versions.iter().chain([file]).filter_map(Value::as_object).flat_map(Map::keys);
    keys.filter(|key| versions.iter().any(|version| version.get(key) != file.get(key))).collect()
}

/// The fields that have changed, or only their changed parts. One that was removed is null, which asks for its default.
fn changed_fields(versions: &[Value], file: &Value, have: &Value) -> Map<String, Value> {
    let change = |field: &String| {
        let parts: Vec<_> = versions.iter().map(|version| version[field].clone()).collect();
        let (want, have) = (&file[field], &have[field]);
        let is_everywhere = || parts.iter().chain([want, have]).all(Value::is_object);

        match field.as_str() {
            "labels" => merged_map(&parts, want, have).into(),
            "ackDeadlineSeconds" if want.is_null() => json!(0),
            _ if !WHOLE.contains(&field.as_str()) && is_everywhere() => changed_fields(&parts, want, have).into(),
            _ => want.clone(),
        }
    };
    changed_keys(versions, file).into_iter().map(|field| (field.clone(), change(field))).collect()
}

/// The existing entries of a map, with the changes between the versions.
fn merged_map(versions: &[Value], file: &Value, have: &Value) -> Map<String, Value> {
    let mut merged = have.as_object().cloned().unwrap_or_default();
    for key in changed_keys(versions, file) {
        match file.get(key) {
            Some(value) => merged.insert(key.clone(), value.clone()),
            None => merged.remove(key),
        };
    }
    merged
}

/// A map with a binding for each member of each role.
fn grants(policy: &Value) -> Map<String, Value> {
    let mut grants = Map::new();
    for binding in policy["bindings"].as_array().into_iter().flatten() {
        let mut without_members = binding.clone();
        without_members["members"] = Value::Null;

        for member in binding["members"].as_array().into_iter().flatten() {
            let mut grant = without_members.clone();
            grant["members"] = json!([member]);
            grants.insert(format!("{} {} {member}", binding["role"], binding["condition"]), grant);
        }
    }
    grants
}

/// The existing grants, with the changes between the versions.
fn bindings(versions: &[Value], file: &Value, have: &Value) -> Value {
    let versions: Vec<_> = versions.iter().map(|version| grants(version).into()).collect();
    merged_map(&versions, &grants(file).into(), &grants(have).into()).into_values().collect()
}
