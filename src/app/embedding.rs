//! A node inside another program.

use std::{io, net::SocketAddr, thread::JoinHandle};

use tokio::sync::oneshot;

use super::{
    Error,
    error::StartError,
    lifecycle::{self, Control, Started},
};
use crate::settings;

/// That of a main thread. A debug build needs it.
const STACK_BYTES: usize = 8 << 20;

/// A node that serves gRPC and REST on threads of its own.
///
/// Dropping it stops the node without a drain, and blocks until the broker is closed. Confirmed writes are kept, and the ports
/// and the data directory are free afterwards.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the node stops when this is dropped"]
pub struct Node {
    /// Where the Pub/Sub API is served. If `BIND` has several addresses, this is the first.
    pub address: SocketAddr,
    /// Where metrics, the console and the admin API are served.
    pub admin_address: Option<SocketAddr>,
    /// The listener of `CONSOLE_ADDRESS`.
    pub console_address: Option<SocketAddr>,
    thread: NodeThread,
}

impl Node {
    /// Starts a node, and returns when it accepts connections. Each setting is `KEY=VALUE`, as for `landline serve --set`.
    ///
    /// The node reads no `CONNECTORS_GCP_` variable, handles no signal, and logs through the program's `tracing` subscriber. Only
    /// `MEMORY_LIMIT_BYTES` applies to the whole process. If Redis or PostgreSQL is unreachable, the node starts and returns
    /// `UNAVAILABLE` until it has connected.
    ///
    /// If the future is dropped, the node stops in the background. Its data directory stays locked until any recovery has ended.
    ///
    /// # Errors
    /// If a setting or a file is invalid, a port is in use, or the broker cannot be used. Nothing is left running.
    pub async fn start(settings: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, StartError> {
        let overrides: Vec<String> = settings.into_iter().map(Into::into).collect();
        let config = settings::load_for_node(None, [], &overrides).map_err(StartError::Settings)?.config;

        let (send_addresses, addresses) = oneshot::channel();
        let mut thread = NodeThread::spawn(move |control| {
            let on_started = |started: Started<'_>| {
                // If nobody receives them, the thread is being stopped.
                let _ = send_addresses.send((started.addresses[0], started.admin, started.console));
                Ok(())
            };
            lifecycle::block_on(&config, lifecycle::run(&config, control, on_started))
        })?;

        match addresses.await {
            Ok((address, admin_address, console_address)) => Ok(Self { address, admin_address, console_address, thread }),
            Err(_) => Err(thread.result().await.err().unwrap_or_else(panicked).into()),
        }
    }

    /// Drains the node, as SIGTERM does for `landline serve`, and waits until it has stopped.
    ///
    /// # Errors
    /// If the node had already failed, as when its broker proved unusable once it could be reached.
    pub async fn shutdown(mut self) -> Result<(), Error> {
        self.thread.control.stop.cancel();
        self.thread.result().await
    }
}

/// Stops its node when it is dropped.
#[derive(Debug)]
struct NodeThread {
    control: Control,
    result: oneshot::Receiver<Result<(), Error>>,
    handle: Option<JoinHandle<()>>,
}

impl NodeThread {
    fn spawn(run: impl FnOnce(&Control) -> Result<(), Error> + Send + 'static) -> Result<Self, Error> {
        let control = Control::default();
        let (send_result, result) = oneshot::channel();

        let own_control = control.clone();
        let thread = std::thread::Builder::new().name("landline".into()).stack_size(STACK_BYTES);
        let handle = thread.spawn(move || drop(send_result.send(run(&own_control)))).map_err(Error::System)?;
        Ok(Self { control, result, handle: Some(handle) })
    }

    async fn result(&mut self) -> Result<(), Error> {
        (&mut self.result).await.unwrap_or_else(|_| Err(panicked()))
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        // A drain waits for the clients, and those may run on the thread that blocks here.
        self.control.skip_drain.cancel();
        self.control.stop.cancel();

        if let Some(handle) = self.handle.take() {
            // A panic has been reported where it happened.
            let _ = handle.join();
        }
    }
}

fn panicked() -> Error {
    Error::System(io::Error::other("the node's thread panicked"))
}
