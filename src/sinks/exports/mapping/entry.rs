//! Reads a map in the exports file. Errors do not quote values, which may contain passwords.

use std::path::PathBuf;

use crate::{
    model::text::clipped,
    sinks::exports::files::credentials::read_secret,
    util::text_file::yaml::{Error, Node},
};

#[derive(Clone, Copy)]
pub struct Entry<'a>(&'a Node);

impl<'a> Entry<'a> {
    /// Fails unless the node is a map with none but these keys.
    pub fn new(node: &'a Node, keys: &[&str]) -> Result<Self, Error> {
        let entries = node.entries().ok_or_else(|| (node.place, format!("must be a map with {} and {}", keys[0], keys[1])))?;
        match entries.iter().find(|(key, ..)| !keys.contains(&key.as_str())) {
            Some((key, place, _)) => Err((*place, format!("unknown key {:?}; expected {}", clipped(key), keys.join(", ")))),
            None => Ok(Self(node)),
        }
    }

    pub fn get(self, key: &str) -> Option<&'a Node> {
        self.0.get(key).filter(|node| !node.is_null())
    }

    /// An error at the key's value, or at the map if it has no such key.
    pub fn error(self, key: &str, why: impl std::fmt::Display) -> Error {
        (self.get(key).unwrap_or(self.0).place, format!("{key}: {why}"))
    }

    pub fn text(self, key: &str) -> Result<Option<&'a str>, Error> {
        self.get(key).map(|node| node.text().ok_or_else(|| self.error(key, "must be a single value"))).transpose()
    }

    pub fn required(self, key: &str) -> Result<&'a str, Error> {
        self.text(key)?.ok_or_else(|| self.error(key, "is required"))
    }

    /// A value that can be sent in an HTTP header.
    pub fn word(self, key: &str) -> Result<Option<&'a str>, Error> {
        match self.text(key)? {
            Some(text) if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Err(self.error(key, "must be ASCII text without spaces"))
            }
            word => Ok(word),
        }
    }

    /// The path of a file that holds a secret now.
    pub fn secret_file(self, key: &str) -> Result<Option<PathBuf>, Error> {
        let checked = |path: &str| read_secret(path.as_ref()).map(|_| path.into()).map_err(|why| self.error(key, why));
        self.text(key)?.map(checked).transpose()
    }

    /// Fails if any of the keys is present.
    pub fn forbid(self, keys: &[&str], why: &str) -> Result<(), Error> {
        keys.iter().find(|key| self.get(key).is_some()).map_or(Ok(()), |key| Err(self.error(key, why)))
    }
}
