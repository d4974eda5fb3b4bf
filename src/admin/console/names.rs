//! Names in paths of the console, and lists of resources in pages.

use std::collections::{BTreeSet, HashMap};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;

use crate::{
    admin::access::Visible,
    broker::Kind,
    connector::{Connector, ConnectorError, record},
};

/// What a segment of a path needs no escape for.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Resources of one page.
pub const PAGE: usize = 50;
/// Records read at once.
const BATCH: usize = 500;
/// Records that one search looks at before it shows what it has: some tenths of a second on Redis.
const MAX_LOOKED_AT: usize = 20_000;

/// A text as one segment of a path, or as a value of a query.
pub fn segment(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT).to_string()
}

/// The path of a resource's page, such as `/topics/project/id`.
pub fn path(collection: &str, project: &str, id: &str) -> String {
    format!("/{collection}/{}/{}", segment(project), segment(id))
}

/// The same of a full name.
pub fn path_of(collection: &str, full: &str) -> String {
    let parts: Vec<_> = full.split('/').collect();
    match parts[..] {
        [_, project, _, id] => path(collection, project, id),
        _ => format!("/{collection}"),
    }
}

/// The resource that a page is about, for its heading and tabs.
pub struct Resource {
    pub project: String,
    pub id: String,
    pub path: String,
    /// The list of the project's resources of this kind.
    pub project_path: String,
    pub activity_path: String,
    /// What follows `path` in this page's URL.
    pub tab: &'static str,
}

impl Resource {
    pub fn new(collection: &str, project: &str, id: &str, tab: &'static str) -> Self {
        let project_path = format!("/{collection}?project={}", segment(project));
        let activity_path = format!("/activity?resource={}", segment(&format!("projects/{project}/{collection}/{id}")));
        Self { project: project.into(), id: id.into(), path: path(collection, project, id), project_path, activity_path, tab }
    }
}

/// Which resources a list shows.
#[derive(Debug, Clone, Default)]
pub struct Search {
    /// Only of this project; empty for all.
    pub project: String,
    /// Only ids that begin like this.
    pub prefix: String,
    /// Only names behind this one.
    pub after: String,
    /// Words that must all occur, in any case.
    pub text: String,
    words: BTreeSet<String>,
    /// The choices for `project`.
    pub projects: BTreeSet<String>,
}

impl Search {
    /// From the query of a list's address.
    pub fn new(query: &HashMap<String, String>) -> Self {
        let get = |key: &str| query.get(key).map(|text| text.trim().to_owned()).unwrap_or_default();
        let words = get("q").split_whitespace().map(str::to_lowercase).collect();
        Self { project: get("project"), prefix: get("prefix"), after: get("after"), text: get("q"), words, ..Self::default() }
    }

    /// Whether the list includes the resource with this full name and these lowercase keywords.
    pub fn matches(&self, name: &str, keywords: &str) -> bool {
        name > self.after.as_str()
            && (self.project.is_empty() || name.split('/').nth(1) == Some(self.project.as_str()))
            && name.rsplit('/').next().is_some_and(|id| id.starts_with(&self.prefix))
            && self.words.iter().all(|word| keywords.contains(word) || name.eq_ignore_ascii_case(word))
    }

    /// Whether it leaves anything out.
    pub fn is_narrow(&self) -> bool {
        !self.project.is_empty() || !self.prefix.is_empty() || !self.text.is_empty()
    }

    /// The address of the page that begins behind a name.
    pub fn next(&self, collection: &str, after: &str) -> String {
        let (project, prefix) = (segment(&self.project), segment(&self.prefix));
        format!("/{collection}?project={project}&prefix={prefix}&q={}&after={}", segment(&self.text), segment(after))
    }
}

/// A page of a list.
pub struct Found<T> {
    pub items: Vec<T>,
    /// The name behind which the next page begins; none on the last.
    pub next: Option<String>,
}

/// Reads one page of the resources of a kind, in the order of their names.
///
/// # Errors
/// What the broker says, or a record that can't be read.
pub async fn find<T: DeserializeOwned>(
    connector: &Connector,
    kind: Kind,
    collection: &str,
    search: &Search,
    visible: &Visible,
) -> Result<Found<T>, ConnectorError> {
    let prefix_of = |project: &str| format!("projects/{project}/{collection}/{}", search.prefix);
    let prefixes: BTreeSet<_> = match (search.project.as_str(), visible) {
        ("", Visible::All) => ["projects/".to_owned()].into(),
        ("", Visible::Projects(projects)) => projects.iter().map(|project| prefix_of(project)).collect(),
        (project, _) => visible.contains(project).then(|| prefix_of(project)).into_iter().collect(),
    };

    let wanted =
        |name: &str| search.matches(name, &name.split('/').skip(1).step_by(2).collect::<Vec<_>>().join("/").to_lowercase());
    let batch = match kind {
        // They may have megabytes each.
        Kind::Schema => 8,
        _ if search.project.is_empty() => BATCH,
        _ => PAGE + 1,
    };
    let (mut items, mut after, mut looked_at) = (Vec::new(), search.after.clone(), 0);
    let mut prefixes = prefixes.iter().peekable();
    while let Some(&prefix) = prefixes.peek() {
        let records = connector.engine().list(kind, prefix, &after, batch).await?;
        for (at, found) in records.iter().enumerate() {
            if wanted(&found.name) {
                items.push(record::decode(found)?);
            }
            after.clone_from(&found.name);
            looked_at += 1;
            let is_last = prefixes.len() == 1 && records.len() < batch && at + 1 == records.len();
            if !is_last && (items.len() == PAGE || looked_at >= MAX_LOOKED_AT) {
                return Ok(Found { items, next: Some(after) });
            }
        }
        if records.len() < batch {
            prefixes.next();
        }
    }
    Ok(Found { items, next: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_survives_its_path() {
        let path = path("topics", "example.com:shop", "a%b+c~d.e");
        assert_eq!(path, "/topics/example.com%3Ashop/a%25b%2Bc~d.e");
    }
}
