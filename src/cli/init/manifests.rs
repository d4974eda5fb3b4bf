//! What the chart makes of a directory's values.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use serde_json::Value;

use super::{InitError, arguments::Cluster, capacity, kubernetes, values};
use crate::{
    settings::keys::ENVIRONMENT_PREFIX,
    util::{stderr::note, text_file::yaml::Node},
};

/// Stand-ins for the URL in a Secret. Nothing connects to them.
const POSTGRES_URL: &str = "postgres://landline@localhost/landline";
const REDIS_URL: &str = "redis://localhost";

pub(super) struct Manifests(Vec<Value>);

/// The variables of a node.
pub(super) struct Environment {
    pub variables: Vec<(String, String)>,
    /// False if a Secret supplies a setting that can matter to the others.
    pub is_complete: bool,
}

/// A key of a Secret or a ConfigMap.
pub(super) struct Source<'a> {
    pub kind: &'static str,
    pub name: &'a str,
    pub key: String,
}

pub(super) fn helm_template(values: &Path, namespace: &str, release: &str, chart: &Path) -> Result<String, InitError> {
    let output = Command::new("helm")
        .args(["template", "--namespace", namespace, "--values"])
        .arg(values)
        .args(["--", release])
        .arg(chart)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| InitError::Program("helm", error))?;

    if !output.status.success() {
        return Err(InitError::Invalid(values.to_owned(), format!("helm: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Manifests {
    /// Runs `helm template`, which does not contact a cluster. Prints the chart's warnings.
    pub fn render(directory: &Path, cluster: &Cluster, chart: &str) -> Result<Self, InitError> {
        let path = directory.join(kubernetes::VALUES);
        let written = values::read(&path)?;
        let root = written.value();

        // A release can have got a certificate for another name since the first run.
        let issued_for = root["tls"]["issuedFor"].as_str().and_then(|name| name.split_once('.'));
        let release = issued_for.map_or(kubernetes::release(cluster), |(name, _)| name);

        let text = helm_template(&path, kubernetes::namespace(cluster), release, Path::new(chart))?;
        values::check_reading(&path, written)?;

        for warning in text.lines().filter_map(|line| line.strip_prefix("# WARNING: ")) {
            note(&format!("landline: warning: {warning}"));
        }

        let invalid = |why: String| InitError::Invalid(path.clone(), why);
        let documents = Node::documents(&text).map_err(|(_, why)| invalid(format!("helm's output: {why}")))?;
        let objects: Vec<_> = documents.iter().map(Node::value).collect();

        let advice = "make it smaller, for example by moving resources from preload to resources.yaml";
        objects.iter().try_for_each(capacity::check_object).map_err(|why| invalid(format!("{why}; {advice}")))?;
        Ok(Self(objects))
    }

    /// The content of a file in one of the chart's ConfigMaps.
    pub fn file(&self, name: &str) -> Option<&str> {
        self.of_kind("ConfigMap").find_map(|object| object["data"][name].as_str())
    }

    /// `None` if the chart has no nodes of Landline.
    pub fn environment(&self) -> Option<Environment> {
        let node = &self.pod()?["containers"][0];

        let source = &node["envFrom"][0]["configMapRef"]["name"];
        let settings = self.of_kind("ConfigMap").find(|object| object["metadata"]["name"] == *source)?["data"].as_object()?;
        let variables = settings.iter().filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect();
        let mut environment = Environment { variables, is_complete: true };

        for variable in node["env"].as_array()? {
            let Some(key) = variable["name"].as_str()?.strip_prefix(ENVIRONMENT_PREFIX) else { continue };
            let name = format!("{ENVIRONMENT_PREFIX}{key}");
            environment.variables.retain(|(earlier, _)| *earlier != name);

            let value = variable["value"].as_str().map(|value| value.replace("$(POSTGRES_URL)", POSTGRES_URL));
            match (key, value.filter(|value| !value.contains("$("))) {
                (_, Some(value)) => environment.variables.push((name, value)),
                ("BROKER_URL", None) => environment.variables.push((name, REDIS_URL.to_owned())),
                ("NODE_ID" | "OTLP_HEADERS", None) => {}
                (_, None) => environment.is_complete = false,
            }
        }
        Some(environment)
    }

    /// Where the nodes get the file at this path. `None` unless that is a Secret or a ConfigMap whose changes reach them.
    pub fn source(&self, path: &Path) -> Option<Source<'_>> {
        let pod = self.pod()?;
        let mounts = pod["containers"][0]["volumeMounts"].as_array()?.iter();
        let below = mounts.filter_map(|mount| Some((mount, path.strip_prefix(mount["mountPath"].as_str()?).ok()?.to_str()?)));
        let (mount, file) = below.min_by_key(|(_, file)| file.len())?;
        if ["subPath", "subPathExpr"].iter().any(|field| mount[field].as_str().is_some_and(|part| !part.is_empty())) {
            return None;
        }

        let volume = pod["volumes"].as_array()?.iter().find(|volume| volume["name"] == mount["name"])?;
        let (kind, object, name) = match volume.get("secret") {
            Some(secret) => ("Secret", secret, "secretName"),
            None => ("ConfigMap", volume.get("configMap")?, "name"),
        };
        let key = match object["items"].as_array() {
            Some(items) => items.iter().find(|item| item["path"] == file)?["key"].as_str()?,
            None => file,
        };
        Some(Source { kind, name: object[name].as_str()?, key: key.to_owned() })
    }

    fn pod(&self) -> Option<&Value> {
        let workloads = self.of_kind("Deployment").chain(self.of_kind("StatefulSet"));
        workloads.map(|object| &object["spec"]["template"]["spec"]).find(|pod| pod["containers"][0]["name"] == "landline")
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |object| object["kind"] == kind)
    }
}
