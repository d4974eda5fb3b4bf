//! The projects that may use something that the operator provides: an export's destination, or an encryption key.

use std::collections::BTreeSet;

use super::names::is_project_id;
use crate::util::text_file::yaml::{Error, Node};

pub(crate) const EVERY_PROJECT: &str = "*";

/// Project IDs, or [`EVERY_PROJECT`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Projects(pub BTreeSet<String>);

impl Projects {
    /// Reads the entry `projects` of a map. Without a value, as after the removal of its last item, it allows no project.
    pub fn read(map: &Node) -> Result<Self, Error> {
        let list = map.get("projects");
        if list.is_some_and(Node::is_null) {
            return Ok(Self::default());
        }

        let not_a_list = || (list.unwrap_or(map).place, "projects: must be a list, such as [shop]".to_owned());
        let project = |item: &Node| match item.text() {
            Some(project) if !item.is_null() && Self::is_item(project) => Ok(project.to_owned()),
            other => Err((item.place, format!("projects: {:?} is neither a project ID nor \"*\"", other.unwrap_or_default()))),
        };
        list.and_then(Node::items).ok_or_else(not_a_list)?.iter().map(project).collect::<Result<_, _>>().map(Self)
    }

    pub fn is_item(text: &str) -> bool {
        text == EVERY_PROJECT || is_project_id(text)
    }

    pub fn allows(&self, project: &str) -> bool {
        self.allows_all() || self.0.contains(project)
    }

    pub fn allows_all(&self) -> bool {
        self.0.contains(EVERY_PROJECT)
    }
}
