//! The sockets of the API, and the threads that serve their connections.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
};

use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::start::Core;
use crate::{
    server::{connection::Server, dispatch::Dispatch, listen, workers::Workers},
    settings::Config,
    tls::Acceptor,
};

pub(super) struct Serving {
    pub addresses: Vec<SocketAddr>,
    workers: Arc<Workers>,
    accepting: JoinSet<()>,
    /// Stops accepting connections, which is the start of the drain.
    stop: CancellationToken,
    /// Tells connections to close after their requests in flight.
    drain: CancellationToken,
}

impl Serving {
    /// Keeps the number of open connections in `connections`.
    pub fn start(
        config: &Config,
        listeners: Vec<TcpListener>,
        tls: Option<Acceptor>,
        dispatch: Dispatch,
        connections: Arc<AtomicUsize>,
    ) -> io::Result<Self> {
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<io::Result<_>>()?;
        let (stop, drain) = (CancellationToken::new(), CancellationToken::new());
        let server = Server::new(config, tls, dispatch, stop.clone(), drain.clone());
        let workers = Arc::new(Workers::start(config.api.workers, &server, connections)?);

        let mut accepting = JoinSet::new();
        for listener in listeners {
            let accept = listen::accept(listener, workers.clone(), config.api.max_connections, stop.clone());
            accepting.spawn(crate::util::task::boxed(accept));
        }
        Ok(Self { addresses, workers, accepting, stop, drain })
    }

    pub fn connections(&self) -> usize {
        self.workers.connections()
    }

    /// Closes the sockets, and waits for the requests in flight and then for the connections.
    pub async fn drain(&mut self, core: Option<&mut Core>) {
        self.close_sockets().await;

        if let Some(core) = core {
            let clients = async {
                core.connector.drain().await;
                self.drain.cancel();
            };
            // Both at once: an endpoint that does not respond keeps no client on this node.
            tokio::join!(core.push.stop(), clients);
            // For the messages that the last pushes released.
            core.connector.drain().await;
        }

        self.drain.cancel();
        self.workers.close();
        self.workers.ended().await;
    }

    /// Cancels the remaining requests, and waits for the threads.
    pub async fn abort(mut self) {
        self.close_sockets().await;
        self.workers.abort();
        self.workers.ended().await;
    }

    async fn close_sockets(&mut self) {
        self.stop.cancel();
        while self.accepting.join_next().await.is_some() {}
    }
}
