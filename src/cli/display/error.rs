//! Why a format, a filter or a field name was rejected.

use super::transform::SUPPORTED;

const FORMATS: &str = "use json, yaml, none, or table, csv or value with fields, as in value(name)";

/// A syntax error, and the flag that has it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DisplayError {
    #[error("--format: {0}")]
    Format(#[source] SyntaxError),
    #[error("--filter: {0}")]
    Filter(#[source] SyntaxError),
    #[error("--flatten: {0}")]
    Flatten(#[source] SyntaxError),
    #[error("--sort-by: {0}")]
    SortBy(#[source] SyntaxError),
    /// The command's own default table is invalid.
    #[error(transparent)]
    Base(SyntaxError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SyntaxError {
    // Tokens.
    #[error("{problem} at {rest:?}")]
    UnexpectedText { problem: String, rest: String },
    #[error("{problem} at the end")]
    UnexpectedEnd { problem: String },

    // Fields and transforms.
    #[error("a path has more than {0} parts")]
    LongPath(usize),
    #[error("[{0}] is not supported; use [] or [INDEX]")]
    Range(String),
    #[error("{0:?} follows a transform, so it must be one too")]
    FieldAfterTransform(String),
    #[error("{0:?} has a transform; give only a field")]
    TransformInKey(String),
    #[error("the transform {0}() is not supported; there are {SUPPORTED}")]
    UnknownTransform(String),
    #[error("{transform}() does not support {value:?}")]
    UnsupportedArgument { transform: String, value: String },

    // Filters.
    #[error("{0:?} has more than one *; without any, : matches a part of the text")]
    SeveralWildcards(String),
    #[error("regular expression {0:?}: {1}")]
    Regex(String, #[source] regex_lite::Error),
    #[error("AND and OR can be combined only with parentheses")]
    MixedOperators,
    #[error("the expression is nested more than {0} levels deep")]
    DeepNesting(usize),

    // Formats.
    #[error("{0:?} is not supported; {FORMATS}")]
    UnknownFormat(String),
    #[error("{0} needs fields; {FORMATS}")]
    NoFields(String),
    #[error("{format}[{attribute}] is not supported")]
    UnknownAttribute { format: String, attribute: String },
    #[error("the column attribute {0} is not supported; there are label=TEXT, sort=N, reverse and optional")]
    UnknownColumnAttribute(String),
    #[error("sort={0} is not a number")]
    SortRank(String),
}
