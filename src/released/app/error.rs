//! Converts a command's error to the released [`Error`], with the same text.

use crate::{app::Error, cli::error::CommandError};

impl From<CommandError> for Error {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Node(error) => error,
            CommandError::Broker(error) => error.into(),
            CommandError::UnsuitableBroker(error) => Self::BrokerUrl(error.to_string()),
            CommandError::Tls(error) => Self::Tls(error),
            CommandError::Keys(error) => Self::Keys(error),
            CommandError::Descriptors(error) => Self::Descriptors(error.to_string()),
            CommandError::System(error) => Self::System(error),
            CommandError::Output(error) => Self::Output(error.0),

            CommandError::Apply(error) => Self::Apply(error.to_string()),
            CommandError::Bench(text) => Self::Bench(text),
            CommandError::Import(error) => Self::Import(error.to_string()),
            CommandError::Inspect(error) => Self::Inspect(error.to_string()),
            CommandError::Mirror(text) => Self::Mirror(text),
            CommandError::NoKeysFile => Self::Auth(error.to_string()),
            CommandError::Reset(error) => Self::Reset(error.to_string()),
            CommandError::Unhealthy { address, source } => Self::Unhealthy(address, source.to_string()),
            CommandError::Wait(error) => Self::Wait(error.to_string()),

            // No released function returns the others. `File` adds nothing to the text.
            other => Self::File(other.to_string()),
        }
    }
}
