//! Connections with a layer of the caller's between HTTP/2 and the socket.

use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tower::{BoxError, ServiceExt};

use super::{Connection, Dialer, Target, TargetError, connect_tls};

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A TCP or TLS stream.
pub(crate) type Socket = Box<dyn Io>;

impl Target {
    /// Like [`connections`](Self::connections), with `layer` applied to each socket.
    pub(crate) fn connections_through(&self, count: usize, layer: fn(Socket) -> Socket) -> Result<Vec<Connection>, TargetError> {
        let Dialer { endpoint, tls, proxy, credentials, google } = self.configure()?;
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        let connector = tower::service_fn(move |address: Uri| {
            let (tcp, tls, proxy) = (tcp.clone(), tls.clone(), proxy.clone());
            async move {
                let socket: Socket = match tls {
                    Some(client) => connect_tls(client, proxy, address).await?.into_inner(),
                    None => Box::new(tcp.oneshot(address).await?.into_inner()),
                };
                Ok::<_, BoxError>(TokioIo::new(layer(socket)))
            }
        });
        let channels = (0..count.max(1)).map(|_| endpoint.connect_with_connector_lazy(connector.clone()));
        Ok(channels.map(|channel| Connection { channel, credentials: credentials.clone(), google: google.clone() }).collect())
    }
}
