//! Merges a submitted form with the changes that others have made since it was opened.
//!
//! A page posts the value that each field had as `was.NAME`. A field, a label or a transform that only one side has changed gets
//! that side's value. One that both have changed differently is a conflict: the form is shown again with both values, and is then
//! based on the current ones. A script that omits `was.NAME` changes the current value.

use std::collections::{BTreeSet, HashMap};

use super::form::{Field, Form, LABELS, Role, TRANSFORMS, format_labels};
use crate::admin::console::typed::parse_pairs;

/// Far more than a resource can have.
const MAX_TRANSFORMS: usize = 1000;

type Submitted = HashMap<String, String>;

/// What the user has done to a field.
struct Edit {
    base: String,
    value: String,
}

impl Edit {
    fn of(field: &Field, submitted: &Submitted) -> Self {
        let get = |name: &str| submitted.get(name).map(|value| as_posted(value));
        let (base, value) = match (get(&format!("was.{}", field.name)), get(&field.name)) {
            // Browsers omit a checkbox that is not checked.
            (Some(base), value) => (base, value.unwrap_or_default()),
            (None, value) => (as_posted(&field.original), value.unwrap_or_else(|| as_posted(&field.original))),
        };

        let is_typed = field.control == "text" && value != base;
        Self { value: if is_typed { value.trim().to_owned() } else { value }, base }
    }

    fn is_change(&self) -> bool {
        self.value != self.base
    }

    /// Whether someone else has changed the field.
    fn is_stale(&self, field: &Field) -> bool {
        as_posted(&field.original) != self.base
    }

    fn apply(&self, field: &mut Field) {
        if self.is_change() && self.value != as_posted(&field.original) {
            field.value.clone_from(&self.value);
            if self.is_stale(field) {
                field.mark_conflict();
            }
        }
    }
}

/// Browsers send every line break as CRLF, and replace NUL.
fn as_posted(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n").replace('\0', "\u{fffd}")
}

impl Field {
    fn mark_conflict(&mut self) {
        self.conflict = Some(match self.control {
            "checkbox" if self.original.is_empty() => "not selected".into(),
            "checkbox" => "selected".into(),
            _ if self.original.is_empty() => "empty".into(),
            _ => self.original.clone(),
        });
    }
}

impl Form {
    /// Applies the changes in `submitted` to fields that have the current values.
    pub fn new(mut fields: Vec<Field>, submitted: &Submitted) -> Self {
        let posted = posted_transforms(submitted);
        let first_transform = fields.iter().position(|field| field.path == TRANSFORMS).filter(|_| !posted.is_empty());
        let transforms = first_transform.map(|first| merge_transforms(fields.split_off(first), &posted, submitted));

        let edits: Vec<_> = fields.iter().map(|field| Edit::of(field, submitted)).collect();
        for (field, edit) in fields.iter_mut().zip(&edits) {
            if field.name == LABELS && edit.is_change() && edit.is_stale(field) {
                merge_labels(field, edit);
            } else {
                edit.apply(field);
            }
        }
        for index in overridden(&fields, &edits) {
            fields[index].mark_conflict();
        }

        fields.extend(transforms.into_iter().flatten());
        Self { fields }
    }

    /// The form as it was posted, for a resource that cannot be read. `fields` are those of a new resource.
    pub fn unmerged(mut fields: Vec<Field>, submitted: &Submitted) -> Self {
        fields.retain(|field| field.path != TRANSFORMS && submitted.contains_key(&format!("was.{}", field.name)));
        fields.extend(posted_transforms(submitted).into_iter().flatten());
        for field in &mut fields {
            let edit = Edit::of(field, submitted);
            (field.base, field.value) = (edit.base, edit.value);
        }
        Self { fields }
    }
}

/// The fields that others have changed, and that the user's change of another field would discard or depends on.
fn overridden(fields: &[Field], edits: &[Edit]) -> Vec<usize> {
    let mut found = Vec::new();
    for own in fields.iter().filter(|field| field.is_changed()) {
        for (index, other) in fields.iter().enumerate().filter(|(index, field)| edits[*index].is_stale(field)) {
            let turns_off = |field: &Field| field.role != Role::Plain && field.value.is_empty();
            let sets_destination = |field: &Field| field.role == Role::Destination && !field.value.is_empty();

            let overrides = if own.path == other.path {
                own.name != other.name && (turns_off(own) || turns_off(other))
            } else {
                sets_destination(own) && sets_destination(other)
            };
            found.extend(overrides.then_some(index));
        }
    }
    found
}

fn merge_labels(field: &mut Field, edit: &Edit) {
    let (Ok(base), Ok(own), Ok(mut merged)) = (parse_pairs(&edit.base), parse_pairs(&edit.value), parse_pairs(&field.original))
    else {
        // The merge happens once the user has corrected the text.
        field.base.clone_from(&edit.base);
        field.value.clone_from(&edit.value);
        return;
    };

    let mut conflicts = Vec::new();
    let keys: BTreeSet<_> = base.keys().chain(own.keys()).collect();
    for key in keys.into_iter().filter(|key| own.get(*key) != base.get(*key)) {
        let current = match own.get(key) {
            Some(value) => merged.insert(key.clone(), value.clone()),
            None => merged.remove(key),
        };
        if current.as_ref() != base.get(key) && current.as_ref() != own.get(key) {
            conflicts.push(current.map_or_else(|| format!("{key} is removed"), |value| format!("{key}={value}")));
        }
    }

    field.value = format_labels(&merged);
    field.conflict = (!conflicts.is_empty()).then(|| conflicts.join("\n"));
}

/// Empty fields for each transform that the page had.
fn posted_transforms(submitted: &Submitted) -> Vec<[Field; 3]> {
    let indexes = (0..MAX_TRANSFORMS).take_while(|index| submitted.contains_key(&format!("was.code_{index}")));
    indexes.map(|index| Field::transform(index, None)).collect()
}

/// A transform is identified by its function's name, because its position changes when another is removed.
fn merge_transforms(mut fields: Vec<Field>, posted: &[[Field; 3]], submitted: &Submitted) -> Vec<Field> {
    let edits: Vec<_> = posted.iter().map(|group| group.each_ref().map(|field| Edit::of(field, submitted))).collect();
    let is_known = |name: &Field| edits.iter().any(|[known, ..]| known.base == name.original);
    let blank = fields.split_off(fields.len() - 3);

    let mut added = Vec::new();
    for group in edits.iter().filter(|group| group.iter().any(Edit::is_change)) {
        let [name, _, code] = group;
        let is_new = name.base.is_empty();
        let is_removed = name.value.is_empty() && code.value.trim().is_empty();
        let is_same = |current: &[Field]| match current {
            [current_name, _, _] if is_new => current_name.original == name.value && !is_known(current_name),
            [current_name, _, current_code] => {
                current_name.original == name.base || !is_known(current_name) && !code.is_stale(current_code)
            }
            _ => false,
        };

        match fields.chunks(3).position(is_same) {
            Some(index) => {
                for (field, edit) in fields[3 * index..].iter_mut().zip(group) {
                    edit.apply(field);
                    if !is_new && name.is_change() && !edit.is_change() && edit.is_stale(field) {
                        field.mark_conflict();
                    }
                }
            }
            None if is_removed => {}
            None => {
                let mut new = Field::transform((fields.len() + added.len()) / 3, None);
                for (field, edit) in new.iter_mut().zip(group) {
                    field.value.clone_from(&edit.value);
                }
                new[0].conflict = (!is_new).then(|| format!("{} is removed", name.base));
                added.extend(new);
            }
        }
    }

    fields.extend(if added.is_empty() { blank } else { added });
    fields
}
