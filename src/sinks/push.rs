//! Push delivery: a consumer of a subscription whose sink is an HTTP endpoint.
//!
//! One worker a push subscription, on one of the nodes, leases messages, posts them and settles them by the answer: 102,
//! 200, 201, 202 and 204 acknowledge, everything else, also a time-out or a broken connection, is a failed delivery.
//! Source: the push page of the public Pub/Sub documentation.

mod body;
mod client;
mod delivery;
mod guard;
mod issuer;
mod keys;
mod proxy;
mod request;
mod response;
mod socket;
mod window;

use std::{path::PathBuf, sync::Arc};

use hyper_util::client::proxy::matcher::Matcher;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub use self::issuer::{Issuer, has_page};
use self::{
    client::Client,
    delivery::{Endpoint, Outside},
    guard::Guard,
    proxy::Router,
};
use crate::{
    broker::{Kind, Record},
    connector::{
        Connector, record,
        supervisor::{Placement, Role},
    },
};

/// How pushes are sent.
#[derive(Debug, Clone)]
pub struct Options {
    /// Whether endpoints may be on this machine or in private networks.
    pub private_networks: bool,
    /// Certificates that are trusted beside those of the system, as PEM; empty for none.
    pub ca_file: PathBuf,
}

/// All push workers of this node.
pub struct Pusher {
    connector: Arc<Connector>,
    outside: Outside,
    stop: CancellationToken,
}

impl Pusher {
    /// Prepares push delivery; [`run`](Self::run) does it.
    ///
    /// # Errors
    /// What keeps the HTTP client from being set up: no trusted certificates, or a file of them that can't be read.
    pub(crate) fn new(
        connector: Arc<Connector>,
        issuer: Arc<Issuer>,
        options: &Options,
        loopback: bool,
        proxies: Matcher,
        stop: CancellationToken,
    ) -> Result<Self, String> {
        let guard = Guard { private_networks: options.private_networks, loopback };
        let client = Client::new(Router::new(guard, proxies), &options.ca_file)?;
        Ok(Self { connector, outside: Outside { client, guard, issuer }, stop })
    }

    /// Keeps one worker for every push subscription until told to stop; then waits for the requests under way.
    pub async fn run(self) {
        let finishing = TaskTracker::new();
        let workers = Workers { outside: Arc::new(self.outside), finishing: finishing.clone() };
        self.connector.supervisor.run_role(&self.connector, workers, self.stop).await;
        finishing.close();
        finishing.wait().await;
    }
}

struct Workers {
    outside: Arc<Outside>,
    /// The requests of workers that have ended.
    finishing: TaskTracker,
}

impl Role for Workers {
    type Owner = Connector;

    const NAME: &'static str = "push";
    const PLACEMENT: Placement = Placement::OneNode;

    async fn select(&self, _: &Connector, _: Kind, records: Vec<Record>) -> Vec<String> {
        let is_pushed = |found: &Record| record::decode(found).is_ok_and(|found| delivery::is_pushed(&found));
        records.into_iter().filter(is_pushed).map(|found| found.name).collect()
    }

    #[tracing::instrument(name = "push", skip_all, fields(subscription = %name))]
    async fn work(self: Arc<Self>, connector: Arc<Connector>, name: String, stop: CancellationToken) {
        let delivery = &connector.delivery;
        let driven = delivery.drive(&name, stop, |channel| Endpoint::new(connector.clone(), self.outside.clone(), channel));
        if let Some(in_flight) = driven.await {
            self.finishing.spawn(crate::util::task::boxed(in_flight.finish()));
        }
    }
}
