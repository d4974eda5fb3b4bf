//! The fields of a resource's form, and the parsing of their values.

use std::collections::BTreeSet;

use crate::{
    admin::console::{
        format::exact_duration,
        problem::Problem,
        typed::{parse_name, parse_pairs},
    },
    connector::draft::{Span, TransformDraft, TransformKind},
    model::{
        names::{Collection, Name},
        resource::{Labels, MessageTransform},
    },
};

pub const LABELS: &str = "labels";
pub const TRANSFORMS: &str = "message_transforms";
const CHECKED: &str = "yes";

/// What a field means for the others with its path.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Plain,
    /// They have no effect while it is empty.
    Switch,
    /// A switch for a kind of delivery, which replaces the other kinds.
    Destination,
}

#[derive(Default)]
pub struct Field {
    pub name: String,
    pub label: &'static str,
    /// `text`, `lines`, `checkbox` or `select`.
    pub control: &'static str,
    pub options: &'static [&'static str],
    pub value: String,
    /// The stored value.
    pub original: String,
    /// What the page posts as `was.NAME`.
    pub base: String,
    /// Describes the stored value, if someone else's change conflicts with the user's.
    pub conflict: Option<String>,
    pub warning: &'static str,
    pub hint: &'static str,
    /// The heading of the group that starts with this field.
    pub heading: &'static str,
    pub is_required: bool,
    pub is_duration: bool,
    /// Whether saving sets the field again although its text is unchanged.
    pub is_renewed: bool,
    pub role: Role,
    /// The path in an update mask.
    pub path: String,
}

impl Field {
    pub fn text(name: &str, label: &'static str, value: Option<String>) -> Self {
        let value = value.unwrap_or_default();
        let (original, base) = (value.clone(), value.clone());
        Self { name: name.into(), path: name.into(), label, control: "text", original, base, value, ..Self::default() }
    }

    pub fn lines(name: &str, label: &'static str, value: Option<String>) -> Self {
        Self { control: "lines", ..Self::text(name, label, value) }
    }

    pub fn checkbox(name: &str, label: &'static str, is_checked: bool) -> Self {
        Self { control: "checkbox", ..Self::text(name, label, is_checked.then(|| CHECKED.into())) }
    }

    pub fn select(name: &str, label: &'static str, options: &'static [&'static str], selected: usize) -> Self {
        Self { control: "select", options, ..Self::text(name, label, options.get(selected).map(|option| (*option).into())) }
    }

    pub fn duration(name: &str, label: &'static str, ms: Option<u64>) -> Self {
        Self { is_duration: true, ..Self::text(name, label, ms.map(|ms| exact_duration(ms).replace(' ', ""))) }
    }

    pub fn labels(labels: Option<&Labels>) -> Self {
        Self::lines(LABELS, "Labels", labels.map(format_labels)).hint("One key=value per line.").section("Metadata")
    }

    /// A group of fields for each transform, and an empty one for adding another. They must be the last fields of a form.
    pub fn transforms(transforms: &[MessageTransform]) -> Vec<Self> {
        let groups = transforms.iter().map(Some).chain([None]).enumerate();
        groups.flat_map(|(index, transform)| Self::transform(index, transform)).collect()
    }

    pub fn transform(index: usize, transform: Option<&MessageTransform>) -> [Self; 3] {
        [
            Self::text(&format!("function_{index}"), "Function name", transform.map(|t| t.function_name.clone()))
                .section(if transform.is_some() { "Transform" } else { "Add a transform" }),
            Self::checkbox(&format!("disabled_{index}"), "Disabled", transform.is_some_and(|t| t.disabled)),
            Self::lines(&format!("code_{index}"), "JavaScript code", transform.map(|t| t.code.clone()))
                .hint(if transform.is_some() { "Clear the name and the code to remove the transform." } else { "" }),
        ]
        .map(|field| field.updates(TRANSFORMS))
    }

    pub fn role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    pub fn hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    pub fn section(self, heading: &'static str) -> Self {
        Self { heading, ..self }
    }

    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Sets the path in the update mask, which by default is the field's name.
    pub fn updates(self, path: &str) -> Self {
        Self { path: path.into(), ..self }
    }

    pub fn is_selected(&self, option: &str) -> bool {
        self.value == option
    }

    pub fn is_changed(&self) -> bool {
        self.value != self.original || self.is_renewed
    }
}

pub fn format_labels(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join("\n")
}

pub struct Form {
    pub fields: Vec<Field>,
}

impl Form {
    pub fn update_mask(&self) -> Vec<String> {
        let changed = self.fields.iter().filter(|field| field.is_changed());
        changed.map(|field| field.path.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub fn verbatim(&self, name: &str) -> &str {
        self.field(name).map_or("", |field| &field.value)
    }

    pub fn text(&self, name: &str) -> &str {
        self.verbatim(name).trim()
    }

    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        Ok(self.parse(name, "yes or empty", |text| (text == CHECKED).then_some(()))?.is_some())
    }

    /// The index of the selected option.
    pub fn choice(&self, name: &str) -> Result<usize, Problem> {
        let options = self.field(name).map(|field| field.options).unwrap_or_default();
        let index = self.parse(name, &options.join(" or "), |text| options.iter().position(|option| *option == text))?;
        Ok(index.unwrap_or_default())
    }

    /// Returns 0, which selects the default, if the field is empty.
    pub fn number(&self, name: &str) -> Result<i32, Problem> {
        self.nonzero(name, self.parse(name, "a whole number", |text| text.parse().ok())?)
    }

    /// Returns 0, which means no limit, if the field is empty.
    pub fn limit(&self, name: &str) -> Result<i64, Problem> {
        self.nonzero(name, self.parse(name, "a whole number", |text| text.parse().ok())?)
    }

    /// Returns 0 for an empty field. Rejects a 0 that the user has entered, because the API would replace it with a default.
    pub fn nonzero<T: Default + PartialEq>(&self, name: &str, value: Option<T>) -> Result<T, Problem> {
        if value == Some(T::default()) && self.field(name).is_some_and(Field::is_changed) {
            return Err(self.invalid(name, "must not be 0. For the default, leave the field empty"));
        }
        Ok(value.unwrap_or_default())
    }

    pub fn duration(&self, name: &str) -> Result<Option<Span>, Problem> {
        self.parse(name, "a duration such as 30s, 10m or 7d", |text| {
            let duration = humantime::parse_duration(text).ok()?;
            Some(Span { seconds: duration.as_secs().try_into().ok()?, nanos: duration.subsec_nanos().cast_signed() })
        })
    }

    /// The resource that is given by its full name, or by its ID in `project`.
    pub fn resource<K: Collection>(&self, name: &str, project: &str) -> Result<Option<Name<K>>, Problem> {
        let field = self.field(name).filter(|field| !field.value.trim().is_empty());
        field.map(|field| parse_name(name, field.label, field.value.trim(), project)).transpose()
    }

    pub fn labels(&self) -> Result<Labels, Problem> {
        parse_pairs(self.text(LABELS)).map_err(|why| self.invalid(LABELS, &why))
    }

    /// The indexes of the groups of fields that hold a transform.
    pub fn filled_transforms(&self) -> Vec<usize> {
        let indexes = (0..self.fields.len()).take_while(|index| self.field(&format!("code_{index}")).is_some());
        indexes
            .filter(|index| ["function", "code"].iter().any(|part| !self.text(&format!("{part}_{index}")).is_empty()))
            .collect()
    }

    pub fn transforms(&self) -> Result<Vec<TransformDraft>, Problem> {
        for index in self.fields.iter().filter_map(|field| field.name.strip_prefix("disabled_")) {
            self.check_requires(&[&format!("disabled_{index}")], &format!("function_{index}"))?;
        }

        let mut transforms = Vec::new();
        for index in self.filled_transforms() {
            let function_name = self.text(&format!("function_{index}")).to_owned();
            let kind = TransformKind::JavaScript { function_name, code: self.verbatim(&format!("code_{index}")).to_owned() };
            transforms.push(TransformDraft { kind, disabled: self.flag(&format!("disabled_{index}"))?, enabled: false });
        }
        Ok(transforms)
    }

    pub fn label(&self, name: &str) -> &'static str {
        self.field(name).map_or("", |field| field.label)
    }

    pub fn invalid(&self, name: &str, why: &str) -> Problem {
        Problem::at(name, self.label(name), why)
    }

    /// Rejects values in `dependents` that would be ignored because the field `name` is empty.
    pub fn check_requires(&self, dependents: &[&str], name: &str) -> Result<(), Problem> {
        let is_default = |field: &Field| field.value.trim().is_empty() || field.options.first() == Some(&field.value.as_str());
        let is_entered = |field: &&Field| field.value != field.original && !is_default(field);
        match (dependents.iter().filter_map(|name| self.field(name)).find(is_entered), self.field(name)) {
            (Some(dependent), Some(field)) if self.text(name).is_empty() => {
                Err(self.invalid(&dependent.name, &format!("also set {}", field.label)))
            }
            _ => Ok(()),
        }
    }

    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Returns `None` if the field is empty.
    fn parse<T>(&self, name: &str, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, Problem> {
        let Some(field) = self.field(name).filter(|field| !field.value.trim().is_empty()) else { return Ok(None) };
        parse(field.value.trim()).map(Some).ok_or_else(|| self.invalid(name, &format!("must be {expected}")))
    }
}
