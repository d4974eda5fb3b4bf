//! Opens the listening sockets and takes connections from them.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    sync::Arc,
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::workers::Workers;
use crate::{
    settings::{Bind, Config, DEFAULT_ADMIN},
    util::{platform, retry::Throttle},
};

/// The name that `LOG` filters use for this module.
const LOG_TARGET: &str = "landline::app::listen";
/// Connections the kernel completes while the server is busy; Linux caps it at its own `somaxconn`, 4096 by default.
const BACKLOG: i32 = 4096;
/// Ports to try when any port will do and the one the first address got is taken on the second.
const PORT_TRIES: usize = 32;
/// Pause after an error that only time mends, such as too few file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Least time between two log lines about connections that could not be taken.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The kernel closes a connection when sent bytes stay unacknowledged, or the peer's window stays closed, for this long. That
/// frees the buffers of a client that has stopped reading.
const UNACKNOWLEDGED_BYTES_TIMEOUT: Duration = Duration::from_secs(30);
/// Unsent bytes that the kernel accepts. Without a limit it takes megabytes, which count against the container's memory and hide
/// whether a slow client still reads.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 128 * 1024;

/// An address that could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("can't listen on {0}: {1}")]
pub(crate) struct ListenError(pub SocketAddr, #[source] pub io::Error);

/// Opens a socket for each address, all on one port.
///
/// # Errors
/// [`ListenError`] names the address.
pub fn open(config: &Config) -> Result<Vec<TcpListener>, ListenError> {
    let mut tries = 0;
    loop {
        tries += 1;
        match open_all(&config.api.bind, config.api.port) {
            Err(ListenError(address, error))
                if config.api.port == 0
                    && address.port() != 0
                    && error.kind() == io::ErrorKind::AddrInUse
                    && tries < PORT_TRIES => {}
            opened => return opened,
        }
    }
}

fn open_all(bind: &Bind, mut port: u16) -> Result<Vec<TcpListener>, ListenError> {
    let has_ipv4 = bind.addresses.iter().any(IpAddr::is_ipv4);
    let mut listeners: Vec<TcpListener> = Vec::new();
    for &ip in &bind.addresses {
        let address = SocketAddr::new(ip, port);
        match open_one(address, has_ipv4) {
            Ok(listener) => {
                port = listener.local_addr().map_err(|e| ListenError(address, e))?.port();
                listeners.push(listener);
            }
            // Containers are often without IPv6; localhost then is 127.0.0.1 alone.
            Err(error) if bind.is_localhost && !listeners.is_empty() && error.kind() != io::ErrorKind::AddrInUse => {
                tracing::debug!(target: LOG_TARGET, %address, %error, "cannot listen on this address");
            }
            Err(error) => return Err(ListenError(address, error)),
        }
    }
    Ok(listeners)
}

fn open_one(address: SocketAddr, has_ipv4: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // `::` takes IPv4 clients as well, unless an address of its own is meant for them.
        socket.set_only_v6(has_ipv4)?;
    }
    // A restart must not wait for the old connections' TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Opens the admin address, if there is one.
///
/// # Errors
/// [`ListenError`], but for [the default address](DEFAULT_ADMIN): there the server does without.
pub fn open_admin(config: &Config) -> Result<Option<TcpListener>, ListenError> {
    let Some(address) = config.admin.address else { return Ok(None) };
    match open_one(address, false) {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if address == DEFAULT_ADMIN => {
            tracing::warn!(target: LOG_TARGET, %address, %error, "no console, no metrics: set CONNECTORS_GCP_ADMIN_ADDRESS to another address");
            Ok(None)
        }
        Err(error) => Err(ListenError(address, error)),
    }
}

/// Hands connections to the workers until `stop`. Nothing that happens to a connection ends it.
pub async fn accept(listener: TcpListener, workers: Arc<Workers>, max_connections: usize, stop: CancellationToken) {
    let warnings = Throttle::default();
    let warn = |text: &str| {
        if warnings.is_due_every(WARNING_INTERVAL) {
            tracing::warn!(target: LOG_TARGET, "{text}");
        }
    };
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => return,
        };
        match accepted {
            Ok((stream, _)) if workers.connections_in_service() < max_connections => {
                if let Err(error) = hand_over(stream, &workers) {
                    tracing::debug!(target: LOG_TARGET, %error, "connection lost before it was accepted");
                }
            }
            // Closing it tells the client at once, where leaving it in the backlog would let it hang.
            Ok(_) => warn("CONNECTORS_GCP_MAX_CONNECTIONS is reached, new connections are closed"),
            Err(error) if is_about_one_connection(&error) => {}
            Err(error) => {
                warn(&format!("can't accept connections: {error}"));
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn hand_over(stream: TcpStream, workers: &Workers) -> io::Result<()> {
    stream.set_nodelay(true)?;
    platform::set_send_timeout(stream.as_raw_fd(), UNACKNOWLEDGED_BYTES_TIMEOUT)?;
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES)?;
    workers.take(stream.into_std()?);
    Ok(())
}

/// The peer went before the connection was taken; others are not concerned.
fn is_about_one_connection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn addresses(bind: &str, port: u16) -> Result<Vec<SocketAddr>, ListenError> {
        let config =
            crate::settings::load_for_node(None, [], &[format!("BIND={bind}"), format!("PORT={port}"), "AUTH=off".into()])
                .unwrap()
                .config;
        Ok(open(&config)?.iter().map(|l| l.local_addr().unwrap()).collect())
    }

    #[tokio::test]
    async fn localhost_listens_on_both_loopbacks_on_one_port() {
        let found = addresses("localhost", 0).unwrap();
        assert_eq!(found[0].ip().to_string(), "127.0.0.1");
        assert_ne!(found[0].port(), 0);
        // Where the machine has no IPv6 the first is all there is.
        if let Some(second) = found.get(1) {
            assert_eq!(*second, SocketAddr::new("::1".parse().unwrap(), found[0].port()));
        }
    }

    #[tokio::test]
    async fn the_ipv6_wildcard_takes_ipv4_clients() {
        let config =
            crate::settings::load_for_node(None, [], &["BIND=[::]".into(), "PORT=0".into(), "AUTH=off".into()]).unwrap().config;
        let Ok(listeners) = open(&config) else {
            assert!(Socket::new(Domain::IPV6, Type::STREAM, None).is_err(), "the machine has IPv6");
            return;
        };
        let port = listeners[0].local_addr().unwrap().port();
        let (client, accepted) = tokio::join!(TcpStream::connect(("127.0.0.1", port)), listeners[0].accept());
        client.unwrap();
        accepted.unwrap();
    }

    #[tokio::test]
    async fn a_busy_port_is_an_error_that_names_the_address() {
        let busy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = busy.local_addr().unwrap().port();
        let error = addresses("127.0.0.1", port).unwrap_err().to_string();
        assert!(error.contains(&format!("127.0.0.1:{port}")), "{error}");
    }
}
