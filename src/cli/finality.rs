//! Says before a deletion, a detach or a purge that it will be final, on a server where such changes can usually be undone.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use futures::{StreamExt, stream};
use tonic::Request;

use super::terminal::printable;
use crate::{
    api::proto::pubsub::{GetSubscriptionRequest, subscriber_client::SubscriberClient},
    model::finality::FINALITY_HEADER,
    tools::client::Connection,
};

/// The change itself reports a server that does not respond.
const TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 16;

#[derive(Debug, thiserror::Error)]
#[error("nothing was changed, because that was not confirmed")]
pub(crate) struct Declined;

/// Warns of each subscription from which the messages before `time_ms` would be removed for good. Returns whether there is one.
pub(super) async fn warn(connection: &Connection, subscriptions: &[String], time_ms: u64) -> bool {
    let ask = |name: &String| {
        let mut request = Request::new(GetSubscriptionRequest { subscription: name.clone() });
        request.metadata_mut().insert(FINALITY_HEADER, time_ms.into());
        let mut client = SubscriberClient::new(connection.clone());

        async move {
            let response = tokio::time::timeout(TIMEOUT, client.get_subscription(request)).await.ok()?.ok()?;
            let reason = response.metadata().get(FINALITY_HEADER)?.to_str().ok()?;
            Some(format!("{} will lose unacknowledged messages. {reason}", response.get_ref().name))
        }
    };

    let warnings: Vec<_> = stream::iter(subscriptions).map(ask).buffered(CONCURRENCY).collect().await;
    warnings.iter().flatten().for_each(|warning| eprintln!("landline: warning: {}", printable(warning)));
    warnings.iter().any(Option::is_some)
}

/// Asks a user at a terminal. A script goes on, because these changes are how a full project is freed.
pub(super) fn confirm() -> Result<(), Declined> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }

    eprint!("Continue (y/N)? ");
    let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) { Ok(()) } else { Err(Declined) }
}
