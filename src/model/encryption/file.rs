//! The text of `ENCRYPTION_KEYS_FILE`.
//!
//! No accident may read as a destroyed version, because that erases messages. So `format` comes last, which makes a truncated
//! file invalid, and the mark of a destroyed version is a check value of its ID, which nobody types or copies by mistake.
//!
//! Errors quote nothing but key names and projects, because a slip of the hand can turn a secret into any other value.

use std::{collections::BTreeSet, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{EncryptionKey, EncryptionKeys, KEY_NAME_PATTERN, KeyId, KeyVersion, fingerprint, is_key_name};
use crate::{
    model::projects::Projects,
    util::text_file::{
        self,
        yaml::{Error, Node},
    },
};

const FORMAT: u32 = 1;
const HEADER: &str = "\
# Landline's encryption keys. If this file is lost, so are the messages: back it up, and keep it out of version control.
# `landline encryption-keys` rewrites this file, and does not keep comments.
";
const NO_DEFAULT: &str = "none";
const RESTORE: &str = "restore the file from its backup";

impl EncryptionKeys {
    /// Errors begin with the file and the line.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = text_file::read_data(path).map_err(|error| format!("{}: {error}", text_file::path::shown(path)))?;
        Self::parse(&text).map_err(|(place, why)| format!("{}:{place}: {why}", path.display()))
    }

    pub fn parse(text: &str) -> Result<Self, Error> {
        let root = Node::read(text)?;
        check_format(&root)?;
        check_fields(&root, &["default_key", "keys", "format"])?;

        let section = root.get("keys").unwrap_or(&root);
        let entries = root.get("keys").and_then(Node::entries);
        let entries = entries.ok_or_else(|| (section.place, "keys: must be a map from key names to keys".to_owned()))?;

        let mut file = Self::default();
        let mut ids = BTreeSet::new();
        for (name, place, node) in entries {
            if !is_key_name(name) {
                return Err((*place, format!("keys: a key's name must be {KEY_NAME_PATTERN}")));
            }
            let key = read_key(node, &mut ids).map_err(|(place, why)| (place, format!("{}: {why}", name.escape_debug())))?;
            file.keys.insert(name.clone(), key);
        }

        match root.get("default_key") {
            Some(node) if node.text() == Some(NO_DEFAULT) => file.allows_plain_text = true,
            node => file.default_key = node.map(|node| file.read_default_key(node)).transpose()?,
        }
        Ok(file)
    }

    /// An empty value is an error, because new topics would silently store plain text.
    fn read_default_key(&self, node: &Node) -> Result<String, Error> {
        match node.text().and_then(|name| self.keys.get_key_value(name)) {
            Some((name, key)) if key.projects.allows_all() => Ok(name.clone()),
            Some(_) => Err((node.place, "default_key: the key is for all topics, so it must have `projects: [\"*\"]`".into())),
            None => Err((node.place, "default_key: must be the name of a key in this file, or none".into())),
        }
    }

    /// The file's text, with the secrets.
    pub fn render(&self) -> String {
        let quoted = |text: &str| Value::from(text).to_string();

        let mut text = HEADER.to_owned();
        if let Some(name) = &self.default_key {
            text += &format!("default_key: {}\n", quoted(name));
        } else if self.allows_plain_text {
            text += &format!("default_key: {NO_DEFAULT}\n");
        }

        text += if self.keys.is_empty() { "keys: {}\n" } else { "keys:\n" };
        for (name, key) in &self.keys {
            let projects: Vec<_> = key.projects.0.iter().map(|project| quoted(project)).collect();
            text += &format!("  {}:\n    projects: [{}]\n    versions:\n", quoted(name), projects.join(", "));

            for KeyVersion { number, id, secret } in &key.versions {
                let state = match secret {
                    Some(secret) => format!("secret: \"{}\"", STANDARD.encode(secret)),
                    None => format!("destroyed: \"{}\"", destruction_mark(id)),
                };
                text += &format!("      - number: {number}\n        id: \"{}\"\n        {state}\n", hex::encode(id));
            }
        }

        text + &format!("# Keep this line last. It shows that the file is complete.\nformat: {FORMAT}\n")
    }
}

fn destruction_mark(id: &KeyId) -> String {
    hex::encode(fingerprint("landline destroyed key", id))
}

fn check_format(root: &Node) -> Result<(), Error> {
    let Some(node) = root.get("format").filter(|node| !node.is_null()) else {
        let why = format!("the last line, `format: {FORMAT}`, is missing, so the file is incomplete or not a file of keys");
        return Err((root.place, format!("{why}; {RESTORE}")));
    };

    match node.text().and_then(|text| text.parse::<u32>().ok()) {
        Some(FORMAT) => Ok(()),
        Some(later) if later > FORMAT => Err((node.place, format!("format: {later} needs a later release of Landline"))),
        _ => Err((node.place, format!("format: must be {FORMAT}"))),
    }
}

fn check_fields(map: &Node, fields: &[&str]) -> Result<(), Error> {
    let entries = map.entries().ok_or_else(|| (map.place, format!("must be a map with {} and {}", fields[0], fields[1])))?;
    match entries.iter().find(|(field, ..)| !fields.contains(&field.as_str())) {
        Some((_, place, _)) => Err((*place, format!("unknown field; expected {}", fields.join(", ")))),
        None => Ok(()),
    }
}

/// `ids` has the IDs of the file's earlier versions.
fn read_key(node: &Node, ids: &mut BTreeSet<KeyId>) -> Result<EncryptionKey, Error> {
    check_fields(node, &["projects", "versions"])?;
    let projects = Projects::read(node)?;

    let items = node.get("versions").and_then(Node::items).filter(|items| !items.is_empty());
    let items = items.ok_or_else(|| (node.place, format!("versions: must list at least one version; {RESTORE}")))?;

    let (mut versions, mut numbers) = (Vec::new(), BTreeSet::new());
    for item in items {
        let version = read_version(item)?;
        if !numbers.insert(version.number) {
            return Err((item.place, format!("version {} is listed twice", version.number)));
        }
        if !ids.insert(version.id) {
            let why = "has the ID of another version; create each key with `landline encryption-keys create`";
            return Err((item.place, format!("version {} {why}", version.number)));
        }
        versions.push(version);
    }

    versions.sort_by_key(|version| version.number);
    Ok(EncryptionKey { versions, projects })
}

fn read_version(node: &Node) -> Result<KeyVersion, Error> {
    check_fields(node, &["number", "id", "secret", "destroyed"])?;
    let text = |field: &str| node.get(field).and_then(Node::text).unwrap_or_default().trim();
    let invalid = |field: &str, why: &str| (node.get(field).unwrap_or(node).place, format!("{field}: {why}; {RESTORE}"));

    let number = text("number").parse().ok().filter(|&number: &u32| number > 0);
    let number = number.ok_or_else(|| invalid("number", "must be a positive integer"))?;

    let mut id = KeyId::default();
    hex::decode_to_slice(text("id"), &mut id).map_err(|_| invalid("id", "must be 16 hexadecimal digits"))?;

    if node.get("destroyed").is_some() {
        if node.get("secret").is_some() || text("destroyed") != destruction_mark(&id) {
            return Err(invalid("destroyed", "only `landline encryption-keys destroy` can destroy a version"));
        }
        return Ok(KeyVersion { number, id, secret: None });
    }

    let secret = STANDARD.decode(text("secret")).ok().and_then(|bytes| bytes.try_into().ok());
    let version = KeyVersion::new(number, secret.ok_or_else(|| invalid("secret", "must be 32 bytes in base64"))?);
    if version.id != id {
        return Err(invalid("secret", "does not match the version's ID"));
    }
    Ok(version)
}
