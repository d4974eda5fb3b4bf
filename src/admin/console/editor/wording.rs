//! Puts the API's errors into a form's own words and units, and finds the field that each is about.

use super::form::{Field, Form, LABELS, TRANSFORMS};
use crate::{
    admin::console::{format::exact_duration, problem::Problem},
    connector::ConnectorError,
};

/// The API's names that do not end in the name of their field.
const ALIASES: &[(&str, &str)] = &[
    ("message retention duration", "message_retention_duration"),
    ("expiration duration", "expiration_policy"),
    ("Invalid labels", LABELS),
    ("schema", "definition"),
    ("schema_settings", "first_revision_id"),
    ("push_config.oidc_token", "service_account"),
    ("push_config.oidc_token.service_account_email", "service_account"),
];

impl Form {
    pub fn explain(&self, problem: Problem) -> Problem {
        if !problem.field.is_empty() {
            return problem;
        }

        let text = &problem.failure.text;
        let found = match problem.cause.as_deref() {
            Some(ConnectorError::Text(_)) | None => self.subject_of(text).map(|field| (field, self.with_labels(text))),
            Some(cause) => self.explain_cause(cause),
        };
        match found {
            Some((field, why)) => problem.reworded(&field.name, field.label, &why),
            None => problem,
        }
    }

    fn explain_cause(&self, cause: &ConnectorError) -> Option<(&Field, String)> {
        let limited = |name: &str, rule: String| {
            let field = self.field_for(name)?;
            Some((field, field.with_units(&format!("must be {rule}"))))
        };

        match cause {
            ConnectorError::TooSmall { field, minimum, .. } => limited(field, format!("at least {minimum}")),
            ConnectorError::TooLarge { field, maximum, .. } => limited(field, format!("at most {maximum}")),
            ConnectorError::OutOfBounds { field, low, high, .. } => limited(field, format!("between {low} and {high}")),
            ConnectorError::Argument(text) => {
                let (name, why) = text.split_once(": ")?;
                let field = self.field_for(name)?;
                let why = field.with_units(&self.with_labels(why)).replace("must not be true", "cannot be selected");
                Some((field, why.strip_prefix(field.label).unwrap_or(&why).trim_start().to_owned()))
            }
            ConnectorError::UnusableFunction { field, reason } => Some((self.field_for(field)?, reason.clone())),
            ConnectorError::Key(why) => Some((self.field("kms_key_name")?, why.clone())),
            ConnectorError::Exists(id) => Some((self.field("id")?, format!("{id} already exists in this project"))),
            ConnectorError::Schema(_) | ConnectorError::IncompatibleRevision { .. } | ConnectorError::TooManyRevisions => {
                Some((self.field("definition")?, cause.to_string()))
            }
            _ => None,
        }
    }

    /// The field for a name or a path of the API.
    fn field_for(&self, name: &str) -> Option<&Field> {
        if let Some((index, rest)) = name.strip_prefix("message_transforms[").and_then(|rest| rest.split_once(']')) {
            let group = self.filled_transforms().into_iter().nth(index.parse().ok()?)?;
            return self.field(&format!("{}_{group}", if rest.ends_with("function_name") { "function" } else { "code" }));
        }

        let alias = ALIASES.iter().find(|(known, _)| *known == name).and_then(|(_, field)| self.field(field));
        let by_path = || self.fields.iter().find(|field| name.split('.').next() == Some(field.path.as_str()));
        alias.or_else(|| self.field(name.rsplit('.').next()?)).or_else(by_path)
    }

    /// The changed field that a denial or a free text is about.
    fn subject_of(&self, text: &str) -> Option<&Field> {
        let words: Vec<_> = text.split(' ').map(|word| word.trim_end_matches([',', '.', ':'])).collect();
        let changed = || self.fields.iter().filter(|field| field.is_changed() && !field.value.is_empty());
        let is_named = |field: &&Field| {
            let is_value =
                |word: &&str| word.contains('/') && (*word == field.value || word.ends_with(&format!("/{}", field.value)));
            field.path != TRANSFORMS && field.name != "id" && words.iter().any(is_value)
        };
        let is_meant = |field: &&Field| match field.path.as_str() {
            TRANSFORMS => text.contains("transform"),
            LABELS => words.contains(&"label"),
            "project" => words.contains(&format!("projects/{}", field.value).as_str()),
            path => path.contains('_') && words.contains(&path),
        };
        changed().find(is_named).or_else(|| changed().find(is_meant))
    }

    /// Replaces names such as `push_endpoint`.
    fn with_labels(&self, text: &str) -> String {
        replace_words(text, |word| self.field_for(word).filter(|_| word.contains('_')).map(|field| field.label.to_owned()))
    }
}

impl Field {
    /// Writes durations as the hints do: `31d` instead of `744h`.
    fn with_units(&self, text: &str) -> String {
        replace_words(text, |word| {
            let ms = humantime::parse_duration(word).ok().filter(|_| self.is_duration)?.as_millis().try_into().ok();
            Some(exact_duration(ms.filter(|ms| *ms > 0)?).replace(" min", "m").replace(' ', ""))
        })
    }
}

fn replace_words(text: &str, replacement: impl Fn(&str) -> Option<String>) -> String {
    let replace = |word: &str| {
        let bare = word.trim_end_matches([',', '.']);
        replacement(bare).map_or_else(|| word.to_owned(), |new| new + &word[bare.len()..])
    };
    text.split(' ').map(replace).collect::<Vec<_>>().join(" ")
}
