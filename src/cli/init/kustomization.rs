//! The objects that a clone applies: the public keys, the policy and the broker's CA certificates.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use serde_json::Value;

use super::{
    InitError,
    arguments::{Cluster, Secret},
    broker::Ca,
    directory::NewFile,
    kubernetes,
    setup::Setup,
    yaml,
};
use crate::util::text_file::{self, yaml::Node};

pub(super) const NAME: &str = "kustomization.yaml";
/// A client-side apply copies each object into an annotation, which holds only a quarter of what the object can. The conflicts are
/// with the `kubectl create` of the installation.
pub(super) const APPLY: &str = "kubectl apply -k . --server-side --force-conflicts";
pub(super) const SECRETS: &str = "secretGenerator";
pub(super) const CONFIG_MAPS: &str = "configMapGenerator";

pub(super) const HEADING: &str =
    "# kubectl or a controller applies these files, none of which is secret. For the secrets, see `landline secrets`.";

pub(super) fn file(setup: &Setup, cluster: &Cluster) -> NewFile {
    let name = kubernetes::full_name(cluster);
    let resources = if setup.issuer().is_some() { "resources: [certificate.yaml]\n" } else { "" };

    let mut text = format!(
        "{HEADING}
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: {namespace}
generatorOptions: {{disableNameSuffixHash: true}}
{resources}
{SECRETS}:
  - {{name: {name}-keys, files: [keys.json]}}

{CONFIG_MAPS}:
  - {{name: {name}-roles, files: [policy.yaml]}}
",
        namespace = yaml(kubernetes::namespace(cluster))
    );
    if let Some(ca) = Ca::of(setup) {
        text += &format!("  - {{name: {}, files: [{}]}}\n", ca.config_map(cluster), ca.file());
    }
    NewFile::public(NAME, "applies the public keys and the policy", text)
}

/// The file as the user may have edited it.
pub(super) struct Kustomization {
    pub path: PathBuf,
    pub text: String,
    pub root: Node,
}

impl Kustomization {
    pub fn read(directory: &Path) -> Result<Self, InitError> {
        let path = directory.join(NAME);
        let text = text_file::read(&path).map_err(InitError::file(&path))?;
        let root = Node::read(&text).map_err(|(place, why)| InitError::Invalid(path.clone(), format!("{place}: {why}")))?;
        Ok(Self { path, text, root })
    }

    /// Fails if the namespace was edited, because a printed Secret would then replace that of another installation.
    pub fn check_namespace(&self, cluster: &Cluster) -> Result<(), InitError> {
        let recorded = kubernetes::namespace(cluster);
        match self.root.value()["namespace"].as_str() {
            Some(edited) if edited != recorded => {
                Err(InitError::OtherNamespace { edited: edited.to_owned(), recorded: recorded.to_owned() })
            }
            _ => Ok(()),
        }
    }

    pub fn generators(&self, section: &str) -> &[Node] {
        self.root.get(section).and_then(Node::items).unwrap_or_default()
    }

    pub fn generator(&self, secret: Secret, cluster: &Cluster) -> Option<&Node> {
        self.generators(SECRETS).iter().find(|generator| generator.value()["name"] == secret.object(cluster))
    }

    /// The secrets that it applies, as that of release 0.8.0 does.
    pub fn secrets(&self, cluster: &Cluster) -> Vec<Secret> {
        Secret::value_variants().iter().copied().filter(|secret| self.generator(*secret, cluster).is_some()).collect()
    }
}

/// The files that a generator reads.
pub(super) fn files(generator: &Node) -> Vec<String> {
    let generator = generator.value();
    let entries = generator["files"].as_array().into_iter().flatten().filter_map(Value::as_str);
    entries.map(|entry| entry.split_once('=').map_or(entry, |(_key, file)| file).to_owned()).collect()
}
