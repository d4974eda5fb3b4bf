//! The error codes of the Lua functions.

use crate::broker::{
    EngineError,
    redis::{connection::Failure, format::unsupported},
};

/// A failed call, for callers that must undo one that may have taken effect.
pub struct CallError {
    pub error: EngineError,
    pub may_have_run: bool,
}

impl Failure {
    /// The key that a function has rejected because of its format version.
    pub fn unsupported_key(&self) -> Option<&str> {
        match self {
            Self::Refused(code, text) if code == "LLFORMAT" => text.split(' ').next(),
            _ => None,
        }
    }

    pub fn corrupt(text: String) -> Self {
        Self::Refused("LLCORRUPT".into(), text)
    }
}

impl From<Failure> for EngineError {
    fn from(failure: Failure) -> Self {
        match failure {
            _ if failure.is_full() => Self::Full("Redis has reached its maxmemory".into()),
            Failure::Unsent(text) | Failure::Lost(text) => Self::Unavailable(text),
            Failure::Refused(code, text) => match code.as_str() {
                "LLGONE" => Self::Gone,
                "LLCORRUPT" => Self::Corrupt(text),
                "LLFULL" => Self::FanOut(text),
                "LLSTALE" => Self::Stale,
                "LLCONFLICT" => Self::Conflict(text.trim().parse().unwrap_or(0)),
                "LLFORMAT" => {
                    let (key, found) = text.split_once(' ').unwrap_or_default();
                    unsupported(key, found)
                }
                _ => Self::Unavailable(format!("Redis: {code} {text}")),
            },
        }
    }
}
