//! Push delivery as a part of the process.

use std::sync::Arc;

use hyper_util::client::proxy::matcher::Matcher;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{
    app::Error,
    connector::Connector,
    settings::Config,
    sinks::push::{Issuer, Options, Pusher},
};

/// Push delivery under way.
pub struct Pushing {
    pub issuer: Arc<Issuer>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Pushing {
    /// Starts it. `port` is the one that the server listens on.
    ///
    /// # Errors
    /// [`Error::Push`].
    pub fn start(config: &Config, connector: &Arc<Connector>, port: u16) -> Result<Self, Error> {
        let scheme = if config.api.tls.is_set() { "https" } else { "http" };
        let url = match (config.push.issuer.as_str(), config.api.advertised_endpoint.as_str()) {
            ("", "") => format!("{scheme}://localhost:{port}"),
            ("", endpoint) => format!("{scheme}://{endpoint}"),
            (url, _) => url.to_owned(),
        };
        let issuer = Arc::new(Issuer::new(connector.clone(), url));
        let options = Options { private_networks: config.push.allows_private_networks(), ca_file: config.push.ca_file.clone() };
        let stop = CancellationToken::new();
        let proxies = Matcher::builder().all(config.push.proxy.clone()).no(config.push.no_proxy.clone()).build();
        let pusher =
            Pusher::new(connector.clone(), issuer.clone(), &options, config.allows_loopback_push(), proxies, stop.clone())
                .map_err(Error::Push)?;
        if connector.signing.is_some() {
            crate::util::task::spawn(issuer.clone().load_keys());
        }
        Ok(Self { issuer, stop, task: crate::util::task::spawn(pusher.run()) })
    }

    /// Ends push delivery after the requests under way.
    pub async fn stop(&mut self) {
        self.stop.cancel();
        // A panic has been reported where it happened.
        let _ = (&mut self.task).await;
    }
}
