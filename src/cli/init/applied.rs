//! Checks that applying the kustomization gives the nodes the directory's keys and policy.
//!
//! It does not run or imitate kustomize. The types below have the fields that can neither rename, drop nor change an object's
//! data, and any other field is an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
};

use serde::Deserialize;

use super::{
    InitError,
    accounts::{KEYS, POLICY},
    arguments::Cluster,
    capacity, convert,
    kubernetes::{self, VALUES},
    kustomization::{self, Kustomization},
    manifests::Manifests,
};
use crate::{
    settings::Config,
    util::{
        stderr::note,
        text_file::{self, yaml::Node},
    },
};

const API_VERSION: &str = "kustomize.config.k8s.io/v1beta1";
/// kustomize fails if a directory has a second file that it recognizes.
const OTHER_NAMES: [&str; 2] = ["kustomization.yml", "Kustomization"];
/// The ends of the prefixes of the annotations that instruct kustomize, for example to drop an object.
const INSTRUCTIONS: [&str; 2] = ["config.kubernetes.io/", "config.k8s.io/"];

type Pairs = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Fields {
    api_version: Option<String>,
    kind: Option<String>,
    namespace: Option<String>,
    generator_options: Options,
    secret_generator: Vec<Generator>,
    config_map_generator: Vec<Generator>,
    resources: Vec<String>,
    common_annotations: Pairs,
    #[serde(rename = "commonLabels")]
    _common_labels: Pairs,
    #[serde(rename = "labels")]
    _labels: Vec<Labels>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Options {
    disable_name_suffix_hash: bool,
    annotations: Pairs,
    #[serde(rename = "labels")]
    _labels: Pairs,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Labels {
    #[serde(rename = "pairs")]
    _pairs: Pairs,
    #[serde(rename = "includeSelectors")]
    _include_selectors: bool,
    #[serde(rename = "includeTemplates")]
    _include_templates: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Generator {
    name: String,
    #[serde(default)]
    files: Vec<String>,
    #[serde(default)]
    literals: Vec<String>,
    #[serde(default)]
    options: Options,
    r#type: Option<String>,
}

impl Generator {
    /// Each key of the object that comes from a file, with that file.
    fn files(&self) -> impl Iterator<Item = (&str, PathBuf)> {
        self.files.iter().map(|entry| {
            let name = entry.rsplit('/').next().unwrap_or(entry);
            let (key, file) = entry.split_once('=').unwrap_or((name, entry));
            (key, without_dots(file))
        })
    }

    /// The size of the object's data. `paths` are its files, of which a clone can lack the secret ones.
    fn bytes(&self, paths: &[PathBuf]) -> usize {
        let files = paths.iter().filter_map(|path| fs::read(path).ok()).map(|content| content.len());
        let literals = self.literals.iter().filter_map(|literal| literal.split_once('=')).map(|(_, value)| value.len());
        files.chain(literals).sum()
    }

    fn repeated_key(&self) -> Option<&str> {
        let literals = self.literals.iter().map(|literal| literal.split('=').next().unwrap_or(literal));
        let mut seen = BTreeSet::new();
        self.files().map(|(key, _)| key).chain(literals).find(|key| !seen.insert(*key))
    }
}

fn without_dots(path: &str) -> PathBuf {
    Path::new(path).components().filter(|part| *part != Component::CurDir).collect()
}

pub(super) fn check(directory: &Path, cluster: &Cluster, manifests: &Manifests, config: &Config) -> Result<(), InitError> {
    let file = Kustomization::read(directory)?;
    file.check_namespace(cluster)?;

    let secrets: Vec<_> = file.secrets(cluster).iter().map(|secret| PathBuf::from(secret.file())).collect();
    if !secrets.is_empty() {
        note(&format!("landline: warning: a clone can't apply {}; run `{}`", kustomization::NAME, convert::COMMAND));
    }

    let checked = Fields::read(&file).and_then(|fields| {
        fields.check_names(directory, cluster)?;
        fields.check_objects(directory, &secrets)?;
        fields.check_mounted(KEYS, &config.auth.keys_file, manifests)?;
        fields.check_mounted(POLICY, &config.auth.policy_file, manifests)
    });
    checked.map_err(|why| InitError::Invalid(file.path, why))
}

impl Fields {
    fn read(file: &Kustomization) -> Result<Self, String> {
        if Node::documents(&file.text).is_ok_and(|documents| documents.len() > 1) {
            return Err("has several YAML documents; join them into one".to_owned());
        }

        // As for kustomize, a field without a value is an empty one.
        let mut root = file.root.value();
        root.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        serde_path_to_error::deserialize(root).map_err(|error| {
            format!(
                "{error}. With that, the check can't tell whether the nodes would get {KEYS} and {POLICY}; correct or remove it"
            )
        })
    }

    fn generators(&self) -> impl Iterator<Item = (&'static str, &Generator)> {
        let secrets = self.secret_generator.iter().map(|generator| ("Secret", generator));
        secrets.chain(self.config_map_generator.iter().map(|generator| ("ConfigMap", generator)))
    }

    /// The objects get their own names, in the release's namespace.
    fn check_names(&self, directory: &Path, cluster: &Cluster) -> Result<(), String> {
        if let Some(other) = OTHER_NAMES.iter().find(|name| directory.join(name).exists()) {
            return Err(format!("the directory also has {other}; remove one of them"));
        }
        if self.api_version.as_ref().is_some_and(|version| version != API_VERSION)
            || self.kind.as_ref().is_some_and(|kind| kind != "Kustomization")
        {
            return Err(format!("apiVersion must be {API_VERSION}, and kind must be Kustomization"));
        }
        if self.namespace.is_none() {
            return Err(format!(
                "without `namespace: {}`, kubectl would use its current namespace",
                kubernetes::namespace(cluster)
            ));
        }

        let annotations = self.generators().map(|(_, generator)| &generator.options.annotations);
        let mut keys = annotations.chain([&self.common_annotations, &self.generator_options.annotations]).flat_map(Pairs::keys);
        match keys.find(|key| INSTRUCTIONS.iter().any(|prefix| key.contains(prefix))) {
            Some(key) => Err(format!("the annotation {key} changes what kustomize applies; remove it")),
            None => Ok(()),
        }
    }

    /// A clone can build every object, and none is defined twice. It lacks the files in `secrets`.
    fn check_objects(&self, directory: &Path, secrets: &[PathBuf]) -> Result<(), String> {
        let find = |name: &Path| {
            let (path, shown) = (directory.join(name), name.display());
            let is_inside = name.components().all(|part| matches!(part, Component::Normal(_)));
            if !is_inside || path.is_dir() || name.to_string_lossy().contains(':') {
                Err(format!("{shown} is not a file of this directory, so it can't be checked; apply it separately"))
            } else if path.exists() || secrets.iter().any(|secret| secret == name) {
                Ok(path)
            } else {
                Err(format!("the file {shown} is missing"))
            }
        };

        let mut objects = Vec::new();
        for (kind, generator) in self.generators() {
            let paths = generator.files().map(|(_, name)| find(&name)).collect::<Result<Vec<_>, _>>()?;
            capacity::check(kind, &generator.name, generator.bytes(&paths))
                .map_err(|why| format!("{why}; remove what is unused from {}", generator.files.join(", ")))?;
            if let Some(key) = generator.repeated_key() {
                return Err(format!("{} has the key {key} twice", generator.name));
            }
            objects.push(format!("{kind} {}", generator.name));
        }

        for name in &self.resources {
            let text = text_file::read(&find(&without_dots(name))?).map_err(|error| format!("{name}: {error}"))?;
            for document in Node::documents(&text).map_err(|(place, why)| format!("{name}:{place}: {why}"))? {
                let object = document.value();
                capacity::check_object(&object).map_err(|why| format!("{name}: {why}; make it smaller"))?;
                match (object["kind"].as_str(), object["metadata"]["name"].as_str()) {
                    (Some(kind), Some(name)) => objects.push(format!("{kind} {name}")),
                    _ => {
                        return Err(format!(
                            "{name}:{}: each document must be one object, with a kind and a name",
                            document.place
                        ));
                    }
                }
            }
        }

        let mut seen = BTreeSet::new();
        objects.iter().find(|object| !seen.insert(*object)).map_or(Ok(()), |object| Err(format!("the {object} is defined twice")))
    }

    /// The file that the nodes read at `path` is the directory's file `name`.
    fn check_mounted(&self, name: &str, path: &Path, manifests: &Manifests) -> Result<(), String> {
        let source = manifests.source(path).ok_or_else(|| {
            format!(
                "{name} is in no object that {VALUES} mounts: {} must be in a Secret or ConfigMap without subPath",
                path.display()
            )
        })?;

        let mut generators = self.generators().filter(|(kind, generator)| *kind == source.kind && generator.name == source.name);
        let generator = generators.find(|(_, item)| item.files().any(|(key, file)| key == source.key && file == Path::new(name)));
        let Some((_, generator)) = generator else {
            return Err(format!(
                "{name} is in no object that {VALUES} mounts: the nodes read the key {} of the {} {}",
                source.key, source.kind, source.name
            ));
        };

        if generator.r#type.as_ref().is_some_and(|kind| kind != "Opaque" || source.kind != "Secret") {
            return Err(format!("with a type for {}, the nodes would not get {name}", generator.name));
        }
        if !self.generator_options.disable_name_suffix_hash && !generator.options.disable_name_suffix_hash {
            return Err(format!("without disableNameSuffixHash, the nodes would not get {name}"));
        }
        Ok(())
    }
}
