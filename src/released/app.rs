//! The released `landline::app` functions and modules.

pub mod cli;
mod error;
pub mod keys;

use super::settings::Settings;
use crate::app::{self, Error};

/// Runs the server until the process receives SIGTERM or SIGINT and the server has drained. [`Node`](crate::Node) runs one
/// without signals.
///
/// # Errors
/// Whatever keeps it from serving.
pub fn serve(settings: Settings) -> Result<(), Error> {
    app::serve_until_signal(&settings.to_served_config())
}

pub(crate) mod floor {
    use super::{Error, Settings, app};

    /// Serves until a signal comes.
    ///
    /// # Errors
    /// Whatever keeps it from serving.
    pub fn serve(settings: &Settings) -> Result<(), Error> {
        app::floor::serve_until_signal(&settings.to_config())
    }
}

pub(crate) mod logs {
    use super::{Settings, app};

    /// Starts the logs of this process, and sends panics there too.
    pub fn start(settings: &Settings) {
        app::logs::init(&settings.to_config());
    }
}

/// `landline apply`: brings an endpoint's resources to the state of a file.
pub mod apply {
    use super::Error;
    pub use crate::cli::apply::Apply;
    use crate::cli::exit::Exit;

    /// Prints the differences and applies them. Returns the exit code. Nothing is changed if the file changes an immutable field.
    ///
    /// # Errors
    /// When the file is invalid, or the API rejects it.
    pub fn run(apply: &Apply) -> Result<u8, Error> {
        let conclusion = crate::cli::apply::run(apply)?;
        Ok(Exit::of(Ok(conclusion)).code)
    }
}

/// `landline import`: converts a live project, or gcloud's resource lists, to a resource file.
pub mod import {
    use super::Error;
    pub use crate::cli::import::Import;

    /// Prints the file to standard output, and what it leaves out to standard error.
    ///
    /// # Errors
    /// When a list can't be read or the output can't be written.
    pub fn run(import: &Import) -> Result<(), Error> {
        Ok(crate::cli::import::run(import)?)
    }
}

/// `landline mirror`: runs the mirror until a signal stops it.
pub mod mirror {
    use super::Error;
    use crate::mirror::Options;

    /// Copies until SIGTERM or SIGINT, then drains. A second signal ends the process at once.
    ///
    /// # Errors
    /// Whatever keeps it from copying.
    pub fn run(options: &Options) -> Result<(), Error> {
        Ok(crate::cli::mirror::run(options)?)
    }
}

/// `landline reset`: deletes all resources of a project, for example between tests.
pub mod reset {
    use super::Error;
    use crate::cli::exit::Exit;
    pub use crate::cli::reset::Reset;

    /// Deletes subscriptions, snapshots, topics and schemas. Returns the exit code.
    ///
    /// # Errors
    /// When a request fails.
    pub fn run(reset: &Reset) -> Result<u8, Error> {
        let conclusion = crate::cli::reset::run(reset)?;
        Ok(Exit::of(Ok(conclusion)).code)
    }
}

/// `landline healthcheck`: asks a running server over gRPC, for container probes.
pub mod healthcheck {
    use super::{Error, Settings};
    pub use crate::cli::healthcheck::Healthcheck;

    /// Prints the status.
    ///
    /// # Errors
    /// [`Error::Unhealthy`] when the server can't be reached in time or does not serve.
    pub fn run(check: &Healthcheck, settings: &Settings) -> Result<(), Error> {
        Ok(crate::cli::healthcheck::run(check, &settings.to_config())?)
    }
}

/// `landline wait`: waits until a subscription has no unacknowledged messages.
pub mod wait {
    use super::{Error, Settings};
    pub use crate::cli::wait::Wait;

    /// Returns when everything is drained.
    ///
    /// # Errors
    /// When that does not happen in time, there is no such subscription, or there is no admin address to ask.
    pub fn run(wait: &Wait, settings: &Settings) -> Result<(), Error> {
        Ok(crate::cli::wait::run(wait, &settings.to_config())?)
    }
}
