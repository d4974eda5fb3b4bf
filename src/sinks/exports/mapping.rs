//! `EXPORTS_FILE`: where each bucket and dataset is, and which projects may write to it.

mod bucket;
mod entry;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use self::entry::Entry;
use super::{
    files::{s3::Bucket, store::Store},
    rows::database::Database,
};
use crate::{
    broker::factory::declarations::{DATASET_KEY, Declarations, FORM},
    model::{
        export::{BigQuery, CloudStorage, Fault, FaultKind},
        projects::Projects,
    },
    util::text_file::{
        self,
        yaml::{Error, Node},
    },
};

pub(super) struct Mapping {
    buckets: BTreeMap<String, Mapped<Store>>,
    datasets: BTreeMap<String, Mapped<Database>>,
}

struct Mapped<T> {
    destination: Arc<T>,
    projects: Projects,
}

/// Where a bucket's files go, and who may write there.
pub(super) struct Place {
    bucket: String,
    /// Absolute for a directory.
    path: PathBuf,
    projects: Projects,
}

impl Mapping {
    /// Contacts no destination. Errors begin with the file and the line.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = text_file::read_data(path).map_err(|error| format!("{}: {error}", path.display()))?;
        Self::parse(&text).map_err(|(place, why)| format!("{}:{place}: {why}", path.display()))
    }

    fn parse(text: &str) -> Result<Self, Error> {
        let root = Node::read(text)?;
        let file = Entry::new(&root, &["buckets", "datasets"])?;
        // An empty, half-written file must not pause every export on reload.
        if file.get("buckets").or(file.get("datasets")).is_none() {
            return Err((root.place, "expected `buckets` or `datasets`; write `buckets: {}` for none".into()));
        }
        Ok(Self {
            buckets: section(file, "buckets", bucket::KEYS, bucket::open)?,
            datasets: section(file, "datasets", &["url", "projects", "schema", DATASET_KEY], dataset)?,
        })
    }

    /// Reads the files in the datasets' URLs. A node starts without them, and fails only the exports that need them.
    pub fn check_dataset_files(&self) -> Result<(), String> {
        self.datasets.iter().try_for_each(|(name, mapped)| {
            mapped.destination.check_files().map_err(|why| format!("datasets: {}: url: {why}", name.escape_debug()))
        })
    }

    pub fn places(&self) -> Vec<Place> {
        let place = |(bucket, mapped): (&String, &Mapped<Store>)| {
            let path = match &*mapped.destination {
                Store::Directory { root, .. } => root.clone(),
                Store::S3(bucket) => bucket.location.clone(),
            };
            Place { bucket: bucket.clone(), path, projects: mapped.projects.clone() }
        };
        self.buckets.iter().map(place).collect()
    }

    pub fn bucket(&self, config: &CloudStorage, project: &str) -> Result<Arc<Store>, Fault> {
        find(&self.buckets, "bucket", &config.bucket, project)
    }

    pub fn dataset(&self, config: &BigQuery, project: &str) -> Result<Arc<Database>, Fault> {
        find(&self.datasets, "dataset", &config.dataset_and_table().unwrap_or_default().0, project)
    }
}

/// Opens an `s3://` URL with a file that has only the S3 keys of one bucket.
pub(super) fn read_store(path: &Path, url: &str) -> Result<Bucket, String> {
    let url = bucket::parse_url(url).filter(|url| url.has_host()).ok_or("the location must have the form s3://BUCKET/PATH")?;
    let text = text_file::read_data(path).map_err(|error| format!("{}: {error}", text_file::path::shown(path)))?;

    let opened = Node::read(&text).and_then(|root| bucket::open_s3(&url, Entry::new(&root, &bucket::KEYS[2..])?));
    opened.map_err(|(place, why)| format!("{}:{place}: {why}", path.display()))
}

fn find<T>(section: &BTreeMap<String, Mapped<T>>, noun: &str, name: &str, project: &str) -> Result<Arc<T>, Fault> {
    let mapped = section.get(name).ok_or_else(|| FaultKind::Unmapped.because(format!("EXPORTS_FILE has no {noun} {name}")))?;
    if !mapped.projects.allows(project) {
        return Err(
            FaultKind::Unmapped.because(format!("EXPORTS_FILE does not list the project {project} for the {noun} {name}"))
        );
    }
    Ok(mapped.destination.clone())
}

/// Warnings about buckets that a project can write into through another bucket, by its choice of a file name prefix.
pub(super) fn overlaps(mut places: Vec<Place>) -> Vec<String> {
    for place in places.iter_mut().filter(|place| place.path.is_absolute()) {
        place.path = place.path.canonicalize().unwrap_or_else(|_| place.path.clone());
    }
    let mut warnings = Vec::new();
    for inner in places.iter().filter(|inner| !inner.projects.allows_all()) {
        for outer in places.iter().filter(|outer| inner.path.starts_with(&outer.path)) {
            if let Some(project) = outer.projects.0.difference(&inner.projects.0).next() {
                warnings.push(format!(
                    "EXPORTS_FILE: the bucket {:?} lies inside the bucket {:?}, through which the project {project:?} can write to it",
                    inner.bucket, outer.bucket
                ));
            }
        }
    }
    warnings
}

fn section<T>(
    file: Entry<'_>,
    key: &str,
    keys: &[&str],
    open: fn(&str, Entry<'_>) -> Result<T, Error>,
) -> Result<BTreeMap<String, Mapped<T>>, Error> {
    let Some(section) = file.get(key) else { return Ok(BTreeMap::new()) };
    let entries = section.entries().ok_or_else(|| file.error(key, "must be a map from names to destinations"))?;
    let read = |name: &str, node: &Node| -> Result<Mapped<T>, Error> {
        let entry = Entry::new(node, keys)?;
        Ok(Mapped { destination: Arc::new(open(name, entry)?), projects: Projects::read(node)? })
    };
    let mut mapped = BTreeMap::new();
    for (name, _, node) in entries {
        let entry = read(name, node).map_err(|(place, why)| (place, format!("{key}: {}: {why}", name.escape_debug())))?;
        mapped.insert(name.clone(), entry);
    }
    Ok(mapped)
}

fn dataset(name: &str, entry: Entry<'_>) -> Result<Database, Error> {
    if !name.rsplit_once('.').is_some_and(|(project, dataset)| !project.is_empty() && !dataset.is_empty()) {
        return Err(entry.error("the name", "must have the form project.dataset"));
    }
    let url = entry.required("url")?;
    if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
        return Err(entry.error("url", "must begin with postgres://"));
    }
    let declarations = Declarations::parse(entry.text(DATASET_KEY)?.unwrap_or_default())
        .ok_or_else(|| entry.error(DATASET_KEY, format!("must be {FORM}")))?;

    Database::new(url, entry.text("schema")?.unwrap_or("public").into(), declarations).map_err(|why| entry.error("url", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn mistakes_are_named_with_their_line_and_without_secrets() {
        let key = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key, "hunter2").unwrap();
        let s3 = "buckets:\n  a:\n    url: s3://b\n    projects: []\n    endpoint: https://127.0.0.1:1\n";
        let keys = format!("{s3}    access_key_id_file: KEY\n    secret_access_key_file: KEY\n");
        for (text, line, expected) in [
            ("".into(), 1, "expected `buckets` or `datasets`"),
            ("buckets: {}\nbucket: {}".into(), 2, "unknown key \"bucket\""),
            ("buckets:\n  a: {url: 'file:///x'}".into(), 2, "buckets: a: projects: must be a list"),
            ("buckets: {a: {url: 'file://x/y', projects: []}}".into(), 1, "url: must be"),
            ("buckets: {a: {url: '/x', projects: []}}".into(), 1, "url: must be"),
            ("buckets: {a: {url: 'file:///x', projects: [shop,\n 'a b']}}".into(), 2, "neither a project ID"),
            ("buckets: {a: {url: 'file:///x', projects: [],\n region: x}}".into(), 2, "region: does not apply"),
            ("buckets: {a: {url: 's3://key:hunter2@b', projects: []}}".into(), 1, "url: must be"),
            (s3.to_owned(), 3, "access_key_id_file: is required"),
            (format!("{s3}    web_identity_token_file: KEY"), 3, "sts_endpoint: is required"),
            (format!("{s3}    web_identity_token_file: KEY\n    sts_endpoint: http://127.0.0.1:1"), 7, "must use https"),
            (format!("{keys}    web_identity_token_file: KEY"), 6, "excludes web_identity_token_file"),
            (format!("{keys}    addressing: virtual_hosted"), 8, "an endpoint with a host name"),
            (format!("{keys}    kms_key_id: k"), 8, "needs server_side_encryption"),
            (format!("{keys}    customer_key_file: KEY"), 8, "32 bytes"),
            (format!("{keys}    ca_file: KEY"), 8, "holds no certificate"),
            ("datasets: {d: {url: 'postgres://u:hunter2@127.0.0.1/d', projects: []}}".into(), 1, "project.dataset"),
            ("datasets: {p.d: 'postgres://u:hunter2@127.0.0.1/d'}".into(), 1, "must be a map"),
            ("datasets: {p.d: {url: 'mysql://u:hunter2@127.0.0.1/d', projects: []}}".into(), 1, "postgres://"),
        ] {
            let (place, why) = Mapping::parse(&text.replace("KEY", key.path().to_str().unwrap())).err().unwrap();
            assert!(place.line == line && why.contains(expected) && !why.contains("hunter2"), "{text}: {place}: {why}");
        }
    }

    #[test]
    fn a_destination_whose_last_project_was_removed_admits_none() {
        let mapping = Mapping::parse("buckets:\n  a:\n    url: file:///x\n    projects:\ndatasets:\n").unwrap();
        assert!(mapping.buckets["a"].projects.0.is_empty());

        let (_, why) = Mapping::parse("buckets:\ndatasets:\n").err().unwrap();
        assert!(why.contains("`buckets: {}`"), "{why}");
    }

    #[test]
    fn a_directory_inside_that_of_another_project_is_reported() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("shop/inner")).unwrap();
        std::os::unix::fs::symlink("shop/inner", root.path().join("link")).unwrap();
        for (directory, project, count) in
            [("shop/inner", "billing", 1), ("link", "billing", 1), ("shop/inner", "shop", 0), ("shop2", "billing", 0)]
        {
            let entry =
                |directory, project| format!("{{url: 'file://{}/{directory}', projects: [{project}]}}", root.path().display());
            let text = format!("buckets: {{a: {}, b: {}}}", entry("shop", "shop"), entry(directory, project));
            assert_eq!(overlaps(Mapping::parse(&text).unwrap().places()).len(), count, "{directory} {project}");
        }
    }
}
