//! Opens sockets to Redis. TLS is set up here because the `redis` crate can neither override the server name nor pin a
//! certificate.

use std::{
    fmt::Display,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, ProtocolVersion, PushInfo, RedisConnectionInfo, Value,
    aio::{MultiplexedConnection, PubSub},
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::{either::Either, task::AbortOnDropHandle};

use super::functions::is_unknown_command;
use crate::broker::{
    EngineError,
    redis::address::{Address, Endpoint},
};

/// Part of the error with which Redis closes a connection beyond `maxclients`.
const CLIENT_LIMIT_ERROR: &str = "max number of clients";
/// Longest time for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The same with TLS. Its handshake takes more round trips and some milliseconds of work on both sides, and a server that was
/// started again does it one after the other with all its clients; an attempt that is given up makes that work anew.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A server that has not answered for this long is given up. Longer than any function runs, and than a 10 MB publish takes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a connection that only listens, such as a subscription to a Sentinel, within 20 seconds after its peer has vanished.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(10)).with_interval(Duration::from_secs(3)).with_retries(3);

/// A multiplexed connection. The socket closes with the last clone, even if responses are outstanding.
#[derive(Clone)]
pub(super) struct Connection {
    inner: MultiplexedConnection,
    driver: Arc<AbortOnDropHandle<()>>,
}

impl Connection {
    pub(super) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }
}

impl Deref for Connection {
    type Target = MultiplexedConnection;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

/// Why a connection could not be opened.
enum DialError {
    /// The server has responded, but TLS or the login failed. Waiting will not help.
    Rejected(EngineError),
    Unreachable(EngineError),
}

impl DialError {
    fn new(is_rejected: bool, error: EngineError) -> Self {
        if is_rejected { Self::Rejected(error) } else { Self::Unreachable(error) }
    }
}

impl From<EngineError> for DialError {
    fn from(error: EngineError) -> Self {
        Self::Unreachable(error)
    }
}

impl From<DialError> for EngineError {
    fn from((DialError::Rejected(error) | DialError::Unreachable(error)): DialError) -> Self {
        error
    }
}

pub(super) fn unavailable(server: &Endpoint, error: impl Display) -> EngineError {
    EngineError::Unavailable(format!("{server}: {error}"))
}

/// Applies the connection timeout to a step.
pub(super) async fn bounded<T>(
    address: &Address,
    server: &Endpoint,
    step: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    in_time(address, server, step).await?
}

async fn in_time<T>(address: &Address, server: &Endpoint, step: impl Future<Output = T>) -> Result<T, EngineError> {
    let timeout = if address.tls.is_some() { TLS_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
    tokio::time::timeout(timeout, step).await.map_err(|_| unavailable(server, "timed out"))
}

async fn socket(address: &Address, server: &Endpoint) -> Result<Either<TcpStream, Box<TlsStream<TcpStream>>>, DialError> {
    let tcp = TcpStream::connect((server.host.as_str(), server.port)).await.map_err(|e| unavailable(server, e))?;
    configure(&tcp).map_err(|e| unavailable(server, e))?;
    let Some(tls) = &address.tls else { return Ok(Either::Left(tcp)) };
    let connector = TlsConnector::from(Arc::new(tls.config().map_err(EngineError::Unavailable)?));
    let name = tls.server_name(server).map_err(EngineError::Unavailable)?;
    let stream = connector.connect(name, tcp).await.map_err(|error| {
        let is_rejected = error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>());
        DialError::new(is_rejected, unavailable(server, format!("{error}{}", tls_hint(&error))))
    })?;
    Ok(Either::Right(Box::new(stream)))
}

fn configure(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;

    let socket = SockRef::from(tcp);
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    // Otherwise the kernel would deliver the requests of an abandoned connection when a partition heals.
    socket.set_linger(Some(Duration::ZERO))
}

/// Names the URL parameter that resolves a certificate error.
fn tls_hint(error: &std::io::Error) -> &'static str {
    use rustls::CertificateError::{Other, UnknownIssuer};
    let Some(rustls::Error::InvalidCertificate(cause)) = error.get_ref().and_then(|cause| cause.downcast_ref()) else {
        return "";
    };
    match cause {
        _ if cause.to_string().contains("not valid for name") => " (set tls_server_name to a name in the certificate)",
        UnknownIssuer | Other(_) => " (set tls_ca for a private CA or a self-signed certificate)",
        _ => "",
    }
}

pub(super) async fn connect(
    address: &Address,
    server: &Endpoint,
    login: &RedisConnectionInfo,
) -> Result<Connection, EngineError> {
    Ok(connect_with(address, server, login, AsyncConnectionConfig::new()).await?)
}

/// Connects and sends a command that a node needs. Returns `None` if the server is unreachable or fails temporarily.
///
/// # Errors
/// If the server is reachable, but TLS or the login fails, or the command is denied or unknown.
pub(super) async fn try_command(
    address: &Address,
    server: &Endpoint,
    login: &RedisConnectionInfo,
    command: &Cmd,
) -> Result<Option<Value>, EngineError> {
    let mut connection = match connect_with(address, server, login, AsyncConnectionConfig::new()).await {
        Ok(connection) => connection,
        Err(DialError::Rejected(error)) => return Err(error),
        Err(DialError::Unreachable(_)) => return Ok(None),
    };

    // A missing password or client certificate shows only in the response to a command.
    match command.query_async::<Value>(&mut *connection).await {
        Err(error) if is_rejection(&error) || error.code() == Some("NOPERM") || is_unknown_command(&error.to_string()) => {
            Err(unavailable(server, error))
        }
        response => Ok(response.ok()),
    }
}

/// The crate reports a TLS alert and a database that does not exist only as text.
fn is_rejection(error: &redis::RedisError) -> bool {
    let text = error.to_string();
    error.kind() == ErrorKind::AuthenticationFailed
        || error.code() == Some("NOAUTH")
        || ["received fatal alert", "refused to switch database"].iter().any(|cause| text.contains(cause))
}

/// The crate reports any error in response to AUTH as a wrong password, without its text, so this asks the server again.
async fn is_at_client_limit(address: &Address, server: &Endpoint) -> bool {
    let Ok(mut socket) = socket(address, server).await else { return false };
    // The server may have sent its error and closed the connection already.
    let _ = socket.write_all(b"PING\r\n").await;

    let mut response = [0; 128];
    let length = socket.read(&mut response).await.unwrap_or(0);
    String::from_utf8_lossy(&response[..length]).contains(CLIENT_LIMIT_ERROR)
}

/// Opens a RESP3 connection, because the crate's `PubSub` has no shard channels.
pub(super) async fn connect_with_pushes(
    address: &Address,
    server: &Endpoint,
    pushes: mpsc::UnboundedSender<PushInfo>,
) -> Result<Connection, EngineError> {
    let login = address.login().set_protocol(ProtocolVersion::RESP3);
    Ok(connect_with(address, server, &login, AsyncConnectionConfig::new().set_push_sender(pushes)).await?)
}

async fn connect_with(
    address: &Address,
    server: &Endpoint,
    login: &RedisConnectionInfo,
    config: AsyncConnectionConfig,
) -> Result<Connection, DialError> {
    let open = async {
        let config = config.set_response_timeout(Some(RESPONSE_TIMEOUT));
        let opened = MultiplexedConnection::new_with_config(login, socket(address, server).await?, config).await;
        let (inner, driver) = match opened {
            Ok(opened) => opened,
            Err(error) if is_rejection(&error) && is_at_client_limit(address, server).await => {
                return Err(unavailable(server, "the server has reached maxclients").into());
            }
            Err(error) => return Err(DialError::new(is_rejection(&error), unavailable(server, error))),
        };

        Ok(Connection { inner, driver: Arc::new(AbortOnDropHandle::new(crate::util::task::spawn(driver))) })
    };
    // Boxed, so that the handshake's state does not enlarge the future of every call that might reconnect.
    in_time(address, server, Box::pin(open)).await?
}

pub(super) async fn pubsub(address: &Address, server: &Endpoint, login: &RedisConnectionInfo) -> Result<PubSub, EngineError> {
    let open = async { PubSub::new(login, socket(address, server).await?).await.map_err(|e| unavailable(server, e)) };
    bounded(address, server, open).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_socket_probes_its_peer_and_is_reset_when_it_is_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        let Ok(Either::Left(tcp)) = socket(&address, &address.endpoints[0]).await else { panic!("no plain connection") };
        let (mut peer, _) = listener.accept().await.unwrap();
        assert!(SockRef::from(&tcp).keepalive().unwrap());

        drop(tcp);
        assert_eq!(peer.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
}
