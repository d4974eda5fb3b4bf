//! `landline inspect`: prints the state of a subscription.

use std::io::Write;

use clap::Args;

use super::Error;
use crate::{
    broker::{BrokerError, engine::Engine, redis},
    model::SubscriptionName,
    settings::Settings,
};

/// Arguments of `landline inspect`.
#[derive(Debug, Clone, Args)]
pub struct Inspect {
    /// The subscription, PROJECT/ID or its full name
    #[arg(value_name = "SUBSCRIPTION")]
    pub subscription: String,
}

/// Prints what Redis holds of a subscription.
///
/// # Errors
/// When there is none of this name, the broker is not Redis, or Redis can't be read.
pub fn inspect(asked: &Inspect, settings: &Settings) -> Result<(), Error> {
    let wrong = |why: String| Error::Inspect(format!("{}: {why}", asked.subscription));
    let parsed = match asked.subscription.split_once('/') {
        Some((project, id)) if !asked.subscription.starts_with("projects/") => SubscriptionName::new(project, id),
        _ => SubscriptionName::parse(&asked.subscription),
    };
    let name = parsed.map_err(|e| wrong(e.to_string()))?.to_string();
    let Engine::Redis(url) = settings.broker.engine() else {
        return Err(wrong(format!("only Redis can be inspected, and the broker is {}", settings.broker)));
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)?;
    let text = runtime.block_on(redis::inspect(url, &name)).map_err(|e| match e {
        BrokerError::Gone => wrong("there is no such subscription".to_owned()),
        other => other.into(),
    })?;
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(Error::Output)
}
